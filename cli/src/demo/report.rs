//! The report at the end of the demo.

use std::io::Write;
use std::time::Duration;

use broky_shell::exit::{IO_ERROR, OrExit as _};
use broky_shell::printable::printable;
use broky_shell::stdio::Stdout;

use super::acks::Interruption;
use super::pusher::Pushed;
use super::{IS_OPTIMIZED, SUBSCRIBERS};
use crate::verify::Counts;
use crate::verify::timeline::show_time;

/// The results of the demo.
pub(super) struct Report {
    /// The name of the node that was killed.
    pub(super) victim: String,
    pub(super) pushed: Pushed,
    /// Each subscriber's counts of delivered, lost and repeated messages, in the order of [`SUBSCRIBERS`].
    pub(super) counts: Vec<Counts>,
    /// The longest time without an ack while the killed node was down.
    pub(super) interruption: Interruption,
    /// Time from the restart of the node until all its copies were in sync.
    pub(super) returned: Duration,
}

impl Report {
    /// Whether every message was acked and every subscriber got the right messages.
    pub(super) fn is_good(&self) -> bool {
        self.pushed.acked == self.pushed.pushed && self.counts.iter().all(|counts| counts.faults().is_empty())
    }

    pub(super) fn print(&self) -> anyhow::Result<()> {
        let mut text = Vec::new();
        self.write(&mut text).and_then(|()| Stdout::open()?.write_all(&text)).or_exit(IO_ERROR)
    }

    fn write(&self, out: &mut impl Write) -> std::io::Result<()> {
        let Pushed { pushed, acked, failure, .. } = &self.pushed;
        writeln!(
            out,
            "\n{:12} {:>10} {:>10} {:>10} {:>10} {:>10}",
            "pattern", "expected", "delivered", "lost", "duplicated", "reordered"
        )?;
        for ((pattern, _), counts) in SUBSCRIBERS.iter().zip(&self.counts) {
            let Counts { pushed: expected, delivered, lost, repeated: duplicated, out_of_order: reordered, .. } =
                counts;
            writeln!(out, "{pattern:12} {expected:>10} {delivered:>10} {lost:>10} {duplicated:>10} {reordered:>10}")?;
        }
        let sum = |count: fn(&Counts) -> u64| self.counts.iter().map(count).sum::<u64>();
        writeln!(
            out,
            "\npushed {pushed}, acked {acked}, delivered {}; lost {}, duplicated {}, reordered {}",
            sum(|it| it.delivered),
            sum(|it| it.lost),
            sum(|it| it.repeated),
            sum(|it| it.out_of_order)
        )?;
        let wrong = sum(|it| it.damaged);
        if wrong > 0 {
            writeln!(out, "{wrong} messages were not what was pushed or asked for")?;
        }
        if let Some(failure) = failure {
            writeln!(out, "{} pushes failed, the first: {}", pushed - acked, printable(failure.to_string()))?;
        }
        let victim = &self.victim;
        writeln!(
            out,
            "interruption {}: the longest span in which no push to what {victim} led was acked (one key_partition: {})",
            show_time(self.interruption.all),
            show_time(self.interruption.slowest)
        )?;
        writeln!(
            out,
            "full ISR {} after {victim} was started again; meanwhile the longest such span was {} (one: {})",
            show_time(self.returned),
            show_time(self.pushed.interruption.all),
            show_time(self.pushed.interruption.slowest)
        )?;
        if !IS_OPTIMIZED {
            writeln!(out, "this build is unoptimized: for the figures of the optimized program, build with --release")?;
        }
        let verdict = if self.is_good() { "nothing lost, nothing repeated, order kept" } else { "FAILED" };
        writeln!(out, "verdict: {verdict}")
    }
}
