//! The warnings that the `submsg` tool prints on stderr when it misses lines or loses its connection.

use std::time::{Duration, Instant};

use broky_client::{Gap, GapReason, Subscription};
use broky_shell::say;

/// Outages shorter than this are not reported, because the subscription continues at its position and loses nothing.
const OUTAGE_MIN: Duration = Duration::from_secs(1);

/// Losses since the last report, and the state of the connection.
#[derive(Default)]
pub(crate) struct Notices {
    /// The number of messages that the nodes evicted before `submsg` read them. Some may belong to other topics, so at
    /// most this many lines were lost.
    evicted_lines: u64,
    /// Whether lines were lost because all nodes that held them died.
    are_nodes_lost: bool,
    /// Whether the whole cluster has restarted, and has lost its messages.
    is_cluster_lost: bool,
    /// Lines that were dropped because of `--buffer-size`.
    dropped_lines: u64,
    /// When the subscription lost its connection to the cluster. Set when the outage is reported on stderr, and cleared
    /// after the reconnect.
    lost_since: Option<Instant>,
}

impl Notices {
    pub(crate) fn add_gap(&mut self, gap: &Gap) {
        match (gap.reason, gap.messages()) {
            _ if gap.is_cluster_lost() => self.is_cluster_lost = true,
            (GapReason::Slow | GapReason::Evicted, Some(lines)) => self.evicted_lines += lines,
            (GapReason::Slow | GapReason::Evicted | GapReason::Lost | GapReason::Unspecified, _) => {
                self.are_nodes_lost = true;
            }
        }
    }

    pub(crate) fn add_dropped(&mut self, lines: u64) {
        self.dropped_lines += lines;
    }

    /// Reports all losses since the last call, and changes of the connection. Call this method regularly.
    pub(crate) fn report(&mut self, subscription: &Subscription) {
        for line in self.losses() {
            say!("broky: {line}");
        }
        match (subscription.outage(), self.lost_since) {
            (Some(outage), None) if outage.since.elapsed() >= OUTAGE_MIN => {
                let reason = outage.error.map(|error| format!(": {error}")).unwrap_or_default();
                say!("broky: no node serves the subscription, retrying{reason}");
                self.lost_since = Some(outage.since);
            }
            (None, Some(since)) => {
                say!("broky: reconnected after {:.1} s", since.elapsed().as_secs_f64());
                self.lost_since = None;
            }
            (Some(_), _) | (None, None) => {}
        }
    }

    fn losses(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        if std::mem::take(&mut self.is_cluster_lost) {
            lines.push("the broker was started anew: lines may be lost; continuing".to_owned());
        }
        if std::mem::take(&mut self.are_nodes_lost) {
            lines.push("nodes died, and lines may be lost with them; continuing".to_owned());
        }
        let evicted = std::mem::take(&mut self.evicted_lines);
        if evicted > 0 {
            lines.push(format!(
                "overrun: up to {evicted} lines were lost, because this reader was too slow; continuing"
            ));
        }
        let dropped = std::mem::take(&mut self.dropped_lines);
        if dropped > 0 {
            lines.push(format!("overrun: {dropped} lines were lost, because of --buffer-size; continuing"));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use broky_client::{Lineage, Offset, VBucketId};

    use super::*;

    fn gap(from: u64, to: u64, reason: GapReason) -> Gap {
        Gap { vbucket: VBucketId(0), lineage: Lineage(0), from: Offset(from), to: Offset(to), reason }
    }

    #[test]
    fn losses_are_summed_and_reported_once() {
        let mut notices = Notices::default();
        notices.add_gap(&gap(5, 8, GapReason::Slow));
        notices.add_gap(&gap(9, 10, GapReason::Slow));
        notices.add_dropped(7);
        let told = notices.losses();
        assert!(told.len() == 2 && told[0].contains("up to 4 lines") && told[1].contains(" 7 lines"), "{told:?}");
        assert!(notices.losses().is_empty());
        notices.add_gap(&gap(5, u64::MAX, GapReason::Lost));
        notices.add_gap(&gap(5, 1 << 40, GapReason::Lost));
        let told = notices.losses();
        assert!(told.len() == 2 && told[0].contains("started anew") && told[1].contains("nodes died"), "{told:?}");
    }
}
