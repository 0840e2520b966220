//! `broky verify`: checks that a running cluster keeps its promises, while its operator causes faults.
//!
//! A producer pushes numbered messages to every vbucket, and a live subscriber receives them. That finds skipped,
//! repeated and reordered messages. It cannot find a message that the cluster loses after the delivery. So an *audit*
//! later reads each message again, from the history.
//!
//! **Invariant:** a run passes only when an audit has judged every acknowledged message. A wait never counts as a
//! loss. When the cluster does not answer at the end, the result is "inconclusive".
//!
//! The command needs only the client port. It creates no value and no group, and its messages have a time to live.

mod audit;
mod gaps;
mod keys;
pub(crate) mod ledger;
mod load;
pub(crate) mod numbers;
mod observe;
pub(crate) mod timeline;
mod verdict;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use broky_flags::verify::VerifyArgs;
use broky_shell::connect::Reach;
use broky_shell::exit::{INTERRUPTED, IO_ERROR, OrExit as _, fail};
use broky_shell::runtime::block_on;
use broky_shell::signals::Signals;
use broky_shell::stdio::print;

pub(crate) use self::load::Load;
use self::timeline::Events;
pub(crate) use self::timeline::Timeline;
pub(crate) use self::verdict::{Counts, Outcome, PROMISED_WAIT, Verdict};

#[derive(serde::Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    verdict: &'a Verdict,
    #[serde(flatten)]
    events: Events,
}

pub(crate) fn run(args: &VerifyArgs) -> anyhow::Result<()> {
    block_on(async {
        let mut signals = Signals::of_command()?;
        let timeline = Timeline::new();
        let reach = Reach { is_quiet: false, ..args.nodes.reach() };
        let mut load = tokio::select! {
            load = Load::start(reach, &args.prefix, &timeline) => load?,
            _ = signals.next() => return Err(fail(INTERRUPTED, "interrupted")),
        };
        timeline.show("cause your faults now; Ctrl-C ends the load, and prints the verdict");
        tokio::select! {
            () = tokio::time::sleep(args.duration.unwrap_or(Duration::MAX)) => {}
            () = load.ended() => {}
            _ = signals.next() => {}
        }
        timeline.show("checking that the messages are kept; Ctrl-C gives up");
        let (verdict, is_interrupted) = tokio::select! {
            verdict = load.finish() => (verdict, false),
            _ = signals.next() => (load.give_up("a signal ended the last check"), true),
        };
        let verdict = verdict.with_wait_limit(args.max_wait);
        let text = match args.json {
            true => serde_json::to_string(&Report { verdict: &verdict, events: timeline.events() })? + "\n",
            false => verdict.to_string(),
        };
        print(&text).or_exit(IO_ERROR)?;
        if is_interrupted && verdict.result != Outcome::Failed {
            return Err(fail(INTERRUPTED, "interrupted"));
        }
        verdict.outcome()
    })
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
