//! Passes the requests of clients and workloads to a worker's core, and returns the answers.

use broky_group::CallId;
use broky_host::worker::{Answer, OwnerTicket};
use broky_proto::frame;
use broky_proto::v1::{Message, PushResponse};
use broky_proto::wire::{Push, scan_push};
use broky_shard::{Collector, PushSteps};
use bytes::Bytes;

use super::streams::{Item, Side, StreamId};
use super::worker::WorkerId;
use super::world::World;

/// The largest message that a client may push, in bytes.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The party that waits for the outcome of a request.
pub(super) enum Caller {
    /// The connection of a client, and the worker's number for the request.
    Client(StreamId, u64),
    /// The workload that knows this number of the worker. It may have given up meanwhile.
    Workload(usize),
    /// A coordinator that has asked where logs end.
    Ends(CallId),
    /// An owner of records, with the pushed messages.
    Owner(OwnerTicket, Vec<Message>),
}

impl World {
    /// Passes a scanned request to a worker.
    pub(super) fn push_at(&mut self, at: WorkerId, request: Bytes, push: Push, caller: Caller) {
        let is_overloaded = self.draw_overload();
        self.drive(at, |core, node, out| {
            node.is_overloaded = is_overloaded;
            core.push(node, request, push, caller, out);
        });
    }

    /// Decides whether a node lacks the room for its next request. Overload is a fault like others, and ends with them.
    pub(super) fn draw_overload(&mut self) -> bool {
        let may_fail = !self.nemesis.is_calm && !self.nemesis.has_only_blocks;
        may_fail && self.rngs.overloads.chance(self.options.overload_per_mille)
    }

    /// Handles a client's push request. Returns whether it is valid.
    pub(super) fn take_push(&mut self, at: WorkerId, stream: StreamId, request: Bytes) -> bool {
        let Ok(push) = scan_push(&request, REQUEST_BYTES_MAX) else { return false };
        let worker = self.worker_mut(at);
        let number = worker.next();
        worker.unanswered.entry(stream).or_default().push_back((number, None));
        let caller = Caller::Client(stream, number);
        if !number.is_multiple_of(8) {
            self.push_at(at, request, push, caller);
            return true;
        }
        // The simulator's requests are small, so it cuts some of them into far smaller steps than a node does.
        let work_max = PushSteps::work_of(&push).div_ceil(3);
        let is_overloaded = self.draw_overload();
        let (_, steps) = self.drive(at, |core, node, out| {
            node.is_overloaded = is_overloaded;
            core.begin_steps(node, request, push, caller, out)
        });
        if let Some(mut steps) = steps {
            while let Some(step) = steps.take(work_max) {
                self.drive(at, |core, node, out| core.push_step(node, &mut steps, step, out));
            }
        }
        true
    }

    /// Passes the outcomes of a complete request to its caller.
    pub(super) fn answer(&mut self, at: WorkerId, Answer { id, caller }: Answer<Caller>) {
        self.forget_request(at, id);
        let Ok(outcomes) = self.worker_mut(at).core.requests.take(id) else { unreachable!("{id:?} is complete") };
        match caller {
            Caller::Client(stream, number) => self.answer_client(at, stream, number, outcomes.into_response()),
            Caller::Workload(number) => self.answer_workload(at, number, outcomes),
            Caller::Ends(call) => self.take_group_ends(at, call, outcomes.into_part()),
            Caller::Owner(ticket, messages) => self.take_owner_outcome(at, ticket, &messages, outcomes.into_response()),
        }
    }

    /// Each connection gets its responses in the order of its requests.
    fn answer_client(&mut self, at: WorkerId, stream: StreamId, number: u64, response: PushResponse) {
        let Some(unanswered) = self.worker_mut(at).unanswered.get_mut(&stream) else { return };
        let (_, place) = unanswered.iter_mut().find(|(own, _)| *own == number).unwrap();
        *place = Some(response);
        let mut ready = Vec::new();
        while let Some((_, Some(response))) = unanswered.pop_front_if(|(_, response)| response.is_some()) {
            ready.push(frame::encode(&response));
        }
        ready.into_iter().for_each(|response| self.send(stream, Side::Dialler, Item::Frame(response)));
    }

    fn answer_workload(&mut self, at: WorkerId, number: usize, outcomes: Collector) {
        if let Some(writer) = self.writer_of(at, number) {
            self.take_write_response(writer, outcomes.into_response());
        } else if let Some(caller) = self.caller_of(at, number) {
            self.take_batch_response(caller, &outcomes.into_response());
        } else if self.is_team_write(at, number) {
            self.take_team_response(&outcomes.into_response());
        } else if self.is_hoard_write(at, number) {
            self.take_hoard_response(&outcomes.into_response());
        } else if let Some(read) = self.read_of(at, number) {
            self.take_read_outcome(read, outcomes.into_part());
        }
    }
}
