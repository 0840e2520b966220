//! `broky subscribers`: the subscribers of all nodes, and the lag of each.

use anyhow::Context as _;
use broky_node::json::{OnNode, ReaderReport, Subscribers};
use broky_shell::exit::{IO_ERROR, OrExit as _, UNAVAILABLE};
use broky_shell::printable::printable;
use broky_shell::say;
use broky_shell::stdio::print;
use broky_shell::table::{Align, Column, table};

use super::admin::get;
use super::args::ListArgs;

type Subscriber = OnNode<ReaderReport>;

const COLUMNS: [Column<Subscriber>; 8] = [
    ("name", Align::Left, show_name),
    ("address", Align::Left, show_address),
    ("node", Align::Left, |it| it.node.clone()),
    ("lag", Align::Right, |it| it.report.lag_messages.to_string()),
    ("behind", Align::Right, |it| show_age(it.report.lag_seconds)),
    ("delivered", Align::Right, |it| it.report.delivered_messages.to_string()),
    ("missed", Align::Right, |it| it.report.missed_messages.to_string()),
    ("patterns", Align::Left, show_patterns),
];

/// The columns for a narrow terminal.
pub(crate) const SHORT_COLUMNS: [Column<Subscriber>; 6] = [
    ("subscriber", Align::Left, |it| show_name(it).chars().take(24).collect()),
    ("node", Align::Left, |it| it.node.clone()),
    ("lag", Align::Right, |it| it.report.lag_messages.to_string()),
    ("behind", Align::Right, |it| show_age(it.report.lag_seconds)),
    ("missed", Align::Right, |it| it.report.missed_messages.to_string()),
    ("patterns", Align::Left, show_patterns),
];

/// Lists the subscribers of all nodes.
pub(crate) fn run(args: &ListArgs) -> anyhow::Result<()> {
    let body = get(&args.admin, "/subscribers").or_exit(UNAVAILABLE)?;
    if args.json {
        return print(&body).or_exit(IO_ERROR);
    }
    let answer: Subscribers = serde_json::from_str(&body).context("the node's answer is no list of subscribers")?;
    print(&table(&COLUMNS, &answer.subscribers, usize::MAX)).or_exit(IO_ERROR)?;
    warn_of_silent(&answer.silent);
    Ok(())
}

/// Warns that the output lacks the subscribers of the nodes that did not answer.
pub(crate) fn warn_of_silent(silent: &[String]) {
    if !silent.is_empty() {
        say!("broky: {} did not answer; their subscribers are missing", silent.join(", "));
    }
}

pub(crate) fn show_name(OnNode { report, .. }: &Subscriber) -> String {
    if report.name.is_empty() { "?".to_owned() } else { printable(&report.name) }
}

fn show_address(OnNode { report, .. }: &Subscriber) -> String {
    let absence = report.absent_seconds.map(|seconds| format!("absent for {}", show_age(seconds)));
    report.address.map(|address| address.to_string()).or(absence).unwrap_or_default()
}

fn show_patterns(OnNode { report, .. }: &Subscriber) -> String {
    let patterns = report.patterns.join(" ");
    match report.key_partitions {
        0 => patterns,
        count => format!("{patterns} ({count} key_partitions)"),
    }
}

/// Formats an elapsed time: `3.1 s`, `12 s`, `7 min`, `5 h`.
pub(crate) fn show_age(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.1} s"),
        10.0..120.0 => format!("{seconds:.0} s"),
        120.0..7_200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.0} h", seconds / 3_600.0),
    }
}
