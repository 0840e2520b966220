//! `broky drain` moves all replicas away from nodes, and `broky forget` removes nodes from the cluster.
//!
//! Both can wait for minutes. Meanwhile nodes restart, and a load balancer at `--admin` sends each request to another
//! node. So the commands work in rounds: each round reads the state of the cluster, and requests the missing changes.
//! These requests can be repeated without harm.

mod drain;
mod forget;
mod generations;

use std::time::{Duration, Instant};

use broky_node::json::{ClusterStatus, Status};
use broky_shell::exit::{FAILED, INTERRUPTED, NO_NODE, NOT_IN_TIME, UNAVAILABLE, fail, fail_with_lines};
use broky_shell::runtime::block_on;
use broky_shell::say;
use broky_shell::say::lines;
use broky_shell::signals::Signals;

pub(crate) use self::drain::drain;
pub(crate) use self::forget::forget;
pub(crate) use self::generations::{gone, resolve};
use super::admin::{Answer, encode, is_unavailable, post, probe, show_status};
use super::status::NO_STATUS;

/// The pause between two rounds.
const PERIOD: Duration = Duration::from_millis(100);
/// Minimum time between two reports of the progress.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// When all rounds fail for this long, the command ends with the last error.
const PATIENCE: Duration = Duration::from_secs(60);

/// Why a round has failed.
pub(crate) enum Setback {
    /// A later round can succeed. The exit code applies if none does.
    Passing(u8, String),
    /// The cluster has no node of the given name.
    NoNode(String),
    /// The cluster or this command rejects the change.
    Refused(String),
}

impl From<Setback> for anyhow::Error {
    fn from(setback: Setback) -> Self {
        match setback {
            Setback::Passing(code, words) => fail(code, words),
            Setback::NoNode(words) => fail(NO_NODE, format!("{words}; `broky status` lists the nodes")),
            Setback::Refused(words) => fail(FAILED, words),
        }
    }
}

/// The result of a round.
pub(crate) enum Progress {
    Done,
    /// The command waits. The lines of `report` describe the state, and `too_slow` is the error after a timeout.
    Waiting {
        report: Vec<String>,
        too_slow: Vec<String>,
    },
}

/// Runs rounds until one is done or fails for good. After a signal, prints `interrupted`.
pub(crate) fn in_rounds(
    admin: &str,
    timeout: Option<Duration>,
    interrupted: &str,
    round: impl FnMut(&ClusterStatus) -> Result<Progress, Setback> + Send + 'static,
) -> anyhow::Result<()> {
    let admin = admin.to_owned();
    block_on(async {
        let mut signals = Signals::of_command()?;
        tokio::select! {
            done = tokio::task::spawn_blocking(move || repeat(&admin, timeout, round)) => done?,
            _ = signals.next() => {
                say!("{interrupted}");
                Err(fail(INTERRUPTED, "interrupted"))
            }
        }
    })
}

fn repeat(
    admin: &str,
    timeout: Option<Duration>,
    mut round: impl FnMut(&ClusterStatus) -> Result<Progress, Setback>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut succeeded = started;
    let mut said: Option<(Vec<String>, Instant)> = None;
    // After a timeout, the state of the cluster says more than one failed round.
    let mut slow = None;
    loop {
        let (report, failure) = match current(admin).and_then(|cluster| round(&cluster)) {
            Ok(Progress::Done) => return Ok(()),
            Ok(Progress::Waiting { report, too_slow }) => {
                (succeeded, slow) = (Instant::now(), Some(too_slow.clone()));
                (report, fail_with_lines(NOT_IN_TIME, too_slow, ""))
            }
            Err(Setback::Passing(code, words)) if succeeded.elapsed() < PATIENCE => {
                (vec![format!("{words}; retrying")], fail(code, words))
            }
            Err(setback) => return Err(setback.into()),
        };
        if timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
            return Err(slow.map_or(failure, |slow| fail_with_lines(NOT_IN_TIME, slow, "")));
        }
        if said.as_ref().is_none_or(|(said, at)| *said != report && at.elapsed() >= REPORT_EVERY) {
            lines(&report);
            said = Some((report, Instant::now()));
        }
        std::thread::sleep(PERIOD);
    }
}

/// The state of the cluster. A node that is starting or cut off knows too little, so its answer is a setback.
fn current(admin: &str) -> Result<ClusterStatus, Setback> {
    let passing = |words| Setback::Passing(UNAVAILABLE, words);
    let Answer { status, body, .. } = probe(admin, "/status").map_err(|error| passing(format!("{error:#}")))?;
    match status {
        200 => {}
        400 | 401 | 403 => return Err(Setback::Refused(show_status(admin, status, body.trim()))),
        _ => return Err(passing(show_status(admin, status, body.trim()))),
    }
    let Status { name, cluster, .. } = serde_json::from_str(&body).map_err(|_| passing(NO_STATUS.to_owned()))?;
    if !cluster.is_current || cluster.nodes.is_empty() {
        return Err(passing(format!("{name} does not know the state of the cluster, because it hears no raft leader")));
    }
    Ok(cluster)
}

/// Asks the cluster to drain or forget a node. `action` ends the URL. `refused` is the text for a rejected request, such
/// as "is not drained".
fn decide(admin: &str, node: &str, action: &str, refused: &str) -> Result<(), Setback> {
    let answer = post(admin, &format!("/nodes/{}/{action}", encode(node)));
    let answer = answer.map_err(|error| Setback::Passing(UNAVAILABLE, format!("{error:#}")))?;
    let words = answer.body.trim().to_owned();
    match answer.status {
        200 => Ok(()),
        404 => Err(Setback::NoNode(words)),
        status if is_unavailable(status) => Err(Setback::Passing(UNAVAILABLE, words)),
        _ => Err(Setback::Refused(format!("{node} {refused}: {words}"))),
    }
}
