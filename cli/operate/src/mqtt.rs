//! `broky mqtt`: finds, shows, disconnects and deletes MQTT sessions.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::Context as _;
use broky_node::json::{MqttEnded, MqttSessions, OnNode, SessionReport};
use broky_shell::exit::{FAILED, IO_ERROR, OrExit as _, UNAVAILABLE, USAGE, fail};
use broky_shell::printable::printable;
use broky_shell::say;
use broky_shell::stdio::print;
use broky_shell::table::{Align, Column, table};
use broky_shell::units::{parse_time, show_bytes};
use clap::Subcommand;

use super::admin::{encode, get, post, show_status};
use super::args::ListArgs;
use super::subscribers::show_age;

#[derive(Debug, clap::Args)]
pub struct MqttArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Only the sessions whose client id begins with this text.
    #[arg(long, global = true, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Only the sessions of this user.
    #[arg(long, global = true, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Only the sessions that have had no connection for this long, such as `2d`.
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_time)]
    offline_for: Option<Duration>,
    #[command(flatten)]
    pub(crate) list: ListArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show a session with its filters.
    Show {
        /// The client id.
        #[arg(value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        client: String,
    },
    /// End the connections of sessions, and publish their wills. Persistent sessions stay.
    Disconnect(Chosen),
    /// End sessions, with their connections, their filters and their queues.
    Delete(Chosen),
}

#[derive(Debug, clap::Args)]
struct Chosen {
    /// The client id. Without one, give --prefix, --user or --offline-for.
    #[arg(value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    client: Option<String>,
}

const COLUMNS: [Column<OnNode<SessionReport>>; 8] = [
    ("client id", Align::Left, |it| it.report.client_id.clone()),
    ("user", Align::Left, |it| it.report.user.clone()),
    ("node", Align::Left, |it| it.node.clone()),
    ("state", Align::Left, |it| show_state(&it.report)),
    ("filters", Align::Right, |it| it.report.filters.to_string()),
    ("queued", Align::Right, |it| it.report.queued_messages.to_string()),
    ("in flight", Align::Right, |it| it.report.in_flight_messages.to_string()),
    ("size", Align::Right, |it| show_bytes(it.report.bytes as u64)),
];

pub(crate) fn run(args: &MqttArgs) -> anyhow::Result<()> {
    match &args.action {
        None => list(args, None),
        Some(Action::Show { client }) => list(args, Some(client)),
        Some(Action::Disconnect(chosen)) => end(args, chosen, ("disconnect", "disconnected")),
        Some(Action::Delete(chosen)) => end(args, chosen, ("delete", "deleted")),
    }
}

fn list(args: &MqttArgs, client: Option<&str>) -> anyhow::Result<()> {
    let body = get(&args.list.admin, &format!("/mqtt/sessions?{}", query(args, client))).or_exit(UNAVAILABLE)?;
    let mut answer: MqttSessions = serde_json::from_str(&body).context("the node's answer is no list of sessions")?;
    let text = match client {
        _ if args.list.json => body,
        Some(_) => answer.sessions.iter().map(describe).collect::<Vec<_>>().join("\n"),
        None => table(&COLUMNS, &answer.sessions, usize::MAX),
    };
    print(&text).or_exit(IO_ERROR)?;
    if answer.selected > answer.sessions.len() {
        say!("broky: these are the {} largest of {} sessions", answer.sessions.len(), answer.selected);
    }
    if !answer.silent.is_empty() {
        say!("broky: {} did not answer; their sessions are missing", answer.silent.join(", "));
    }
    match (client, answer.sessions.pop()) {
        (Some(_), None) => Err(fail(FAILED, "no session has this client id")),
        _ => Ok(()),
    }
}

fn end(args: &MqttArgs, chosen: &Chosen, (verb, done): (&str, &str)) -> anyhow::Result<()> {
    let query = query(args, chosen.client.as_deref());
    if query.is_empty() {
        return Err(fail(USAGE, format!("give a client id, --prefix, --user or --offline-for to {verb} sessions")));
    }
    let admin = &args.list.admin;
    let answer = post(admin, &format!("/mqtt/sessions/{verb}?{query}")).or_exit(UNAVAILABLE)?;
    if answer.status != 200 {
        return Err(fail(UNAVAILABLE, show_status(admin, answer.status, answer.body.trim())));
    }
    let MqttEnded { count, silent } = serde_json::from_str(&answer.body).context("the node's answer is no count")?;
    let words = format!("{done} {count} {}\n", if count == 1 { "session" } else { "sessions" });
    print(if args.list.json { &answer.body } else { &words }).or_exit(IO_ERROR)?;
    if !silent.is_empty() {
        return Err(fail(
            UNAVAILABLE,
            format!("{} did not answer; their sessions may be unchanged", silent.join(", ")),
        ));
    }
    if count == 0 && chosen.client.is_some() {
        return Err(fail(FAILED, format!("there is no session to {verb} with this client id")));
    }
    Ok(())
}

fn query(args: &MqttArgs, client: Option<&str>) -> String {
    let seconds = args.offline_for.map(|time| time.as_secs().to_string());
    let pairs = [
        ("client", client),
        ("prefix", args.prefix.as_deref()),
        ("user", args.user.as_deref()),
        ("offline_seconds", seconds.as_deref()),
    ];
    let given = pairs.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", encode(value?))));
    given.collect::<Vec<_>>().join("&")
}

fn describe(session: &OnNode<SessionReport>) -> String {
    let report = &session.report;
    let mut lines: Vec<_> = COLUMNS.iter().map(|(name, _, cell)| (*name, cell(session))).collect();
    lines.extend(report.expires_in_seconds.map(|seconds| ("ends in", show_age(seconds as f64))));
    lines.push(("unreported losses", report.unreported_losses.to_string()));
    lines.extend(report.filter_texts.iter().map(|text| ("filter", text.clone())));
    let mut text = String::new();
    for (name, value) in lines {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{name:18} {}", printable(&value));
    }
    text
}

fn show_state(report: &SessionReport) -> String {
    match (report.is_connected, report.offline_seconds) {
        (true, _) if report.is_persistent => "connected".to_owned(),
        (true, _) => "connected, clean".to_owned(),
        (false, Some(seconds)) => format!("offline for {}", show_age(seconds as f64)),
        (false, None) => "offline".to_owned(),
    }
}
