//! Replies that wait for a commit. A reply completes when every block with messages of its request is committed.

use broky_proto::v1::ErrorCode;
use slab::Slab;

use crate::ids::Ticket;
use crate::outcome::{Exception, ExceptionKind, PartOutcome, Reply};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReplyKey(usize);

#[derive(Debug)]
struct Waiting {
    reply: Reply,
    /// Number of uncommitted blocks that the reply waits for, plus one while the shard stores the request.
    waits: u32,
}

/// All waiting replies of a shard.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    table: Slab<Waiting>,
    /// Complete replies that no caller has taken yet.
    done: Vec<Reply>,
}

impl Replies {
    /// Creates a reply. It does not complete before [`Replies::settle`].
    pub(crate) fn begin(&mut self, ticket: Ticket) -> ReplyKey {
        ReplyKey(self.table.insert(Waiting { reply: Reply { ticket, outcome: PartOutcome::default() }, waits: 1 }))
    }

    /// Makes a reply wait for one more block.
    pub(crate) fn wait(&mut self, key: ReplyKey) {
        self.at_mut(key).waits += 1;
    }

    /// Adds the duplicates, rejections and positions in `outcome` to a reply. Call this once, after the shard has
    /// handled all messages of the request. From then on, the reply waits only for the commit of its blocks.
    pub(crate) fn settle(&mut self, key: ReplyKey, outcome: PartOutcome, replies: &mut Vec<Reply>) {
        let waiting = self.at_mut(key);
        waiting.reply.outcome.exceptions.extend(outcome.exceptions);
        waiting.reply.outcome.positions = outcome.positions;
        waiting.reply.outcome.messages = outcome.messages;
        self.done(key, replies);
    }

    /// Ends a reply's wait for one block. When the reply waits for no further block, moves it to `replies`.
    pub(crate) fn done(&mut self, key: ReplyKey, replies: &mut Vec<Reply>) {
        let waiting = self.at_mut(key);
        waiting.waits -= 1;
        if waiting.waits == 0 {
            let mut reply = self.table.remove(key.0).reply;
            reply.outcome.exceptions.sort_unstable_by_key(|exception| exception.index);
            replies.push(reply);
        }
    }

    /// Like [`Replies::done`], but keeps a complete reply until [`Replies::take_done`] collects it.
    pub(crate) fn done_later(&mut self, key: ReplyKey) {
        let mut done = std::mem::take(&mut self.done);
        self.done(key, &mut done);
        self.done = done;
    }

    /// Moves the complete replies to `replies`.
    pub(crate) fn take_done(&mut self, replies: &mut Vec<Reply>) {
        if !self.done.is_empty() {
            replies.append(&mut self.done);
        }
    }

    /// Reports messages as `unknown`, because their leader changed before the commit. The messages have the indexes
    /// `first..first + count` in the request.
    pub(crate) fn lose(&mut self, key: ReplyKey, first: u32, count: u32) {
        let waiting = self.at_mut(key);
        let reason = "the vbucket's leader changed before the message was committed";
        let kind = ExceptionKind::Unknown { code: ErrorCode::NotLeader, reason: reason.into() };
        let lost = first..first.saturating_add(count);
        // Replace any earlier outcome of these messages, such as `duplicate`. A producer treats `duplicate` as
        // committed. But the original message may still be uncommitted, and the new leader may lack it.
        waiting.reply.outcome.exceptions.retain(|exception| !lost.contains(&exception.index));
        let unknown = lost.map(|index| Exception { index, kind: kind.clone() });
        waiting.reply.outcome.exceptions.extend(unknown);
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Panics when the reply is complete. Each holder of a key counts in `waits`, so such a key is a bug.
    fn at_mut(&mut self, key: ReplyKey) -> &mut Waiting {
        self.table.get_mut(key.0).unwrap_or_else(|| unreachable!("{key:?} is already complete"))
    }
}
