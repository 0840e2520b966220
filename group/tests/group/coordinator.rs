//! A coordinator for tests: it owns the time, and commits all records at once.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::*;
use broky_proto::id::{Epoch, Lineage, Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use bytes::Bytes;

pub(crate) const VB: VBucketId = VBucketId(3);
pub(crate) const A: MemberId = MemberId(1);
pub(crate) const B: MemberId = MemberId(2);

pub(crate) struct Coordinator {
    pub(crate) group: Group,
    pub(crate) now: Timestamp,
    /// The next offset in the vbucket [`VB`].
    next: u64,
    /// The committed records.
    pub(crate) roster: Roster,
    pub(crate) progress: BTreeMap<VBucketId, Progress>,
}

pub(crate) fn options(values: &[(&str, &str)]) -> Options {
    Options::parse(values.iter().copied()).unwrap()
}

impl Coordinator {
    pub(crate) fn new(values: &[(&str, &str)]) -> Self {
        let mut group = Group::new(Epoch(1), options(values));
        group.handle_cursor(VB, Lineage(1), Offset::ZERO);
        let (now, next, roster, progress) = (Timestamp(1), 0, Roster::default(), BTreeMap::new());
        Self { group, now, next, roster, progress }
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
        let options = self.group.options().clone();
        let name = format!("member-{}", id.0);
        self.group.join(self.now, Join { id, name, weight, credit, options, held, confirms_gaps: true })
    }

    /// Reads the next message, and returns the resulting effects.
    pub(crate) fn push(&mut self, partition: u32) -> Outbox {
        let (offset, token) = (Offset(self.next), Token(partition));
        self.next += 1;
        self.group.handle_message(Incoming { vbucket: VB, offset, token, body: Bytes::from_static(b"body") });
        self.flush()
    }

    /// Reads a message, and returns the member that receives it.
    pub(crate) fn receiver(&mut self, partition: u32) -> MemberId {
        self.push(partition).assignments[0].member
    }

    /// Carries out the effects, and commits all records and dead letters at once.
    pub(crate) fn flush(&mut self) -> Outbox {
        let mut out = Outbox::default();
        self.group.flush(self.now, &mut out);
        self.progress.extend(out.progress.iter().cloned());
        self.roster = out.roster.clone().unwrap_or_else(|| self.roster.clone());
        if !out.progress.is_empty() || out.roster.is_some() {
            self.group.handle_stored();
        }
        if out.must_reopen {
            self.subscribe();
        }
        out
    }

    pub(crate) fn wait(&mut self, time: Duration) -> Outbox {
        self.now = self.now.plus(time);
        self.group.handle_timeout(self.now);
        self.flush()
    }

    pub(crate) fn session(&self, member: MemberId) -> Session {
        Session { member, epoch: self.group.epoch() }
    }

    pub(crate) fn ack(&mut self, member: MemberId, offset: u64) {
        self.group.ack(self.session(member), VB, Offset(offset));
    }

    pub(crate) fn nack(&mut self, member: MemberId, offset: u64, nack: Nack) -> Result<(), NackError> {
        self.group.nack(self.now, self.session(member), VB, Offset(offset), nack)
    }

    /// Another node takes the group over from the committed records.
    pub(crate) fn fail_over(&mut self) {
        let epoch = Epoch(self.group.epoch().0 + 1);
        self.group = Group::take_over(self.now, epoch, self.roster.clone(), self.progress.clone());
        self.subscribe();
    }

    /// The offset of the next message that the coordinator reads.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    fn subscribe(&mut self) {
        self.next = self.group.positions().find(|(vbucket, ..)| *vbucket == VB).map_or(0, |(.., next)| next.0);
    }
}
