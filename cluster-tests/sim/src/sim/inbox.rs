//! The inboxes of workers: messages between the threads of one node.
//!
//! Each sender's messages arrive in order, and nothing else is promised. The seed decides how long each message waits.
//! So a message can arrive after later messages of other workers, after a newer map, and after frames of other nodes.
//!
//! The simulator does not look into the [`Post`]s of shards. It stays valid when the shards change what they exchange.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::time::Timestamp;
use broky_ring::map::ClusterMap;
use broky_shard::Post;

use super::groups::Call;
use super::streams::Side;
use super::worker::WorkerId;
use super::world::{Event, World};

/// The wait of a message while the workers of its node share one thread.
const SHARED_THREAD_WAIT: Duration = Duration::from_micros(1);

/// The thread that sent a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Sender {
    Control,
    /// The worker with this shard number.
    Worker(u16),
}

/// A message to a worker.
pub(super) enum ToWorker {
    Post(Post),
    Map(Arc<ClusterMap>),
    /// A part of a group member's call, between the worker with the connection and the group's coordinator.
    Call(Call),
}

/// The messages that a worker has not taken yet, by sender.
#[derive(Default)]
pub(super) struct Inbox(BTreeMap<Sender, VecDeque<ToWorker>>);

impl World {
    /// Puts a message into a worker's inbox.
    pub(super) fn post(&mut self, from: Sender, to: WorkerId, message: ToWorker) {
        self.worker_mut(to).inbox.0.entry(from).or_default().push_back(message);
        let wait = self.rngs.workers.around(Duration::from_micros(self.options.inbox_delay_us));
        let phase = self.now().since(Timestamp::default()).as_millis().checked_div(self.options.move_every_ms.into());
        let shares_thread =
            from != Sender::Control && phase.is_some_and(|phase| (phase + to.node as u128).is_multiple_of(2));
        let wait = if shares_thread { SHARED_THREAD_WAIT } else { wait };
        self.schedule.after(wait, Event::Inbox(to, self.nodes[to.node].life, from));
    }

    /// Handles a sender's oldest message in a worker's inbox. Returns false if there is none.
    pub(super) fn take_from_inbox(&mut self, at: WorkerId, from: Sender) -> bool {
        match self.worker_mut(at).inbox.0.get_mut(&from).and_then(VecDeque::pop_front) {
            None => return false,
            Some(ToWorker::Post(post)) => {
                self.checks.coverage.posts += 1;
                let time = self.cluster_clock(at);
                self.act(at, |shard, out, _| shard.handle_post(&|| time, post, out));
            }
            Some(ToWorker::Map(map)) => self.take_map(at, map),
            Some(ToWorker::Call(call)) => self.take_call(at, call),
        }
        true
    }

    /// Passes a newer cluster map to a worker's core and owners.
    fn take_map(&mut self, at: WorkerId, map: Arc<ClusterMap>) {
        self.say(|| format!("{at} takes map {}", map.version()));
        self.forget_dropped_copies(at, &map);
        self.worker_mut(at).map = map.clone();
        self.drive(at, |core, node, out| core.handle_map(node, &map, out));
        self.follow_map_with_groups(at);
        self.follow_map_with_broker(at);
        let forwards = self.worker(at).forwarding.outgoing.clone();
        for (member, stream) in forwards.into_iter().filter(|(member, _)| !map.is_alive(*member)) {
            self.worker_mut(at).forwarding.outgoing.remove(&member);
            let was_welcome = self.streams.get(stream).is_none_or(|stream| stream.is_welcome);
            self.close(stream, Side::Dialler, false);
            self.drive(at, |core, node, out| core.handle_forward_end(node, member, was_welcome, out));
        }
        self.link_up(at);
    }

    fn has_worker(&self, at: WorkerId) -> bool {
        self.nodes[at.node].process.as_ref().is_some_and(|process| usize::from(at.shard) < process.workers.len())
    }

    /// Stops a worker, while the other threads of its process run on.
    pub(super) fn stall(&mut self, at: WorkerId) {
        if self.has_worker(at) {
            self.say(|| format!("{at} stalls"));
            self.checks.coverage.stalls += 1;
            self.worker_mut(at).is_stalled = true;
        }
    }

    pub(super) fn end_stall(&mut self, at: WorkerId) {
        if self.has_worker(at) && std::mem::take(&mut self.worker_mut(at).is_stalled) {
            self.say(|| format!("{at} runs again"));
            self.handle_deferred(at.node);
        }
    }
}
