//! Reports gaps (lost messages) to the user. When many gaps have the same reason, one line summarizes them. Otherwise
//! the loss of all replicas would print a line for every vbucket.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use broky_client::{Gap, GapReason, Loss};
use broky_shell::exit::{FAILED, fail};

use super::args::SubArgs;

/// Up to this many gaps with the same reason are reported one by one, unless their size is unknown.
const SINGLE_MAX: usize = 4;

/// Gaps (ranges of lost messages) that the command must still report to the user.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    by_reason: BTreeMap<GapReason, Vec<Gap>>,
    /// Whether the cluster has restarted with a new cluster id and without its messages. Every vbucket then has a gap.
    is_cluster_lost: bool,
    /// Whether the run has had a gap, also one that is reported.
    has_any: bool,
}

impl Gaps {
    pub(super) fn add(&mut self, gap: Gap) {
        self.has_any = true;
        if gap.is_cluster_lost() {
            self.is_cluster_lost = true;
            return;
        }
        self.by_reason.entry(gap.reason).or_default().push(gap);
    }

    /// Whether the cluster has restarted with a new cluster id, and so lost all messages, since the last report.
    pub(super) fn is_cluster_lost(&self) -> bool {
        self.is_cluster_lost
    }

    /// Returns the report of the collected gaps, and forgets them.
    pub(super) fn report(&mut self) -> String {
        let mut text = String::new();
        if std::mem::take(&mut self.is_cluster_lost) {
            text.push_str(
                "broky: the broker was started anew: messages may be lost; the subscription continues live\n",
            );
        }
        for gaps in std::mem::take(&mut self.by_reason).into_values() {
            let is_listed = gaps.len() <= SINGLE_MAX && gaps.iter().all(|gap| gap.messages().is_some());
            for (first, others) in gaps.chunks(if is_listed { 1 } else { gaps.len() }).filter_map(<[_]>::split_first) {
                // Writing to a string cannot fail.
                let _ = writeln!(text, "broky: gap: {}", Loss::new(*first, others.iter().copied()));
            }
        }
        text
    }

    /// The outcome of a run that ends with `code`. A script takes the success of a bounded run as proof of a whole output.
    pub(super) fn outcome(&self, args: &SubArgs, code: u8) -> anyhow::Result<u8> {
        if code == 0 && self.has_any && (args.until_end || args.count.is_some()) {
            return Err(fail(FAILED, "the output is incomplete, because the subscription had a gap"));
        }
        Ok(code)
    }
}

#[cfg(test)]
mod tests {
    use broky_client::{Lineage, Offset, VBucketId};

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
        let told = "broky: gap: up to 2 messages of vbucket 3 missed (offsets 5 to 6, slow)\n\
                    broky: gap: an unknown number of messages missed (lost)\n";
        assert_eq!(gaps.report(), told);
        assert_eq!(gaps.report(), "", "told once");
        (0..5).for_each(|vbucket| gaps.add(gap(vbucket, 5, 7, GapReason::Slow)));
        (0..9).for_each(|vbucket| gaps.add(gap(vbucket, 0, u64::MAX - 1, GapReason::Lost)));
        let told = "broky: gap: up to 10 messages of 5 vbuckets missed (slow)\n\
                    broky: gap: an unknown number of messages missed (lost)\n";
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
