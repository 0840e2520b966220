//! `broky explain`: shows why subscribers get the messages of a key, or do not get them.

use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;

use super::args::ExplainArgs;
use crate::shell::exit::{IO_ERROR, OrExit as _, UNAVAILABLE};
use crate::shell::stdio::print;
use anyhow::Context as _;
use serde::Deserialize;

use super::admin::{encode, get};
use super::subscribers::{Subscriber, warn_of_silent};

#[derive(Deserialize)]
struct Explained {
    token: u32,
    vbucket: u16,
    epoch: u64,
    leader: Option<String>,
    is_frozen: bool,
    replicas: Vec<Replica>,
    subscribers: Vec<Subscriber>,
    silent: Vec<String>,
}

#[derive(Deserialize)]
struct Replica {
    node: String,
    in_sync: bool,
    log: Option<Log>,
}

#[derive(Deserialize)]
struct Log {
    start: u64,
    end: u64,
    committed: u64,
}

/// Shows the vbucket of a key, its replicas, and the subscribers that match.
pub(crate) fn run(args: &ExplainArgs) -> anyhow::Result<()> {
    let mut path = format!("/explain?key={}", encode(args.key.as_bytes()));
    if let Some(partition) = &args.partition {
        path += &format!("&partition={}", encode(partition.as_bytes()));
    }
    let body = get(&args.admin, &path).or_exit(UNAVAILABLE)?;
    if args.json {
        return print(&body).or_exit(IO_ERROR);
    }
    let explained: Explained = serde_json::from_str(&body).context("the node's answer explains nothing")?;
    print(&explained.show()).or_exit(IO_ERROR)?;
    warn_of_silent(&explained.silent);
    Ok(())
}

impl Explained {
    fn show(&self) -> String {
        // Writing to a string cannot fail.
        let mut text = String::new();
        let _ = writeln!(text, "vbucket        {} (token {:#010x})", self.vbucket, self.token);
        let _ = match &self.leader {
            Some(leader) => writeln!(text, "leader         {leader}, epoch {}", self.epoch),
            None => writeln!(text, "leader         none: messages wait until a replica is back"),
        };
        if self.is_frozen {
            let _ = writeln!(text, "               too few replicas are in sync: nothing is committed");
        }
        for replica in &self.replicas {
            let state = if replica.in_sync { "in sync" } else { "not in sync" };
            let log = match &replica.log {
                Some(Log { start, end, committed }) if start == end => format!("no messages, next offset {committed}"),
                Some(Log { start, end, committed }) => {
                    let uncommitted =
                        if committed < end { format!(", {} not committed", end - committed) } else { String::new() };
                    format!("offsets {start} to {}{uncommitted}", end - 1)
                }
                None => "no answer".to_owned(),
            };
            let _ = writeln!(text, "replica        {}: {state}, {log}", replica.node);
        }
        if self.subscribers.is_empty() {
            text += "subscribers    none matches this key\n";
        }
        for subscriber in &self.subscribers {
            let offset = subscriber.offset.map(|offset| format!(", next offset {offset}")).unwrap_or_default();
            let name = subscriber.show_name();
            let _ = writeln!(text, "subscriber     {name}: {} messages behind{offset}", subscriber.lag_messages);
        }
        text
    }
}
