//! Pushes that this worker forwards to the leaders in other processes, and pushes that other nodes forward to this
//! worker.

use std::collections::BTreeMap;
use std::sync::Arc;

use atomic_refcell::AtomicRefCell;
use broky_proto::forward::ForwardError;
use broky_proto::id::Member;
use broky_shard::{Part, PartId};
use bytes::Bytes;

use super::forward_waits::Waits;
use super::{FrameQueue, Method};
use crate::threads::{Task, spawn};
use crate::worker::Worker;

/// The link on which this worker forwards pushes to another process.
struct Link {
    queue: FrameQueue,
    task: Task,
}

/// A stream on which another process forwards pushes to this worker. The sending worker has the same shard number as
/// this worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardLink {
    pub(crate) from: Member,
    /// The number of the stream. A later stream of the same sender has a higher number.
    pub(crate) serial: u64,
}

/// A worker's links for forwarding pushes to other processes.
#[derive(Default)]
pub(crate) struct Forwards {
    links: AtomicRefCell<BTreeMap<Member, Link>>,
    /// For each process that forwards pushes to this worker: the highest `ForwardLink::serial` so far, which identifies
    /// its newest stream.
    newest: AtomicRefCell<BTreeMap<Member, u64>>,
    waits: AtomicRefCell<Waits>,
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
}

impl Worker {
    /// Forwards a part of a request to `member`, the process that leads its vbuckets.
    pub(crate) fn forward(self: &Arc<Self>, member: Member, part: Part) {
        let mut links = self.forwards.links.borrow_mut();
        let link = links.entry(member).or_insert_with(|| {
            let queue = FrameQueue::default();
            let task = spawn(self.clone().keep_forwarding(member, queue.clone()));
            Link { queue, task }
        });
        link.queue.push_part(part);
        self.forwards.waits.borrow_mut().note_part(self.peers.task_time(), member);
    }

    /// The living processes that leave forwarded pushes unanswered.
    pub(crate) fn silent_leaders(&self) -> Vec<Member> {
        self.forwards.waits.borrow().silent_leaders(self.peers.now())
    }

    /// Forwards pushes to one process until the link breaks.
    async fn keep_forwarding(self: Arc<Self>, member: Member, queue: FrameQueue) {
        match self.peers.open(member, Method::Forward, &queue).await {
            Some(Ok(mut stream)) => {
                while let Some(Ok(message)) = stream.next().await {
                    let taken = self.pass_on(|core, node, out| core.handle_forward_outcome(node, message, out));
                    let Ok(id) = taken else { break };
                    // A report of arriving bytes has no part.
                    let is_outcome = id != PartId(0);
                    self.forwards.waits.borrow_mut().note_progress(self.peers.task_time(), member, is_outcome);
                    let core = self.shard.core();
                    let router = core.router();
                    // Outcomes can come in a burst that ends the wait anyway.
                    let is_stuck = !is_outcome && router.is_stuck_at(self.peers.now(), member);
                    if is_stuck || stream.is_needless_detour() && router.unanswered_at(member).is_empty() {
                        break;
                    }
                }
            }
            Some(Err(error)) => self.peers.report_unreachable(member, error.is_gone()),
            None => {}
        }
        self.peers.report_forward_end();
        self.forwards.links.borrow_mut().remove(&member);
        self.forwards.waits.borrow_mut().note_link_end(self.peers.now(), member);
        queue.abandon();
        self.pass_on(|core, node, out| core.handle_forward_end(node, member, queue.has_given(), out));
    }

    /// Closes the links to processes that are dead or no longer in the map.
    pub(crate) fn prune_forwards(self: &Arc<Self>) {
        let map = self.peers.map();
        let is_replaced = |member: &Member| map.node(member.node).is_some_and(|it| it.incarnation > member.incarnation);
        self.forwards.newest.borrow_mut().retain(|member, _| !is_replaced(member));
        let is_gone = |member: &Member, _: &mut Link| !map.is_alive(*member);
        let gone: Vec<_> = self.forwards.links.borrow_mut().extract_if(.., is_gone).collect();
        for (member, link) in gone {
            link.task.abort();
            link.queue.abandon();
            self.pass_on(|core, node, out| core.handle_forward_end(node, member, link.queue.has_given(), out));
        }
        self.forwards.waits.borrow_mut().retain(|member| map.is_alive(member));
    }

    /// Stores the messages that another node has forwarded. The outcome goes to `answers`.
    pub(crate) fn take_forwarded(self: &Arc<Self>, message: Bytes, answers: &FrameQueue) -> Result<(), ForwardError> {
        self.pass_on(|core, node, out| core.handle_forwarded(node, message, answers.clone(), out))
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
