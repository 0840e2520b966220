//! `broky drain` moves all replicas away from a node, and `broky forget` removes a node from the cluster.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use broky_node::json::{NodeStatus, RaftStatus};

use super::admin::{encode, post};
use super::args::{DrainArgs, ForgetArgs};
use super::status::fetch;
use crate::shell::exit::{FAILED, INTERRUPTED, NO_NODE, NOT_IN_TIME, OrExit as _, UNAVAILABLE, fail};
use crate::shell::runtime::block_on;
use crate::shell::say::say;
use crate::shell::signals::Signals;

/// How often to check the progress of a drain.
const PERIOD: Duration = Duration::from_millis(100);
/// Minimum time between two reports of the progress.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// When the node at `--admin` does not answer for this long, the command ends with an error.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

/// Requests that the cluster moves all replicas away from a node, and waits until the node is empty.
pub(crate) fn drain(args: &DrainArgs) -> anyhow::Result<()> {
    let force = if args.force { "?force=true" } else { "" };
    let path = format!("/nodes/{}/drain{force}", encode(&args.node));
    decide(&args.admin, &path, &args.node, "is not drained")?;
    block_on(async {
        let mut signals = Signals::of_command()?;
        tokio::select! {
            emptied = until_empty(args) => emptied,
            _ = signals.next() => Err(interrupted(&args.node)),
        }
    })
}

/// Removes a node from the cluster.
pub(crate) fn forget(args: &ForgetArgs) -> anyhow::Result<()> {
    let path = format!("/nodes/{}/forget", encode(&args.node));
    decide(&args.admin, &path, &args.node, "is not forgotten")?;
    say!("{} is forgotten", args.node);
    Ok(())
}

fn interrupted(node: &str) -> anyhow::Error {
    say!("{node} is still being drained; `broky status` shows what it still holds");
    fail(INTERRUPTED, "interrupted")
}

/// Asks the cluster to drain or forget a node. `refused` is the text for a rejected request, such as "is not drained".
fn decide(admin: &str, path: &str, node: &str, refused: &str) -> anyhow::Result<()> {
    let answer = post(admin, path).or_exit(UNAVAILABLE)?;
    let words = answer.body.trim();
    match answer.status {
        200 => Ok(()),
        404 => Err(fail(NO_NODE, format!("{words}; `broky status` lists the nodes"))),
        503 | 504 => Err(fail(UNAVAILABLE, words)),
        _ => Err(fail(FAILED, format!("{node} {refused}: {words}"))),
    }
}

/// Waits until a drained node is empty, and reports the progress.
async fn until_empty(args: &DrainArgs) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut progress = Progress::default();
    let mut heard = Instant::now();
    loop {
        match fetch(&args.admin).await {
            Ok(status) => {
                heard = Instant::now();
                let Some(node) = status.cluster.nodes.iter().find(|node| node.name == args.node) else {
                    say!("{} is no longer in the cluster", args.node);
                    return Ok(());
                };
                let left = Left::new(node, &status.cluster.raft);
                if node.is_draining && left.is_nothing() {
                    say!("{} is empty: `broky forget {}` removes it", node.name, node.name);
                    return Ok(());
                }
                progress.report(node, left);
            }
            Err(error) if heard.elapsed() > UNREACHABLE_AFTER => {
                return Err(error)
                    .with_context(|| format!("{} is still being drained", args.node))
                    .or_exit(UNAVAILABLE);
            }
            Err(_) => {}
        }
        if args.timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
            return Err(fail(NOT_IN_TIME, progress.too_slow(&args.node)));
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// The replicas and roles that a draining node still has. `seen` holds the values from the latest status. `said` holds
/// the values that the command last printed, and the time of printing.
#[derive(Default)]
struct Progress {
    seen: Option<Left>,
    said: Option<(Left, Instant)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Left {
    copies: usize,
    leads: usize,
    /// Whether the node is still a voter or the leader of the raft group. Such a node must not stop yet.
    votes: bool,
    is_alive: bool,
}

impl Left {
    fn new(node: &NodeStatus, raft: &RaftStatus) -> Self {
        let votes = raft.voters.contains(&node.name) || raft.leader.as_ref() == Some(&node.name);
        Self { copies: node.copies, leads: node.leads, votes, is_alive: node.is_alive() }
    }

    fn is_nothing(&self) -> bool {
        self.copies + self.leads == 0 && !self.votes
    }
}

impl Progress {
    fn report(&mut self, node: &NodeStatus, left: Left) {
        self.seen = Some(left);
        let is_news = self.said.is_none_or(|(said, at)| said != left && at.elapsed() >= REPORT_EVERY);
        if is_news {
            self.said = Some((left, Instant::now()));
            let dead = if left.is_alive { "" } else { ", and is dead" };
            say!("draining {}: {left}{dead}", node.name);
        }
    }

    fn too_slow(&self, node: &str) -> String {
        let left = self.seen.map(|left| format!(": {left}")).unwrap_or_default();
        format!("{node} is not empty in time{left}; it is still being drained")
    }
}

impl std::fmt::Display for Left {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} copies left, {} of them leaders", self.copies, self.leads)?;
        if self.votes { f.write_str(", and its vote in the control plane") } else { Ok(()) }
    }
}
