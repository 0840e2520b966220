//! Carries the call of a group member between the worker that has the connection and the worker that coordinates the
//! group. Both directions pass through the workers' inboxes.

use broky_group::Weighed;
use bytes::Bytes;

use crate::sim::inbox::{Sender, ToWorker};
use crate::sim::streams::{Item, Side, StreamId};
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// A part of a member's call. A frame of `None` ends the call.
pub(in crate::sim) enum Call {
    Request { stream: StreamId, frame: Option<Bytes> },
    Response { stream: StreamId, frame: Option<Bytes> },
}

impl World {
    /// Passes a member's request, or the end of its call, to the worker that owns the records of its group.
    pub(in crate::sim) fn pass_to_coordinator(
        &mut self,
        at: WorkerId,
        member: usize,
        stream: StreamId,
        frame: Option<Bytes>,
    ) {
        let vbucket = self.groups.all[self.groups.members[member].group].vbucket;
        let owner = WorkerId { shard: vbucket.0 % self.shards(), ..at };
        self.post(Sender::Worker(at.shard), owner, ToWorker::Call(Call::Request { stream, frame }));
    }

    /// Passes a coordinator's response, or the end of the call, to the worker that has the member's connection.
    pub(super) fn pass_to_member(&mut self, at: WorkerId, stream: StreamId, frame: Option<Bytes>) {
        if let Some(to) = self.streams.get(stream).and_then(|stream| stream.end(Side::Listener).worker) {
            self.post(Sender::Worker(at.shard), to, ToWorker::Call(Call::Response { stream, frame }));
        }
    }

    pub(in crate::sim) fn take_call(&mut self, at: WorkerId, call: Call) {
        match call {
            Call::Request { stream, frame } => self.take_request(at, stream, frame),
            Call::Response { stream, frame: Some(frame) } => self.send(stream, Side::Dialler, Item::Frame(frame)),
            Call::Response { stream, frame: None } => self.close(stream, Side::Listener, false),
        }
    }

    fn take_request(&mut self, at: WorkerId, stream: StreamId, frame: Option<Bytes>) {
        let call = self.worker(at).groups.calls.iter().find_map(|(call, known)| (*known == stream).then_some(*call));
        match (call, frame) {
            (Some(call), Some(frame)) => {
                self.tell(at, |coordinator, host, out| coordinator.handle_request(host, call, frame, out))
            }
            (Some(call), None) => self.tell(at, |coordinator, host, out| coordinator.handle_call_end(host, call, out)),
            (None, Some(first)) => {
                match self.tell(at, |coordinator, host, out| coordinator.open_call(host, Weighed::new(first)?, out)) {
                    Ok(call) => drop(self.worker_mut(at).groups.calls.insert(call, stream)),
                    Err(_) => self.pass_to_member(at, stream, None),
                }
            }
            (None, None) => {}
        }
    }
}
