//! Reports gaps (lost messages) to the user. When many gaps have the same reason, one line summarizes them. Otherwise
//! the loss of all replicas would print a line for every vbucket.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use broky_client::Gap;

/// Up to this many gaps with the same reason are reported one by one.
const SINGLE_MAX: usize = 4;

/// Gaps (ranges of lost messages) that the command must still report to the user.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    by_reason: BTreeMap<String, Vec<Gap>>,
    /// Whether the cluster has restarted with a new cluster id and without its messages. Every vbucket then has a gap.
    is_cluster_lost: bool,
}

impl Gaps {
    pub(crate) fn add(&mut self, gap: Gap) {
        if gap.is_cluster_lost() {
            self.is_cluster_lost = true;
            return;
        }
        let reason = gap.reason.as_str_name().trim_start_matches("GAP_REASON_").to_ascii_lowercase();
        self.by_reason.entry(reason).or_default().push(gap);
    }

    /// Whether the cluster has restarted with a new cluster id, and so lost all messages, since the last report.
    pub(super) fn is_cluster_lost(&self) -> bool {
        self.is_cluster_lost
    }

    /// Returns the report of the collected gaps, and forgets them.
    pub(crate) fn report(&mut self) -> String {
        let mut text = String::new();
        let Self { by_reason, is_cluster_lost } = std::mem::take(self);
        if is_cluster_lost {
            text.push_str(
                "broky: the broker was started anew: messages may be lost; the subscription continues live\n",
            );
        }
        for (reason, gaps) in by_reason {
            // Writing to a string cannot fail.
            if gaps.len() <= SINGLE_MAX {
                for gap @ Gap { vbucket, from, to, .. } in &gaps {
                    let (count, last) = (show(gap.messages()), to.0.saturating_sub(1));
                    let _ = writeln!(
                        text,
                        "broky: gap: {count} messages of vbucket {vbucket} missed (offsets {from} to {last}, {reason})"
                    );
                }
            } else {
                let count = show(gaps.iter().map(Gap::messages).sum());
                let _ = writeln!(text, "broky: gap: {count} messages of {} vbuckets missed ({reason})", gaps.len());
            }
        }
        text
    }
}

fn show(count: Option<u64>) -> String {
    count.map_or_else(|| "an unknown number of".to_owned(), |count| format!("up to {count}"))
}

#[cfg(test)]
mod tests {
    use broky_client::{GapReason, Lineage, Offset, VBucketId};

    use super::*;

    fn gap(vbucket: u16, from: u64, to: u64, reason: GapReason) -> Gap {
        Gap { vbucket: VBucketId(vbucket), lineage: Lineage(0), from: Offset(from), to: Offset(to), reason }
    }

    #[test]
    fn few_gaps_are_listed_and_many_are_summed() {
        let mut gaps = Gaps::default();
        assert_eq!(gaps.report(), "");
        gaps.add(gap(3, 5, 7, GapReason::Slow));
        gaps.add(gap(4, 5, 1 << 40, GapReason::Lost));
        let told = "broky: gap: an unknown number of messages of vbucket 4 missed (offsets 5 to 1099511627775, lost)\n\
                    broky: gap: up to 2 messages of vbucket 3 missed (offsets 5 to 6, slow)\n";
        assert_eq!(gaps.report(), told);
        assert_eq!(gaps.report(), "", "told once");
        (0..5).for_each(|vbucket| gaps.add(gap(vbucket, 5, 7, GapReason::Slow)));
        (0..9).for_each(|vbucket| gaps.add(gap(vbucket, 0, u64::MAX - 1, GapReason::Lost)));
        let told = "broky: gap: an unknown number of messages of 9 vbuckets missed (lost)\n\
                    broky: gap: up to 10 messages of 5 vbuckets missed (slow)\n";
        assert_eq!(gaps.report(), told);
    }

    #[test]
    fn lost_cluster_is_reported_in_one_line() {
        let mut gaps = Gaps::default();
        (0..9).for_each(|vbucket| gaps.add(gap(vbucket, 5, u64::MAX, GapReason::Lost)));
        assert!(gaps.is_cluster_lost());
        let told = gaps.report();
        assert!(told.contains("started anew") && told.lines().count() == 1, "{told}");
        assert!(!gaps.is_cluster_lost());
    }
}
