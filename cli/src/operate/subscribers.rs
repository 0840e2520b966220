//! `broky subscribers`: the subscribers of all nodes, and the lag of each.

use super::args::ListArgs;
use crate::shell::exit::{IO_ERROR, OrExit as _, UNAVAILABLE};
use crate::shell::say::say;
use crate::shell::stdio::print;
use anyhow::Context as _;
use serde::Deserialize;

use super::admin::get;
use super::table::{Align, Column, printable, table};

/// A subscriber, as a node reports it.
#[derive(Deserialize)]
pub(crate) struct Subscriber {
    name: String,
    address: Option<String>,
    node: String,
    patterns: Vec<String>,
    key_partitions: u64,
    pub(crate) lag_messages: u64,
    lag_seconds: f64,
    delivered_messages: u64,
    missed_messages: u64,
    /// Set only for `broky explain`, which asks about one key: the subscriber's next offset in the vbucket of that key.
    pub(crate) offset: Option<u64>,
}

#[derive(Deserialize)]
struct Answer {
    subscribers: Vec<Subscriber>,
    /// Nodes that did not answer.
    silent: Vec<String>,
}

const COLUMNS: [Column<Subscriber>; 8] = [
    ("name", Align::Left, Subscriber::show_name),
    ("address", Align::Left, |it| it.address.clone().unwrap_or_default()),
    ("node", Align::Left, |it| it.node.clone()),
    ("lag", Align::Right, |it| it.lag_messages.to_string()),
    ("behind", Align::Right, |it| show_age(it.lag_seconds)),
    ("delivered", Align::Right, |it| it.delivered_messages.to_string()),
    ("missed", Align::Right, |it| it.missed_messages.to_string()),
    ("patterns", Align::Left, Subscriber::show_patterns),
];

/// The columns for a narrow terminal.
pub(crate) const SHORT_COLUMNS: [Column<Subscriber>; 6] = [
    ("subscriber", Align::Left, |it| it.show_name().chars().take(24).collect()),
    ("node", Align::Left, |it| it.node.clone()),
    ("lag", Align::Right, |it| it.lag_messages.to_string()),
    ("behind", Align::Right, |it| show_age(it.lag_seconds)),
    ("missed", Align::Right, |it| it.missed_messages.to_string()),
    ("patterns", Align::Left, Subscriber::show_patterns),
];

/// Lists the subscribers of all nodes.
pub(crate) fn run(args: &ListArgs) -> anyhow::Result<()> {
    let body = get(&args.admin, "/subscribers").or_exit(UNAVAILABLE)?;
    if args.json {
        return print(&body).or_exit(IO_ERROR);
    }
    let answer: Answer = serde_json::from_str(&body).context("the node's answer is no list of subscribers")?;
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

impl Subscriber {
    pub(crate) fn show_name(&self) -> String {
        if self.name.is_empty() { "?".to_owned() } else { printable(&self.name) }
    }

    fn show_patterns(&self) -> String {
        let patterns = printable(&self.patterns.join(" "));
        match self.key_partitions {
            0 => patterns,
            count => format!("{patterns} ({count} key_partitions)"),
        }
    }
}

/// Formats an elapsed time: `3.1 s`, `12 s`, `7 min`.
fn show_age(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.1} s"),
        10.0..120.0 => format!("{seconds:.0} s"),
        _ => format!("{:.0} min", seconds / 60.0),
    }
}
