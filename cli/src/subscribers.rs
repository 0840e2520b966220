//! `broky subscribers`: the subscribers of all nodes, and the lag of each.

use anyhow::Context as _;
use serde::Deserialize;

use crate::admin::get;
use crate::args::ListArgs;
use crate::exit::{IO_ERROR, OrExit as _, UNAVAILABLE};
use crate::say::say;
use crate::stdio::print;
use crate::table::{Align, printable, table};
use crate::time::show_age;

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
    /// The next offset for the subscriber, in the vbucket of the requested key. Set only in answers to `broky explain`.
    pub(crate) offset: Option<u64>,
}

#[derive(Deserialize)]
struct Answer {
    subscribers: Vec<Subscriber>,
    /// Nodes that did not answer.
    silent: Vec<String>,
}

const HEADER: [(&str, Align); 8] = [
    ("name", Align::Left),
    ("address", Align::Left),
    ("node", Align::Left),
    ("lag", Align::Right),
    ("behind", Align::Right),
    ("delivered", Align::Right),
    ("missed", Align::Right),
    ("patterns", Align::Left),
];

/// Lists the subscribers of all nodes.
pub(crate) fn run(args: &ListArgs) -> anyhow::Result<()> {
    let body = get(&args.admin, "/subscribers").or_exit(UNAVAILABLE)?;
    if args.json {
        return print(&body).or_exit(IO_ERROR);
    }
    let answer: Answer = serde_json::from_str(&body).context("the node's answer is no list of subscribers")?;
    let rows: Vec<_> = answer.subscribers.iter().map(Subscriber::row).collect();
    print(&table(&HEADER, &rows, usize::MAX)).or_exit(IO_ERROR)?;
    warn_of_silent(&answer.silent);
    Ok(())
}

/// Warns that the subscribers of these nodes are missing in a list.
pub(crate) fn warn_of_silent(silent: &[String]) {
    if !silent.is_empty() {
        say!("broky: {} did not answer; their subscribers are missing", silent.join(", "));
    }
}

impl Subscriber {
    fn row(&self) -> Vec<String> {
        vec![
            self.show_name(),
            self.address.clone().unwrap_or_default(),
            self.node.clone(),
            self.lag_messages.to_string(),
            show_age(self.lag_seconds),
            self.delivered_messages.to_string(),
            self.missed_messages.to_string(),
            self.show_patterns(),
        ]
    }

    /// Columns for a narrow terminal: name, node, lag, behind, missed, patterns.
    pub(crate) fn short_row(&self) -> Vec<String> {
        let lag = [self.lag_messages.to_string(), show_age(self.lag_seconds), self.missed_messages.to_string()];
        let name: String = self.show_name().chars().take(24).collect();
        [name, self.node.clone()].into_iter().chain(lag).chain([self.show_patterns()]).collect()
    }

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
