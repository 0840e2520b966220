//! Passes the notices of gaps to takers, in the answers to their polls.
//!
//! An answer can be lost. So its notices count as confirmed only when the taker has moved on to a later sequence. A repeated poll
//! gets them again. A taker that cannot show the arrival of an answer confirms its notices when the coordinator sends them.

use std::collections::BTreeMap;

use broky_proto::id::VBucketId;
use broky_proto::v1;

use super::response::encode_gap;
use crate::group::Group;
use crate::members::{MemberId, Poll};
use crate::outbox::Outbox;
use crate::record::Gap;

type Gaps = BTreeMap<VBucketId, Gap>;

#[derive(Default)]
pub(super) struct Notices {
    /// For the next answer to any taker.
    unsent: Gaps,
    /// The notices in the latest answer to each taker, with the sequence of that answer.
    sent: BTreeMap<MemberId, (u64, Gaps)>,
}

impl Notices {
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Takes the notices for takers from a flush. The group itself resends those of a taker that has left.
    pub(super) fn collect(&mut self, group: &Group, out: &mut Outbox) {
        let is_taker = |id: MemberId| group.membership().find_taker(id).is_some();
        let for_takers = out.gaps.extract_if(.., |(id, ..)| is_taker(*id));
        self.unsent.extend(for_takers.map(|(_, vbucket, gap)| (vbucket, gap)));
        self.sent.retain(|id, _| is_taker(*id));
    }

    /// Returns the notices for an answer. `proof` is its poll, if the taker's sequence will show the arrival.
    pub(super) fn send(&mut self, group: &mut Group, proof: Option<Poll>) -> Vec<v1::Gap> {
        let gaps = std::mem::take(&mut self.unsent);
        let lineage = |vbucket| group.progress().position(vbucket).unwrap_or_default().0;
        let encoded = gaps.iter().map(|(vbucket, gap)| encode_gap(*vbucket, lineage(*vbucket), *gap)).collect();
        match proof.filter(|_| !gaps.is_empty()) {
            Some(poll) => _ = self.sent.insert(poll.member, (poll.sequence, gaps)),
            None => confirm(group, gaps),
        }
        encoded
    }

    /// Confirms the notices that a taker has got before this sequence.
    pub(super) fn confirm_before(&mut self, group: &mut Group, id: MemberId, sequence: u64) {
        let arrived = self.sent.extract_if(id..=id, |_, (sent_at, _)| *sent_at < sequence);
        arrived.for_each(|(_, (_, gaps))| confirm(group, gaps));
    }

    /// Confirms the notices of a taker's earlier answer, or resends them when this poll repeats the earlier one.
    pub(super) fn handle_poll(&mut self, group: &mut Group, poll: Poll) {
        self.confirm_before(group, poll.member, poll.sequence);
        for (vbucket, gap) in self.sent.remove(&poll.member).into_iter().flat_map(|(_, gaps)| gaps) {
            self.unsent.entry(vbucket).or_insert(gap);
        }
    }
}

fn confirm(group: &mut Group, gaps: Gaps) {
    gaps.into_iter().for_each(|(vbucket, gap)| group.confirm_taken_gap(vbucket, gap.from..gap.to));
}
