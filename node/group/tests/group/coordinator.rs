//! A coordinator for tests: it owns the time, and commits all records at once.

use std::time::Duration;

use broky_group::*;
use broky_proto::id::{Epoch, Lineage, Offset, Token, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::time::Timestamp;
use bytes::Bytes;

use crate::store::{Store, batch, clock};

pub(crate) const VB: VBucketId = VBucketId(3);
pub(crate) const A: MemberId = MemberId(1);
pub(crate) const B: MemberId = MemberId(2);

pub(crate) struct Coordinator {
    pub(crate) group: Group,
    pub(crate) now: Timestamp,
    /// The next offset in the vbucket [`VB`].
    next: u64,
    pub(crate) store: Store,
}

pub(crate) fn options(values: &[(&str, &str)]) -> Options {
    Options::parse(values.iter().copied()).unwrap()
}

/// The offsets of the messages that a flush has assigned.
pub(crate) fn offsets(out: &Outbox) -> Vec<u64> {
    out.assignments.iter().map(|assigned| assigned.offset.0).collect()
}

/// The body of the message at `offset`, which counts with `cost` bytes towards the backlog's limit.
pub(crate) fn body(offset: u64, cost: usize) -> Bytes {
    vec![offset.to_le_bytes()[0]; cost - BACKLOG_OVERHEAD_BYTES].into()
}

impl Coordinator {
    pub(crate) fn new(values: &[(&str, &str)]) -> Self {
        let now = Timestamp(1);
        let mut group = Group::new(clock(now), Epoch(1), options(values));
        group.handle_cursor(VB, Lineage(1), Offset::ZERO);
        Self { group, now, next: 0, store: Store::default() }
    }

    /// A group with the members A and B, which allow any number of messages.
    pub(crate) fn with_two(values: &[(&str, &str)]) -> Self {
        let mut coordinator = Self::new(values);
        coordinator.join(A, 1, u64::MAX).unwrap();
        coordinator.join(B, 1, u64::MAX).unwrap();
        coordinator
    }

    pub(crate) fn join(&mut self, id: MemberId, weight: u32, credit: u64) -> Result<(), JoinError> {
        self.join_with(id, weight, credit, Vec::new())
    }

    pub(crate) fn join_with(
        &mut self,
        id: MemberId,
        weight: u32,
        credit: u64,
        held: Vec<Held>,
    ) -> Result<(), JoinError> {
        let options = self.group.options().clone().into();
        let name = format!("member-{}", id.0);
        self.group.join(self.now, Join { id, name, weight, credit, options, held, confirms_gaps: true })
    }

    pub(crate) fn poll(&mut self, member: MemberId, sequence: u64, max: u32) {
        self.group.hear_taker(self.now, member, &format!("member-{}", member.0));
        self.group.poll(Poll { id: PollId(sequence), member, sequence, max });
    }

    /// Reads the next message, and returns the resulting effects.
    pub(crate) fn push(&mut self, partition: u32) -> Outbox {
        self.read(partition, Bytes::from_static(b"body"), clock(self.now).unix_ns);
        self.flush()
    }

    /// Reads new messages that each count with `cost` bytes, and returns the resulting effects.
    pub(crate) fn push_many(&mut self, messages: usize, cost: usize) -> Outbox {
        (0..messages).for_each(|_| self.read(0, body(self.next, cost), clock(self.now).unix_ns));
        self.flush()
    }

    /// Waits until the group has saved its messages, and has stored everything.
    pub(crate) fn save(&mut self) {
        self.flush();
        (0..2).for_each(|_| drop(self.wait(SAVE_PERIOD)));
        while !self.group.is_stored() {
            self.wait(STORE_INTERVAL);
        }
    }

    /// Member A joins, and acknowledges all messages that the group delivers now. Returns their offsets.
    pub(crate) fn drain(&mut self) -> Vec<u64> {
        self.join(A, 1, u64::MAX).unwrap();
        let mut received = Vec::new();
        while let next = offsets(&self.flush())
            && !next.is_empty()
        {
            next.iter().for_each(|offset| self.ack(A, *offset));
            received.extend(next);
        }
        received
    }

    /// Reads the next message, without a flush.
    pub(crate) fn read(&mut self, partition: u32, body: Bytes, stored_at: i64) {
        let (offset, token) = (Offset(self.next), Token(partition));
        self.next += 1;
        self.group.handle_message(Incoming { has_terms: false, vbucket: VB, offset, token, stored_at, body });
    }

    /// Reads a message, and returns the member that receives it.
    pub(crate) fn receiver(&mut self, partition: u32) -> MemberId {
        self.push(partition).assignments[0].member
    }

    /// Carries out the effects, and commits all records at once.
    pub(crate) fn flush(&mut self) -> Outbox {
        let mut out = Outbox::default();
        self.group.flush(self.now, &mut out);
        while self.group.is_preparing() {
            self.group.flush(self.now, &mut out);
        }
        if out.has_records() {
            batch(&out).into_iter().for_each(|record| self.store.commit(record));
            self.group.handle_stored();
        }
        out
    }

    pub(crate) fn wait(&mut self, time: Duration) -> Outbox {
        self.now = self.now.plus(time);
        self.group.set_clock(clock(self.now));
        self.group.handle_timeout(self.now);
        self.group.shrink();
        self.flush()
    }

    pub(crate) fn session(&self, member: MemberId) -> Session {
        Session { member, epoch: self.group.epoch() }
    }

    pub(crate) fn ack(&mut self, member: MemberId, offset: u64) {
        self.group.ack(self.now, self.session(member), VB, Offset(offset));
    }

    pub(crate) fn nack(&mut self, member: MemberId, offset: u64, nack: Nack) {
        self.group.nack(self.now, self.session(member), (VB, Offset(offset)), nack, "");
    }

    /// Another node takes the group over from the committed records.
    pub(crate) fn fail_over(&mut self) {
        let epoch = Epoch(self.group.epoch().0 + 1);
        self.group = self.store.take_over(self.now, epoch).unwrap();
        self.subscribe();
    }

    /// The offset of the next message that the coordinator reads.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Continues to read at the position of the group.
    pub(crate) fn subscribe(&mut self) {
        self.next = self.group.positions().find(|(vbucket, ..)| *vbucket == VB).map_or(0, |(.., next)| next.0);
    }
}
