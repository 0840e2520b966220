//! `broky connections`: lists the connections of all nodes, or closes one. `broky top` shows parts of the same report.

use anyhow::Context as _;
use broky_node::json::{ConnectionReport, LoadReport, Usage};
use broky_shell::exit::{FAILED, IO_ERROR, OrExit as _, UNAVAILABLE, USAGE, fail};
use broky_shell::printable::printable;
use broky_shell::say;
use broky_shell::stdio::print;
use broky_shell::table::{Align, Column, table};
use broky_shell::units::{show_bytes, show_count};
use clap::Subcommand;

use super::admin::{Answer, encode, post, probe, show_status};
use super::args::ListArgs;
use super::subscribers::show_age;

/// The most rows in each table of `broky top`.
pub(crate) const TOP_ROWS: usize = 3;

#[derive(Debug, clap::Args)]
pub struct ConnectionsArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Only the connections of this user.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only the connections whose name or address contains this text.
    #[arg(long, value_name = "TEXT")]
    find: Option<String>,
    /// List at most this many connections, up to 1000.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    limit: u16,
    #[command(flatten)]
    pub(crate) list: ListArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Close a connection, as if its network had failed. The client may connect again.
    Close {
        /// The id from the list.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        id: String,
    },
}

const ID: Column<ConnectionReport> = ("connection", Align::Left, |it| it.id.clone());
const IN: Column<ConnectionReport> = ("in/s", Align::Right, |it| show_bytes(whole(it.received_bytes_per_second)));
const OUT: Column<ConnectionReport> = ("out/s", Align::Right, |it| show_bytes(whole(it.sent_bytes_per_second)));
const NAME: Column<ConnectionReport> = ("name", Align::Left, |it| it.name.clone());
const COLUMNS: [Column<ConnectionReport>; 10] = [
    ID,
    ("node", Align::Left, |it| it.node.clone()),
    ("user", Align::Left, |it| it.user.as_deref().unwrap_or("-").to_owned()),
    ("address", Align::Left, |it| it.address.map_or_else(|| "?".to_owned(), |address| address.to_string())),
    ("protocol", Align::Left, |it| it.protocol.as_deref().unwrap_or("-").to_owned()),
    ("age", Align::Right, |it| show_age(it.age_seconds)),
    ("pushed/s", Align::Right, |it| show_count(whole(it.pushed_messages_per_second))),
    IN,
    OUT,
    NAME,
];

pub(crate) fn run(args: &ConnectionsArgs) -> anyhow::Result<()> {
    let admin = &args.list.admin;
    if let Some(Action::Close { id }) = &args.action {
        let body = body_of(admin, post(admin, &format!("/connections/{}/close", encode(id))))?;
        return print(if args.list.json { &body } else { "closed the connection\n" }).or_exit(IO_ERROR);
    }
    let filters = [("user", &args.user), ("find", &args.find)];
    let filters: String =
        filters.iter().filter_map(|(name, text)| Some(format!("&{name}={}", encode(text.as_ref()?)))).collect();
    let body = body_of(admin, probe(admin, &format!("/connections?limit={}{filters}", args.limit)))?;
    let report: LoadReport = serde_json::from_str(&body).context("the node's answer is no list of connections")?;
    print(&if args.list.json { body } else { table(&COLUMNS, &report.connections, usize::MAX) }).or_exit(IO_ERROR)?;
    if report.selected > report.connections.len() {
        say!("broky: these are the {} busiest of {} connections", report.connections.len(), report.selected);
    }
    if let Some(note) = note_silent(&report) {
        say!("broky: {note}");
    }
    Ok(())
}

/// Formats the busiest keys and users. An empty line follows each part.
pub(crate) fn show_pushers(report: &LoadReport, width: usize) -> String {
    let messages: Column<Usage> = ("pushed/s", Align::Right, |it| show_count(whole(it.messages)));
    let bytes: Column<Usage> = ("bytes/s", Align::Right, |it| show_bytes(whole(it.bytes)));
    let keys: [Column<Usage>; 4] =
        [("user", Align::Left, |it| short(&it.user)), messages, bytes, ("busiest key", Align::Left, show_key)];
    let users: [Column<Usage>; 3] = [("busiest user", Align::Left, |it| short(&it.user)), messages, bytes];
    let tables = [top_table(&keys, &report.keys, width), top_table(&users, &report.users, width)];
    let hidden = report.hides_keys.then(|| "keys are hidden: this node has only local clients".to_owned());
    let notes = [hidden, note_silent(report)].map(|note| Some(printable(note?) + "\n"));
    tables.into_iter().chain(notes).flatten().map(|part| part + "\n").collect()
}

/// Formats the busiest connections and the holders of values. An empty line precedes each part.
pub(crate) fn show_connections_and_values(report: &LoadReport, width: usize) -> String {
    let connections: [Column<ConnectionReport>; 5] =
        [ID, ("user", Align::Left, |it| short(it.user.as_deref().unwrap_or_default())), IN, OUT, NAME];
    let values: [Column<Usage>; 4] = [
        ("writer", Align::Left, |it| short(&it.user)),
        ("values", Align::Right, |it| show_count(whole(it.messages))),
        ("memory", Align::Right, |it| show_bytes(whole(it.bytes))),
        ("keys", Align::Left, |it| show_key(it) + "*"),
    ];
    let tables = [top_table(&connections, &report.connections, width), top_table(&values, &report.values, width)];
    tables.into_iter().flatten().map(|table| "\n".to_owned() + &table).collect()
}

fn body_of(admin: &str, answer: anyhow::Result<Answer>) -> anyhow::Result<String> {
    let Answer { status, body, .. } = answer.or_exit(UNAVAILABLE)?;
    match (status, body.trim()) {
        (200, _) => Ok(body),
        (404, reason) if !reason.is_empty() => Err(fail(FAILED, reason.to_owned())),
        (400, reason) => Err(fail(USAGE, reason.to_owned())),
        (504, reason) => Err(fail(UNAVAILABLE, reason.to_owned())),
        (_, reason) => Err(fail(UNAVAILABLE, show_status(admin, status, reason))),
    }
}

fn note_silent(report: &LoadReport) -> Option<String> {
    let nodes = report.silent.join(", ");
    (!nodes.is_empty()).then(|| format!("the clients of {nodes} are missing: no answer"))
}

fn top_table<T>(columns: &[Column<T>], rows: &[T], width: usize) -> Option<String> {
    rows.chunks(TOP_ROWS).next().map(|rows| table(columns, rows, width))
}

fn show_key(row: &Usage) -> String {
    let Some(key) = &row.key else { return String::new() };
    format!("{}{}{}", if key.is_hex { "hex " } else { "" }, key.text, if key.is_cut { "..." } else { "" })
}

/// Cuts the name of a user, so that the columns after it fit the screen.
fn short(user: &str) -> String {
    printable(if user.is_empty() { "-" } else { user }).chars().take(28).collect()
}

/// Rounds up, so that a slow client does not look idle.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "shown with three digits, and not negative"
)]
fn whole(number: f64) -> u64 {
    number.ceil() as u64
}
