//! Carries out the pushes of a coordinator: the records of its groups, and dead letters. Its reads take the same path.

use std::time::Duration;

use broky_group::{CallId, Push, PushId};
use broky_proto::id::VBucketId;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::v1::PushRequest;
use broky_proto::wire::scan_push;
use broky_shard::{Collector, Handling, PartOutcome, ShardId, Ticket, ValueLimit, Waits};
use bytes::Bytes;
use prost::Message as _;

use crate::sim::worker::WorkerId;
use crate::sim::world::World;

impl World {
    /// Records go directly to the local shard, which rejects them if the vbucket's leader epoch has changed. Dead letters pass
    /// through the router, like the messages of clients.
    pub(super) fn push_for_group(&mut self, at: WorkerId, id: PushId, content: Push, request: Bytes) {
        let messages = PushRequest::decode(request.clone()).unwrap().messages;
        messages.iter().for_each(|message| self.checks.note_pushed_for_group(&message.key, &message.payload));
        let mut scanned = scan_push(&request, MESSAGE_BYTES_HARD_MAX).unwrap();
        let worker = self.worker_mut(at);
        let number = usize::try_from(worker.next()).unwrap();
        worker.groups.pushes.insert(number, (id, Collector::new(&scanned)));
        let Push::Records { epoch, is_limited } = content else {
            return self.hand_out(at, request, scanned, (Waits::Request(number), Handling::Route));
        };
        scanned.epochs = vec![epoch; scanned.entries.len()];
        let limit = if is_limited { ValueLimit::Enforced } else { ValueLimit::Ignored };
        let time = self.push_time(at);
        let ticket = Ticket { home: ShardId(at.shard), waits: Waits::Request(number) };
        self.act(at, |shard, out, now| {
            shard.handle_time(now);
            shard.push_with(limit, time, &request, &scanned, ticket, out);
        });
    }

    pub(super) fn ask_ends_for_group(&mut self, at: WorkerId, call: CallId, vbuckets: &[VBucketId]) {
        let (request, read) = broky_proto::read::ends(self.vbuckets, vbuckets);
        let worker = self.worker_mut(at);
        let number = usize::try_from(worker.next()).unwrap();
        worker.groups.reads_ends.insert(number, (call, Collector::new(&read)));
        self.hand_out(at, request, read, (Waits::Request(number), Handling::Route));
    }

    /// Adds an outcome to a coordinator's read. When all outcomes are known, the next turn passes them on.
    pub(in crate::sim) fn take_group_ends(&mut self, at: WorkerId, number: usize, outcome: PartOutcome) {
        let driver = &mut self.worker_mut(at).groups;
        if driver.reads_ends.get_mut(&number).unwrap().1.take(outcome) {
            let (call, collector) = driver.reads_ends.remove(&number).unwrap();
            driver.ends.push((call, collector.into_part().into_ends()));
            self.give_turn(at, Duration::ZERO);
        }
    }

    /// Adds an outcome to a coordinator's push. When all outcomes are known, the next turn passes them on.
    pub(in crate::sim) fn take_group_outcome(&mut self, at: WorkerId, number: usize, outcome: PartOutcome) {
        let driver = &mut self.worker_mut(at).groups;
        if driver.pushes.get_mut(&number).unwrap().1.take(outcome) {
            let (id, collector) = driver.pushes.remove(&number).unwrap();
            driver.pushed.push((id, collector.into_response()));
            self.give_turn(at, Duration::ZERO);
        }
    }
}
