//! `broky top`: shows the cluster on one screen, and updates it each second.

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::Context as _;
use broky_node::json::{ClusterStatus, GroupReport, LoadReport, NodeOverview, NodeStatus, Overview};
use broky_shell::exit::{IO_ERROR, OrExit as _, UNAVAILABLE};
use broky_shell::printable::printable;
use broky_shell::signals::{Ending, Signals};
use broky_shell::stdio::{Stdout, print};
use broky_shell::table::{Align, Column, name_order, or_unknown, table};
use broky_shell::units::{show_bytes, show_count};
use console::Term;

use super::admin::get_within;
use super::args::TopArgs;
use super::connections::{TOP_ROWS, show_connections_and_values, show_pushers};
use super::groups::{dead, show_scheduled, show_waiting};
use super::status::state;
use super::subscribers::{SHORT_COLUMNS, show_age};

/// Timeout of a request. It must exceed the two seconds that the node at `--admin` waits for the other nodes' reports.
const TIMEOUT: Duration = Duration::from_secs(4);
const EVERY: Duration = Duration::from_secs(1);
/// The most groups to show, so that the nodes fit on the screen too.
const GROUPS_SHOWN: usize = 8;
/// `ENTER` switches to the terminal's alternate screen and hides the cursor. `LEAVE` undoes both, so the user sees the
/// terminal's earlier content again.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
/// Terminal codes. `HOME` moves to the first line. `CLEAR_LINE` clears the rest of a line and ends it. `CLEAR_REST`
/// clears all lines below.
const HOME: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[K\r\n";
const CLEAR_REST: &str = "\x1b[J";

/// One node in the table of nodes.
struct Row<'a> {
    node: &'a NodeStatus,
    report: Option<&'a NodeOverview>,
    /// The seconds since the previous refresh, and this node's counters at that time. Rates are computed from them.
    before: Option<(f64, &'a NodeOverview)>,
}

/// One group in the table of groups.
struct GroupRow<'a> {
    group: &'a GroupReport,
    /// The seconds since the previous refresh, and the group's report at that time.
    before: Option<(f64, &'a GroupReport)>,
}

/// Shows the cluster until the user ends the command. With `--once`, or when stdout is no terminal, shows it only once.
pub(crate) fn run(args: &TopArgs) -> anyhow::Result<()> {
    if args.once || !io::stdout().is_terminal() {
        let (first, _) = fetch(&args.admin)?;
        std::thread::sleep(EVERY);
        let (second, load) = fetch(&args.admin)?;
        let (_, columns) = Term::stdout().size();
        let width = if io::stdout().is_terminal() { columns.into() } else { usize::MAX };
        return print(&show(&second, load.as_ref(), Some(&first), width)).or_exit(IO_ERROR);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    draw(ENTER).or_exit(IO_ERROR)?;
    let shown = runtime.block_on(keep_showing(&args.admin));
    draw(LEAVE).or_exit(IO_ERROR)?;
    runtime.shutdown_background();
    shown?.outcome()
}

fn draw(codes: &str) -> io::Result<()> {
    Stdout::open()?.raw().write_all(codes.as_bytes())
}

async fn keep_showing(admin: &str) -> anyhow::Result<Ending> {
    let mut signals = Signals::of_command()?;
    let mut before: Option<Overview> = None;
    let mut last = String::new();
    loop {
        let asked = admin.to_owned();
        let asking = tokio::task::spawn_blocking(move || fetch(&asked));
        let answer = tokio::select! {
            biased;
            ending = signals.next() => return Ok(ending),
            answer = asking => answer?,
        };
        let (lines, columns) = Term::stdout().size();
        let text = match answer {
            Ok((overview, load)) => {
                last = show(&overview, load.as_ref(), before.as_ref(), columns.into());
                before = Some(overview);
                last.clone()
            }
            Err(error) => format!("{}; retrying. The last answer:\n\n{last}", printable(format!("{error:#}"))),
        };
        let shown: String = text.lines().take(lines.into()).map(|line| format!("{line}{CLEAR_LINE}")).collect();
        draw(&format!("{HOME}{}{CLEAR_REST}", shown.trim_end_matches("\r\n"))).or_exit(IO_ERROR)?;
        tokio::select! {
            biased;
            ending = signals.next() => return Ok(ending),
            () = tokio::time::sleep(EVERY) => {}
        }
    }
}

/// Sends both requests at once, because a silent node delays each. The overview is worth showing without the load.
fn fetch(admin: &str) -> anyhow::Result<(Overview, Option<LoadReport>)> {
    std::thread::scope(|scope| {
        let load = scope.spawn(|| get_within(admin, &format!("/connections?limit={TOP_ROWS}&wait=false"), TIMEOUT));
        let overview = fetch_overview(admin)?;
        let load = load.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok((overview, load.ok().and_then(|body| serde_json::from_str(&body).ok())))
    })
}

fn fetch_overview(admin: &str) -> anyhow::Result<Overview> {
    let body = get_within(admin, "/overview", TIMEOUT).or_exit(UNAVAILABLE)?;
    serde_json::from_str(&body).context("the node's answer is no overview")
}

fn report_of<'a>(overview: &'a Overview, node: &NodeStatus) -> Option<&'a NodeOverview> {
    overview.nodes.iter().find(|other| other.name == node.name)?.report.as_ref()
}

/// Formats the overview. Rates come from the difference to the previous overview, `before`.
fn show(overview: &Overview, load: Option<&LoadReport>, before: Option<&Overview>, width: usize) -> String {
    let ClusterStatus { is_current, leaderless, frozen, under_replicated, moving, misplaced, raft, .. } =
        &overview.cluster;
    // The results of `writeln!` are ignored below, because writing to a string cannot fail.
    let mut text = String::new();
    let leader = printable(raft.leader.as_deref().unwrap_or("none"));
    let _ = writeln!(text, "broky, as {} sees it; raft leader: {leader}", printable(&overview.node));
    let outlook = &overview.outlook;
    let has_signs = !outlook.shortages.is_empty() || outlook.evicted_after_seconds.is_some();
    if outlook.state != "well" || has_signs || !outlook.silent.is_empty() {
        text += &super::status::show_outlook(outlook);
    }
    if !is_current {
        let _ = writeln!(text, "no raft leader is heard: what follows was true before");
    }
    let _ =
        writeln!(text, "vbuckets: {under_replicated} under-replicated, {frozen} frozen, {leaderless} without a leader");
    let _ = writeln!(text, "moves: {moving} vbuckets being copied, {misplaced} not where they belong\n");
    text += &show_groups(overview, before, width);
    text += &show_nodes(overview, before, width);
    for node in &overview.nodes {
        if let Some(problem) = node.report.as_ref().and_then(|report| report.disk?.problem()) {
            let _ = writeln!(text, "{}: {problem}", printable(&node.name));
        }
    }
    text.push('\n');
    text +=
        &load.map_or_else(|| "the node does not report its clients\n\n".to_owned(), |load| show_pushers(load, width));
    if !overview.slowest.is_empty() {
        text += &table(&SHORT_COLUMNS, &overview.slowest, width);
    } else if groups_of(overview).any(|group| group.lag_messages.is_some_and(|lag| lag > 0)) {
        text += "only groups are behind\n";
    } else {
        text += "no subscriber is behind\n";
    }
    text.extend(load.map(|load| show_connections_and_values(load, width)));
    text
}

fn groups_of(overview: &Overview) -> impl Iterator<Item = &GroupReport> {
    overview.groups.iter().map(|group| &group.report)
}

/// Formats the first groups and their problems, with an empty line after them. Empty when there are no groups.
fn show_groups(overview: &Overview, before: Option<&Overview>, width: usize) -> String {
    let columns: [Column<GroupRow<'_>>; 9] = [
        ("group", Align::Left, |row| printable(&row.group.name).chars().take(20).collect()),
        ("waiting", Align::Right, |row| show_waiting(row.group)),
        ("oldest", Align::Right, |row| show_oldest(row.group)),
        ("members", Align::Right, |row| row.group.members.len().to_string()),
        ("in/s", Align::Right, |row| rate(Some(row.group), row.before, |group| group.received_messages)),
        ("acked/s", Align::Right, |row| rate(Some(row.group), row.before, |group| group.acked_messages)),
        ("dead", Align::Right, |row| show_count(dead(row.group))),
        ("backlog", Align::Right, |row| show_bytes(row.group.backlog_bytes)),
        ("scheduled", Align::Right, |row| show_scheduled(row.group)),
    ];
    let rows = groups_of(overview).take(GROUPS_SHOWN).map(|group| {
        let then = |before| groups_of(before).find(|then| then.name == group.name);
        GroupRow { group, before: before.and_then(|before| Some((overview.time - before.time, then(before)?))) }
    });
    let rows: Vec<_> = rows.collect();
    let mut notes = Vec::new();
    for GroupRow { group, .. } in &rows {
        notes.extend(group.problems.iter().map(|problem| format!("{}: {problem}", group.name)));
    }
    let omitted = groups_of(overview).count() - rows.len() + overview.groups_omitted;
    if omitted > 0 {
        notes.push(format!("and {omitted} more: `broky groups` lists all"));
    }
    if !overview.groups_silent.is_empty() {
        notes.push(format!("{} did not answer; their groups are missing", overview.groups_silent.join(", ")));
    }
    let mut text = if rows.is_empty() { String::new() } else { table(&columns, &rows, width) };
    for note in notes {
        text.extend(printable(&note).chars().take(width).chain(['\n']));
    }
    if text.is_empty() { text } else { text + "\n" }
}

fn show_oldest(group: &GroupReport) -> String {
    if group.oldest_seconds > 0.0 { show_age(group.oldest_seconds) } else { "-".to_owned() }
}

fn show_nodes(overview: &Overview, before: Option<&Overview>, width: usize) -> String {
    let columns: [Column<Row<'_>>; 10] = [
        ("node", Align::Left, |row| row.node.name.clone()),
        ("state", Align::Left, |row| state(row.node).to_owned()),
        ("leads", Align::Right, |row| row.node.leads.to_string()),
        ("in sync", Align::Right, |row| row.node.in_sync.to_string()),
        ("pushed/s", Align::Right, |row| rate(row.report, row.before, |report| report.pushed_messages)),
        ("delivered/s", Align::Right, |row| rate(row.report, row.before, |report| report.delivered_messages)),
        ("memory", Align::Right, |row| or_unknown(row.report.map(|it| it.memory_used_bytes), show_bytes)),
        ("clients", Align::Right, |row| or_unknown(row.report.map(|it| it.connections), |count| count.to_string())),
        ("p99", Align::Right, |row| show_delay(row.report.and_then(|it| it.latency.push_p99_seconds))),
        ("turn", Align::Right, |row| show_delay(row.report.map(|it| it.latency.longest_turn_seconds))),
    ];
    let rows = overview.cluster.nodes.iter().map(|node| {
        let before = before.and_then(|before| Some((overview.time - before.time, report_of(before, node)?)));
        Row { node, report: report_of(overview, node), before }
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by_key(|row| name_order(&row.node.name));
    table(&columns, &rows, width)
}

/// At most five characters, so that the table of nodes fits 80 columns.
fn show_delay(seconds: Option<f64>) -> String {
    match seconds {
        None => "-".to_owned(),
        Some(seconds @ ..0.0099) => format!("{:.1}ms", seconds * 1e3),
        Some(seconds @ ..0.999) => format!("{:.0}ms", seconds * 1e3),
        Some(seconds) => format!("{seconds:.0}s"),
    }
}

/// Formats how fast the counter `of` grows. `before` has the seconds since an earlier report, and that report.
fn rate<T>(now: Option<&T>, before: Option<(f64, &T)>, of: fn(&T) -> u64) -> String {
    match (now, before) {
        (Some(now), Some((seconds, then))) if seconds > 0.0 => show_rate(of(now).saturating_sub(of(then)), seconds),
        _ => "?".to_owned(),
    }
}

#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "shown with three digits, and not negative"
)]
fn show_rate(messages: u64, seconds: f64) -> String {
    show_count((messages as f64 / seconds).round() as u64)
}
