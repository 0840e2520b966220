//! Lets urgent messages overtake others.
//!
//! With round robin, each priority has a queue of its own. In the other modes, a message overtakes none of its own
//! key_partition. There the whole key_partition gets the priority, until its urgent messages are settled.
//!
//! With credit, most messages wait inside members. So when an urgent message is behind slow work, the group recalls the
//! less urgent messages that the member has not begun.

use broky_proto::limits::PRIORITY_MAX;
use broky_proto::time::Timestamp;

use crate::group::Group;
use crate::members::Member;
use crate::message::{Message, State};
use crate::pool::Key;
use crate::recall::{WAIT_MAX, may_wait};

/// One list or queue for each priority.
#[derive(Default)]
pub(crate) struct Ranked<T> {
    levels: [T; PRIORITY_MAX as usize + 1],
    /// The highest priority that was ever used. So a group without priorities searches one level.
    top: u8,
}

#[expect(clippy::indexing_slicing, reason = "the scan of a message checks its priority")]
impl<T> Ranked<T> {
    pub(crate) fn at(&mut self, priority: u8) -> &mut T {
        self.top = self.top.max(priority);
        &mut self.levels[usize::from(priority)]
    }

    /// The first result of `first`, from the highest priority down.
    #[inline]
    pub(crate) fn find<R>(&self, first: impl FnMut(&T) -> Option<R>) -> Option<R> {
        if self.top == 0 {
            self.levels.first().and_then(first)
        } else {
            self.levels[..=usize::from(self.top)].iter().rev().find_map(first)
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.levels.iter()
    }
}

impl Group {
    /// In an exclusive group, moves the earlier messages of an urgent message's key_partition out of the common queue.
    pub(crate) fn promote_predecessors(&mut self, key: Key<Message>) {
        let Message { vbucket, offset, token, .. } = self.messages[key];
        let same = self.vbuckets.at(vbucket).unsettled_before(offset).map(|key| (key, &self.messages[key]));
        let same = same.filter(|(_, it)| it.token == token && !it.is_unordered);
        // An earlier urgent message has moved its own predecessors.
        let recent = same.take_while(|(_, it)| it.priority == 0 || it.partition.is_none());
        let queued = recent.filter(|(_, it)| it.partition.is_none() && matches!(it.state, State::Queued));
        for key in queued.map(|(key, _)| key).collect::<Vec<_>>().into_iter().rev() {
            self.move_to_partition(key);
        }
    }

    /// Recalls the messages that keep urgent ones waiting. Call this before the assignments.
    pub(crate) fn make_way(&mut self, now: Timestamp) {
        if self.recalls.way_at.is_none_or(|at| now < at) {
            return;
        }
        let is_slow = |member: &Member| self.waiting_since(member).is_some_and(|since| now.since(since) >= WAIT_MAX);
        let slow: Vec<_> = self.members.all.iter().filter(|(_, member)| is_slow(member)).map(|(key, _)| key).collect();
        slow.into_iter().for_each(|member| self.make_way_at(member));
        self.recalls.way_at = Some(now.plus(WAIT_MAX));
    }

    fn make_way_at(&mut self, member: Key<Member>) {
        let rank = |key: Key<Message>| {
            self.partitions.priority_of(self.messages[key].token).unwrap_or(self.messages[key].priority)
        };
        let Member { held, ready, .. } = &self.members.all[member];
        let waiting = held.iter(&self.messages).skip(1).filter(|key| may_wait(&self.messages[*key]));
        let waiting: Vec<_> = waiting.map(|key| (key, rank(key))).collect();
        let next = self.schedule.first_queued().map(rank).max(self.partitions.first_priority(ready));
        let ranks: Vec<_> = waiting.iter().map(|(_, rank)| *rank).chain(next).collect();
        let overtaken = ranks.iter().zip(ranks.iter().skip(1)).filter(|(earlier, later)| earlier < later);
        let Some(urgent) = overtaken.map(|(_, later)| *later).max() else { return };
        for (key, _) in waiting.into_iter().filter(|(_, rank)| *rank < urgent) {
            self.recall_from_holder(key);
        }
    }
}
