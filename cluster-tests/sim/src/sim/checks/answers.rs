//! Learns the places of the producers' messages from the answers of their leaders, also from answers that never arrive.
//!
//! A full node can evict a block in the step that commits it, so that no log shows it. When the answer is lost too, a late retry
//! is confirmed without a position. Only the first answer then proves that the message was committed.

use std::collections::BTreeMap;

use broky_host::worker::RequestId;
use broky_proto::id::VBucketId;
use broky_proto::v1::Position;
use broky_proto::wire::{Fields, Push};
use broky_shard::{ExceptionKind, Reply, ShardId, Ticket, Waits};
use rustc_hash::FxHashMap;

use super::{MessageId, Place};
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// The messages that shards got to store, by their index in the request. The key has the node and its life.
#[derive(Default)]
pub(super) struct Answers(FxHashMap<(usize, u64, Ticket), BTreeMap<u32, MessageId>>);

impl World {
    /// Notes the messages of a producer that a shard gets to store.
    pub(in crate::sim) fn await_answer(&mut self, at: WorkerId, request: &[u8], push: &Push, ticket: Ticket) {
        let key = (at.node, self.nodes[at.node].life, ticket);
        if !self.is_of_producer(push) {
            // An earlier forwarded request may have had this ticket.
            self.checks.answers.0.remove(&key);
            return;
        }
        let asked = self.checks.answers.0.entry(key).or_default();
        for entry in &push.entries {
            let message = entry.message.of(request);
            let payload = Fields::scan(message).unwrap().payload.of(message);
            asked.insert(entry.index, MessageId::of(payload).unwrap());
        }
    }

    /// Forgets a complete request, because a later one may get its id.
    pub(in crate::sim) fn forget_request(&mut self, at: WorkerId, id: RequestId) {
        let ticket = Ticket { home: ShardId(at.shard), waits: Waits::Request(id.0) };
        self.checks.answers.0.remove(&(at.node, self.nodes[at.node].life, ticket));
    }

    /// Checks the messages that a shard reports as committed, as if the answer had reached their producer.
    pub(in crate::sim) fn see_answer(&mut self, at: WorkerId, Reply { ticket, outcome }: &Reply) {
        let Some(asked) = self.checks.answers.0.get(&(at.node, self.nodes[at.node].life, *ticket)) else { return };
        let has_failed =
            |index| outcome.exceptions.iter().any(|it| it.index == index && it.kind != ExceptionKind::Duplicate);
        let mut committed = Vec::new();
        for &Position { first, count, vbucket, lineage, epoch, offset } in &outcome.positions {
            let vbucket = VBucketId(u16::try_from(vbucket).unwrap());
            for (index, offset) in (first..first + count).zip(offset..).filter(|(index, _)| !has_failed(*index)) {
                // A request can also have messages that another shard has answered under the ticket of a part.
                committed.extend(asked.get(&index).map(|id| (*id, Place { vbucket, lineage, epoch, offset })));
            }
        }
        committed.into_iter().for_each(|(id, place)| self.check_kept(id, place));
    }
}
