//! Pushes that this worker forwards to the leaders in other processes, and pushes that other nodes forward to this
//! worker.

use std::collections::BTreeMap;
use std::sync::Arc;

use atomic_refcell::AtomicRefCell;
use broky_proto::forward::{ForwardError, decode, decode_outcome, encode};
use broky_proto::frame;
use broky_proto::id::Member;
use broky_proto::wire::Push;
use broky_shard::{Collector, Handling, PartId, PartOutcome, Waits};
use bytes::Bytes;
use slab::Slab;

use super::{FrameQueue, Method};
use crate::threads::{Task, spawn};
use crate::worker::Worker;

/// The link on which this worker forwards pushes to another process.
struct Link {
    queue: FrameQueue,
    task: Task,
}

/// A push that another node has forwarded to this worker, and that has no outcome yet.
struct Waiting {
    /// The sender's number for this push. The answer repeats it.
    part: u64,
    collector: Collector,
    /// The queue of answers to the node that forwarded the push.
    answers: FrameQueue,
}

/// A stream on which another process forwards pushes to this worker. The sending worker has the same shard number as
/// this worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardLink {
    pub(crate) from: Member,
    /// The number of the stream. A later stream of the same sender has a higher number.
    pub(crate) serial: u64,
}

/// A worker's links for forwarding pushes to other processes. Also holds each push that another node has forwarded to
/// this worker, until the push has an outcome.
#[derive(Default)]
pub(crate) struct Forwards {
    links: AtomicRefCell<BTreeMap<Member, Link>>,
    /// For each process that forwards pushes to this worker: the highest `ForwardLink::serial` so far, which identifies
    /// its newest stream.
    newest: AtomicRefCell<BTreeMap<Member, u64>>,
    waiting: AtomicRefCell<Slab<Waiting>>,
}

impl Forwards {
    /// Records the stream's number, and returns whether it is the newest stream of its sender. The caller must ignore
    /// pushes on an older stream, because they could overtake earlier pushes that the sender resends on the new one.
    pub(crate) fn is_newest(&self, link: ForwardLink) -> bool {
        let mut newest = self.newest.borrow_mut();
        let newest = newest.entry(link.from).or_default();
        *newest = link.serial.max(*newest);
        *newest == link.serial
    }

    /// Records the outcome of some messages of a forwarded push. When all messages of the push have an outcome, sends
    /// the outcomes to the node that forwarded the push.
    pub(crate) fn handle_outcome(&self, key: usize, outcome: PartOutcome) {
        let mut waiting = self.waiting.borrow_mut();
        let Some(known) = waiting.get_mut(key) else { return };
        if known.collector.take(outcome) {
            let Waiting { part, collector, answers } = waiting.remove(key);
            answers.push(frame::encode(&collector.into_part().into_forwarded(part)).into());
        }
    }
}

impl Worker {
    /// Forwards messages to `member`, the process that leads their vbuckets.
    pub(crate) fn forward(self: &Arc<Self>, member: Member, id: PartId, request: &Bytes, push: &Push) {
        let mut links = self.forwards.links.borrow_mut();
        let link = links.entry(member).or_insert_with(|| {
            let queue = FrameQueue::default();
            let task = spawn(self.clone().keep_forwarding(member, queue.clone()));
            Link { queue, task }
        });
        link.queue.push(encode(id.0, request, push).into());
    }

    /// Forwards pushes to one process until the link breaks.
    async fn keep_forwarding(self: Arc<Self>, member: Member, queue: FrameQueue) {
        match self.peers.open(member, Method::Forward, &queue).await {
            Some(Ok(mut stream)) => {
                while let Some(Ok(message)) = stream.next().await {
                    let Ok(outcome) = decode_outcome(message) else { break };
                    let (id, outcome) = PartOutcome::of_forwarded(outcome);
                    self.route(|router, out| router.handle_outcome(self.peers.now(), id, outcome, out));
                    let router = self.pushes.router();
                    // A report of arriving bytes has no part. Outcomes can come in a burst that ends the wait anyway.
                    let is_stuck = id == PartId(0) && router.is_stuck_at(self.peers.now(), member);
                    if is_stuck || stream.is_needless_detour() && router.unanswered_at(member).is_empty() {
                        break;
                    }
                }
            }
            Some(Err(error)) => self.peers.report_unreachable(member, error.is_gone()),
            None => {}
        }
        self.forwards.links.borrow_mut().remove(&member);
        queue.abandon();
        self.route(|router, out| {
            // `unsent` lists the pushes that certainly did not reach the peer, so the router can resend them without
            // causing duplicates. If no frame ever left the queue, these are all unanswered pushes. Otherwise the peer
            // may have stored any of them, and the list is empty.
            let unsent = if queue.has_given() { Vec::new() } else { router.unanswered_at(member) };
            router.handle_link_down(self.peers.now(), member, &unsent, out);
        });
    }

    /// Closes the links to processes that are dead or no longer in the map. The router resends the unanswered messages
    /// of these links to the current leaders. Messages without a producer id get the outcome `unknown` instead, because
    /// the leaders could not detect duplicates.
    pub(crate) fn prune_forwards(self: &Arc<Self>) {
        let map = self.peers.map();
        let is_replaced = |member: &Member| map.node(member.node).is_some_and(|it| it.incarnation > member.incarnation);
        self.forwards.newest.borrow_mut().retain(|member, _| !is_replaced(member));
        let is_gone = |member: &Member, _: &mut Link| !map.is_alive(*member);
        let gone: Vec<_> = self.forwards.links.borrow_mut().extract_if(.., is_gone).collect();
        for (member, link) in gone {
            link.task.abort();
            link.queue.abandon();
            self.route(|router, out| router.handle_link_down(self.peers.now(), member, &[], out));
        }
    }

    /// Stores the messages that another node has forwarded. The outcome goes to `answers`.
    pub(crate) fn take_forwarded(self: &Arc<Self>, message: Bytes, answers: &FrameQueue) -> Result<(), ForwardError> {
        let (part, request, push) = decode(message)?;
        let collector = Collector::new(&push);
        let waiting = Waiting { part, collector, answers: answers.clone() };
        let key = self.forwards.waiting.borrow_mut().insert(waiting);
        self.hand_out(request, push, (Waits::Forwarded(key), Handling::Store));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn older_stream_of_a_sender_is_ignored_in_any_order_of_arrival() {
        let forwards = Forwards::default();
        let member = |node| Member { node: NodeId(node), incarnation: Incarnation(1) };
        let link = |node, serial| ForwardLink { from: member(node), serial };
        assert!(forwards.is_newest(link(0, 4)) && forwards.is_newest(link(1, 3)));
        assert!(forwards.is_newest(link(0, 7)));
        assert!(!forwards.is_newest(link(0, 4)) && forwards.is_newest(link(1, 3)) && forwards.is_newest(link(0, 7)));
        assert!(!forwards.is_newest(link(0, 6)), "it was under way for longer than the next");
    }
}
