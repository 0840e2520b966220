//! Takes messages back that wait inside a member. With credit, a member receives messages long before its application
//! *begins* them, and only the member knows which ones it has begun. So the group *recalls* messages. The member returns
//! those that still wait, and keeps the others. A returned message has not failed, and its delivery does not count.
//!
//! **Order.** When a message fails in an ordered group, the group recalls the later messages of its key_partition. It delivers
//! nothing of the key_partition until the member has answered. The member holds these messages back from its nack on. The
//! group answers each nack with a recall of the failed message itself, and that ends the member's wait.
//!
//! **Fairness.** When a member is idle, the group recalls a part of the messages that have waited for [`WAIT_MAX`] inside a busy
//! member. Fast jobs never wait so long, and cost no recall.
//!
//! The group also recalls messages that it has taken back, so that no member begins a message that another one has.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use crate::attempts::Blame;
use crate::group::Group;
use crate::join::Held;
use crate::members::{MEMBER_OUTSTANDING_MAX, Member, MemberId};
use crate::message::{Message, State};
use crate::options::Mode;
use crate::outbox::Outbox;
use crate::pool::Key;
use crate::settle::Session;
use crate::vbucket::Known;

/// A message may wait this long inside a member while another member is idle.
pub(crate) const WAIT_MAX: Duration = Duration::from_millis(100);

/// The state of the recall of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Recall {
    None,
    /// The group waits for the holder's answer.
    Asked,
    /// The holder has begun the message.
    Kept,
    /// The message waits for the member that holds the fewest.
    Returned,
}

#[derive(Default)]
pub(crate) struct Recalls {
    unsent: Vec<(MemberId, VBucketId, Offset)>,
    /// The messages that have failed at each member since the last flush, in an ordered group.
    failed: BTreeMap<MemberId, BTreeSet<(Token, Offset)>>,
    /// When a message will have waited too long beside an idle member.
    pub(crate) due_at: Option<Timestamp>,
    /// When to look for urgent messages behind slow work. `None` until a message has a priority.
    pub(crate) way_at: Option<Timestamp>,
}

impl Group {
    /// Notes that a member answers recalls. Call this after each of its joins, with the messages that it has claimed.
    pub fn allow_recalls(&mut self, id: MemberId, claimed: &[Held]) {
        let Some(member) = self.members.find(id) else { return };
        self.members.all[member].takes_recalls = true;
        // A member lists its unsettled messages last. The earlier entries are settlements that it repeats.
        for held in claimed.iter().rev().take(MEMBER_OUTSTANDING_MAX) {
            let key = self.held_by(member, held.vbucket, held.offset);
            if key.is_none_or(|key| self.messages[key].recall == Recall::Asked) {
                self.recalls.unsent.push((id, held.vbucket, held.offset));
            }
        }
    }

    /// Takes a recalled message back, which the member has not begun. Returns false if the group has not asked for it.
    pub fn handle_returned(&mut self, from: Session, vbucket: VBucketId, offset: Offset) -> bool {
        let Some(key) = self.asked(from, vbucket, offset) else { return false };
        self.messages[key].attempts -= 1;
        self.fail(key, Blame::None, None);
        if self.find_unsettled(vbucket, offset).is_some_and(|key| matches!(self.messages[key].state, State::Queued)) {
            self.messages[key].recall = Recall::Returned;
        }
        true
    }

    /// Leaves a recalled message with its member, which has begun it.
    pub fn handle_kept(&mut self, from: Session, vbucket: VBucketId, offset: Offset) {
        if let Some(key) = self.asked(from, vbucket, offset) {
            self.end_recall(key, Recall::Kept);
            if let Some(partition) = self.messages[key].partition {
                self.partitions.place(partition, &mut self.members, false);
            }
        }
        self.note_busy(from, vbucket, offset);
    }

    /// Notes that a member works on a message. If the member does not hold that message, all its own messages may wait behind it.
    pub(crate) fn note_busy(&mut self, from: Session, vbucket: VBucketId, offset: Offset) {
        if let Some(member) = self.members.find(from.member).filter(|_| from.epoch == self.epoch)
            && self.held_by(member, vbucket, offset).is_none()
        {
            self.members.all[member].hangs_on.get_or_insert((vbucket, offset));
        }
    }

    /// Recalls a message, if its member answers recalls.
    pub(crate) fn recall_from_holder(&mut self, key: Key<Message>) {
        if let Some(member) = self.messages[key].holder().filter(|member| self.members.all[*member].takes_recalls) {
            self.ensure_partition(key);
            self.recall(member, key);
        }
    }

    /// Whether the group keeps the messages of each key_partition in order.
    pub(crate) fn is_ordered(&self) -> bool {
        self.options.mode != Mode::RoundRobin
    }

    /// Tells a member that it does not hold this message any more.
    pub(crate) fn announce_taken(&mut self, member: Key<Member>, vbucket: VBucketId, offset: Offset) {
        let Member { id, takes_recalls, .. } = self.members.all[member];
        self.recalls.unsent.extend(takes_recalls.then_some((id, vbucket, offset)));
    }

    /// Notes that a message which its member still holds has failed.
    pub(crate) fn note_failed(&mut self, member: Key<Member>, key: Key<Message>) {
        let Member { id, takes_recalls, .. } = self.members.all[member];
        if takes_recalls && self.is_ordered() {
            self.recalls.failed.entry(id).or_default().insert((self.messages[key].token, self.messages[key].offset));
        }
    }

    /// Recalls the messages that follow failed ones. Call this before the assignments. One pass serves all failures of a member.
    pub(crate) fn recall_successors(&mut self) {
        for (id, failed) in std::mem::take(&mut self.recalls.failed) {
            if let Some(member) = self.members.find(id).filter(|key| self.members.all[*key].takes_recalls) {
                self.recall_after(member, &failed);
            }
        }
    }

    fn recall_after(&mut self, member: Key<Member>, failed: &BTreeSet<(Token, Offset)>) {
        let is_later = |it: &Message| failed.range((it.token, Offset::ZERO)..(it.token, it.offset)).next().is_some();
        let held = self.members.all[member].held.iter(&self.messages);
        for key in held.filter(|key| is_later(&self.messages[*key])).collect::<Vec<_>>() {
            self.ensure_partition(key);
            self.recall(member, key);
        }
    }

    /// Recalls messages for the idle members, and passes all recalls to `out`. Call this after the assignments.
    pub(crate) fn flush_recalls(&mut self, now: Timestamp, out: &mut Outbox) {
        self.recalls.due_at = None;
        // Queued messages feed an idle member, unless the busy members hold all that the group may hand out.
        let lacks_work = self.schedule.first_queued().is_none() || !self.may_assign();
        if !self.is_ordered() && self.take_over.is_none() && lacks_work && !Bug::KeepWaiting.is_planted() {
            self.share_waiting(now);
        }
        let is_connected = |id| self.members.find(id).is_some_and(|key| self.members.all[key].takes_recalls);
        out.recalls.extend(self.recalls.unsent.drain(..).filter(|(id, ..)| is_connected(*id)));
    }

    /// Sets the state of a message's recall. If the group has waited for an answer, it does so no longer.
    pub(crate) fn end_recall(&mut self, key: Key<Message>, to: Recall) {
        let message = &mut self.messages[key];
        if std::mem::replace(&mut message.recall, to) == Recall::Asked
            && let Some(holder) = message.holder()
        {
            self.members.all[holder].recalled -= 1;
            message.partition.into_iter().for_each(|partition| self.partitions.resume(partition));
        }
    }

    fn share_waiting(&mut self, now: Timestamp) {
        let busy = self.members.all.iter().filter_map(|(key, member)| Some((key, self.waiting_since(member)?)));
        let Some((member, since)) = busy.min_by_key(|(_, since)| *since) else { return };
        let Some((idle, credit)) = self.members.idle_peers() else { return };
        if now.since(since) < WAIT_MAX {
            self.recalls.due_at = Some(since.plus(WAIT_MAX));
            return;
        }
        let held = &self.members.all[member].held;
        let load = self.members.all[member].load();
        let count = (load - load.div_ceil(idle + 1)).min(credit);
        let newest = std::iter::successors(held.last(), |key| held.previous(&self.messages, *key));
        // A member reads the recalls of a response before its messages. So it must have a message before it can return it.
        let is_unsent =
            |key: &Key<Message>| matches!(self.messages[*key].state, State::Outstanding { since, .. } if since == now);
        let sent = newest.take(load - 1).skip_while(is_unsent);
        let mut keys: Vec<_> = sent.take(count).take_while(|key| may_wait(&self.messages[*key])).collect();
        keys.reverse();
        keys.into_iter().for_each(|key| self.recall(member, key));
        // This member may never answer, and another one may have waiting messages too.
        self.recalls.due_at = Some(now.plus(WAIT_MAX));
    }

    /// Since when the second message of a member waits. `None` when the member has no message to return.
    pub(crate) fn waiting_since(&self, member: &Member) -> Option<Timestamp> {
        let may_return = member.takes_recalls && member.recalled == 0 && may_wait(&self.messages[member.held.last()?]);
        let first = member.held.first().filter(|_| may_return)?;
        let second = if member.hangs_on.is_some() { first } else { member.held.next(&self.messages, first)? };
        if let State::Outstanding { since, .. } = self.messages[second].state { Some(since) } else { None }
    }

    fn recall(&mut self, member: Key<Member>, key: Key<Message>) {
        let message = &mut self.messages[key];
        if message.recall != Recall::None {
            return;
        }
        message.recall = Recall::Asked;
        self.members.all[member].recalled += 1;
        self.recalls.unsent.push((self.members.all[member].id, message.vbucket, message.offset));
        message.partition.into_iter().for_each(|partition| self.partitions.suspend(partition, &mut self.members));
    }

    /// The message of an answer, if the group waits for that answer.
    fn asked(&self, from: Session, vbucket: VBucketId, offset: Offset) -> Option<Key<Message>> {
        let member = self.members.find(from.member).filter(|_| from.epoch == self.epoch)?;
        self.held_by(member, vbucket, offset).filter(|key| self.messages[*key].recall == Recall::Asked)
    }

    fn held_by(&self, member: Key<Member>, vbucket: VBucketId, offset: Offset) -> Option<Key<Message>> {
        self.find_unsettled(vbucket, offset).filter(|key| self.messages[*key].holder() == Some(member))
    }

    pub(crate) fn find_unsettled(&self, vbucket: VBucketId, offset: Offset) -> Option<Key<Message>> {
        if let Known::Unsettled(key) = self.vbuckets.find(vbucket, offset) { Some(key) } else { None }
    }
}

/// Whether the holder may not have begun a message.
pub(crate) fn may_wait(message: &Message) -> bool {
    message.recall == Recall::None && !message.is_begun
}
