//! Passes the notices of gaps to takers, in the answers to their polls.
//!
//! An answer can be lost. So its notices count as confirmed only when the taker has moved on to a later sequence. A repeated poll
//! gets them again. A taker that cannot show the arrival of an answer confirms its notices when the coordinator sends them.
//!
//! The hard case is a taker that pauses after an answer, and so leaves the group. Its next poll must still confirm the notices.

use std::collections::{BTreeMap, VecDeque};

use broky_proto::id::VBucketId;
use broky_proto::v1;

use super::response::encode_gap;
use crate::group::Group;
use crate::members::{MemberId, Poll};
use crate::outbox::Outbox;
use crate::record::Gap;

/// When more takers have left with unconfirmed notices, the oldest notices count as confirmed. Some workers take only once.
const DEPARTED_MAX: usize = 16;

type Gaps = BTreeMap<VBucketId, Gap>;

#[derive(Default)]
pub(super) struct Notices {
    /// For the next answer to any taker.
    unsent: Gaps,
    /// The latest answer to each taker, if it had notices. The oldest comes first.
    sent: VecDeque<Sent>,
}

struct Sent {
    member: MemberId,
    sequence: u64,
    gaps: Gaps,
}

impl Notices {
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Takes the notices for takers from a flush.
    pub(super) fn collect(&mut self, group: &Group, out: &mut Outbox) {
        let for_takers = out.gaps.extract_if(.., |(id, ..)| sequence_of(group, *id).is_some());
        self.unsent.extend(for_takers.map(|(_, vbucket, gap)| (vbucket, gap)));
    }

    /// Returns the notices for an answer. `proof` is its poll, if the taker's sequence will show the arrival.
    pub(super) fn send(&mut self, group: &mut Group, proof: Option<Poll>) -> Vec<v1::Gap> {
        // A poll and its repeat can wait for the same commit, and only one of them has a caller.
        proof.into_iter().for_each(|poll| self.handle_poll(group, poll));
        let gaps = std::mem::take(&mut self.unsent);
        let lineage = |vbucket| group.progress().position(vbucket).unwrap_or_default().0;
        let encoded = gaps.iter().map(|(vbucket, gap)| encode_gap(*vbucket, lineage(*vbucket), *gap)).collect();
        match proof {
            _ if gaps.is_empty() => {}
            Some(Poll { member, sequence, .. }) => {
                self.sent.push_back(Sent { member, sequence, gaps });
                self.limit_departed(group);
            }
            None => self.confirm(group, &gaps),
        }
        encoded
    }

    /// Confirms the notices of a taker's earlier answer, or resends them when this poll repeats the earlier one.
    pub(super) fn handle_poll(&mut self, group: &mut Group, poll: Poll) {
        match self.remove(|sent| sent.member == poll.member) {
            Some(sent) if sent.sequence < poll.sequence => self.confirm(group, &sent.gaps),
            Some(sent) => {
                sent.gaps.into_iter().for_each(|(vbucket, gap)| _ = self.unsent.entry(vbucket).or_insert(gap))
            }
            None => {}
        }
    }

    /// Confirms the notices of the answers from which a job is settled.
    pub(super) fn handle_settlement(&mut self, group: &mut Group) {
        while let Some(sent) = self.remove(|sent| sequence_of(group, sent.member) > Some(sent.sequence)) {
            self.confirm(group, &sent.gaps);
        }
    }

    fn limit_departed(&mut self, group: &mut Group) {
        let has_left = |sent: &Sent| sequence_of(group, sent.member).is_none();
        if self.sent.iter().filter(|sent| has_left(sent)).count() > DEPARTED_MAX
            && let Some(oldest) = self.remove(has_left)
        {
            self.confirm(group, &oldest.gaps);
        }
    }

    fn remove(&mut self, is_wanted: impl Fn(&Sent) -> bool) -> Option<Sent> {
        self.sent.remove(self.sent.iter().position(is_wanted)?)
    }

    /// The group may have resent these notices meanwhile.
    fn confirm(&mut self, group: &mut Group, gaps: &Gaps) {
        gaps.iter().for_each(|(vbucket, gap)| group.confirm_taken_gap(*vbucket, gap.from..gap.to));
        for copies in self.sent.iter_mut().map(|sent| &mut sent.gaps).chain([&mut self.unsent]) {
            copies.retain(|vbucket, copy| gaps.get(vbucket) != Some(copy));
        }
        self.sent.retain(|sent| !sent.gaps.is_empty());
    }
}

/// The lowest sequence that a taker's poll may have. `None` when the group has no such taker.
pub(super) fn sequence_of(group: &Group, id: MemberId) -> Option<u64> {
    group.membership().find_taker(id).map(|key| group.membership()[key].sequence())
}
