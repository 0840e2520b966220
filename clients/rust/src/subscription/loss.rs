//! [`Loss`]: the gaps that arrive together, as one report.

use std::fmt;

use broky_proto::v1::GapReason;

use super::Gap;

/// Gaps that arrived together. One event, such as a restart of all nodes, leaves a gap in each vbucket.
///
/// `Display` describes the loss in one line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Loss {
    gaps: Vec<Gap>,
}

impl Loss {
    /// Combines gaps.
    #[must_use]
    pub fn new(first: Gap, others: impl IntoIterator<Item = Gap>) -> Self {
        Self { gaps: std::iter::once(first).chain(others).collect() }
    }

    /// The ranges of the loss: at least one.
    #[must_use]
    pub fn gaps(&self) -> &[Gap] {
        &self.gaps
    }

    /// Maximum number of missed messages. `None` when a vbucket has lost all replicas. No node then knows how many
    /// messages it had, and it may have had none.
    #[must_use]
    pub fn messages(&self) -> Option<u64> {
        self.gaps.iter().try_fold(0, |sum: u64, gap| sum.checked_add(gap.messages()?))
    }

    /// The gravest reason among the gaps: `Lost`, then `Evicted`, then `Slow`.
    #[must_use]
    pub fn reason(&self) -> GapReason {
        self.gaps.iter().map(|gap| gap.reason).max().unwrap_or_default()
    }

    /// Whether a new cluster has replaced the old one; see [`Gap::is_cluster_lost`].
    #[must_use]
    pub fn is_cluster_lost(&self) -> bool {
        self.gaps.iter().any(Gap::is_cluster_lost)
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = self.reason().as_str_name().trim_start_matches("GAP_REASON_").to_ascii_lowercase();
        match (self.messages(), self.gaps.as_slice()) {
            (None, _) => write!(f, "an unknown number of messages missed ({reason})"),
            (Some(count), [Gap { vbucket, from, to, .. }]) => {
                let last = to.0.saturating_sub(1);
                write!(f, "up to {count} messages of vbucket {vbucket} missed (offsets {from} to {last}, {reason})")
            }
            (Some(count), gaps) => write!(f, "up to {count} messages of {} vbuckets missed ({reason})", gaps.len()),
        }
    }
}
