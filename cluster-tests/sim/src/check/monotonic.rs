//! Invariant I13: high watermarks, leader epochs and versions of the cluster map never decrease.
//!
//! This file judges the records of nodes about their replicas. A high watermark must not fall, and a log must not be
//! truncated below it. Other files judge the values that readers see: [`super::intake`] judges map versions, and
//! [`super::walk`] judges epochs and high watermarks.
//!
//! A replica that starts again empty is not compared with its earlier state. That happens when its node restarts, when
//! the replica was removed, or when the vbucket starts a new lineage.

use std::collections::BTreeMap;

use super::compact::{Act, ActKind};
use super::finding::{Finding, Findings};
use super::kind::Kind;
use crate::history::Role;

/// Reports replicas of one vbucket that lower their high watermark, or truncate their log below it. `acts` are the
/// records about these replicas, in order of time.
pub(super) fn judge_acts(acts: &[Act], findings: &mut Findings) {
    let mut highest = BTreeMap::new();
    for act in acts {
        let (lineage, offset, words) = match act.what {
            ActKind::Hw { lineage, hw } => (lineage, hw, "has its high watermark at"),
            ActKind::Truncate { lineage, from } => (lineage, from, "cut its log to"),
            ActKind::Role { role: Role::Absent, .. } => {
                highest.retain(|(cluster, member, _), _| (*cluster, *member) != (act.cluster, act.member));
                continue;
            }
            ActKind::Append { .. } | ActKind::Ack { .. } | ActKind::Role { .. } | ActKind::Chain { .. } => continue,
        };
        let known = highest.get(&(act.cluster, act.member, lineage)).copied();
        if let Some((before, origin)) = known.filter(|(before, _)| *before > offset) {
            findings.add(Kind::WentBack, act.at, || {
                let what = format!(
                    "{} {words} {offset} in vbucket {}, after a high watermark of {before}",
                    act.member, act.vbucket
                );
                Finding::new(Kind::WentBack, act.at, what).with("before", origin).with("after", act.origin)
            });
        }
        if let ActKind::Hw { hw, .. } = act.what
            && known.is_none_or(|(before, _)| before < hw)
        {
            highest.insert((act.cluster, act.member, lineage), (hw, act.origin));
        }
    }
}
