//! The replication streams of a worker: to its followers, and from its leaders.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;

use atomic_refcell::AtomicRefCell;
use broky_net::dormant::rarely;
use broky_proto::id::Member;
use broky_proto::replicate::{PeerError, decode_to_follower, decode_to_leader};
use broky_shard::{InboundId, Outbox, SessionId, Shard};
use bytes::Bytes;
use tokio::sync::oneshot;

use super::links::Links;
use super::paths::{self, Sender};
use super::{FrameQueue, Method, Outbound};
use crate::worker::{OnDrop, Worker, take_each};

/// One open replication stream, to a follower or from a leader.
struct Stream {
    sender: Sender,
    /// The task that reads the stream ends when this sender is dropped.
    _ended: oneshot::Sender<()>,
}

/// The open replication streams.
#[derive(Default)]
pub(crate) struct Replication {
    /// The tasks that keep a stream to each follower open.
    links: Links,
    sessions: AtomicRefCell<BTreeMap<SessionId, Stream>>,
    inbound: AtomicRefCell<BTreeMap<InboundId, Stream>>,
}

impl Replication {
    /// Carries out the actions of the shard that concern followers and leaders.
    pub(crate) fn dispatch(&self, shard: &Shard, outbox: &mut Outbox) {
        take_each(&mut outbox.to_followers, |(id, frame)| {
            if let Some(stream) = self.sessions.borrow_mut().get_mut(&id) {
                stream.sender.send_to_follower(frame, shard.unacknowledged_bytes(id));
            }
        });
        take_each(&mut outbox.to_leaders, |(id, frame)| {
            if let Some(stream) = self.inbound.borrow_mut().get_mut(&id) {
                stream.sender.send_to_leader(frame);
            }
        });
        take_each(&mut outbox.close_sessions, |id| {
            self.sessions.borrow_mut().remove(&id).into_iter().for_each(|stream| stream.sender.handle_timeout());
        });
        take_each(&mut outbox.close_inbound, |(id, reason)| {
            tracing::debug!(reason, "a leader's link is closed");
            self.inbound.borrow_mut().remove(&id);
        });
    }
}

impl Worker {
    /// Opens the links to the followers that the shard wants to reach, and closes the links to all other followers.
    pub(crate) fn link_followers(self: &Arc<Self>) {
        let shard = self.shard.read();
        self.replication.links.update(shard.wanted_sessions(), |member| self.clone().keep_leading(member));
    }

    async fn keep_leading(self: Arc<Self>, member: Member) {
        let serve = |stream, queue| self.lead(member, stream, queue);
        self.peers.keep_link(&self.shard, member, Method::Replicate, serve).await;
    }

    /// Replicates to a follower until its stream ends.
    async fn lead(self: &Arc<Self>, member: Member, mut stream: Outbound, queue: FrameQueue) {
        let id = SessionId(self.peers.next_id());
        let _link = self.peers.dialler.data_links.add(member, stream.traffic().clone());
        let (sender, mut receiver) = paths::open(queue, stream.share.and_then(|id| self.peers.share(member, id)));
        let (ended, is_ended) = oneshot::channel();
        self.replication.sessions.borrow_mut().insert(id, Stream { sender, _ended: ended });
        let guard = OnDrop(|| {
            self.replication.sessions.borrow_mut().remove(&id);
            self.shard.write().handle_session_closed(self.peers.now(), id, false);
            self.peers.links_changed.notify_one();
        });
        let now = self.peers.now();
        self.act(|shard, out| shard.handle_session_open(now, id, member, out));
        self.peers.links_changed.notify_one();
        let taking = async {
            while let Some(message) = poll_fn(|cx| receiver.poll_next(cx, |cx| stream.poll_next(cx))).await {
                let frame = decode_to_leader(message?)?;
                let now = self.peers.task_time();
                self.act(|shard, out| shard.handle_to_leader(now, id, frame, out))?;
            }
            Ok::<(), PeerError>(())
        };
        let is_broken = tokio::select! {
            biased;
            _ = rarely(is_ended) => false,
            taken = taking => taken.inspect_err(|error| {
                tracing::warn!(follower = self.peers.name_of(member), %error, "a follower breaks the protocol");
            }).is_ok(),
        };
        drop(guard);
        if is_broken {
            // Only log the break, because a broken link does not prove that the follower is dead. `keep_link`
            // reconnects, and reports the follower to the control plane if that fails.
            tracing::info!(follower = self.peers.name_of(member), "the link to a follower broke");
        }
    }

    /// Registers a replication stream from a leader. The returned channel completes when the shard closes the stream.
    pub(super) fn open_inbound(self: &Arc<Self>, leader: Member, sender: Sender) -> (InboundId, oneshot::Receiver<()>) {
        let id = InboundId(self.peers.next_id());
        let (ended, is_ended) = oneshot::channel();
        self.replication.inbound.borrow_mut().insert(id, Stream { sender, _ended: ended });
        self.act(|shard, out| shard.handle_inbound_open(id, leader, out));
        self.peers.links_changed.notify_one();
        (id, is_ended)
    }

    /// Handles a replication frame that a leader has sent.
    pub(crate) fn take_from_leader(self: &Arc<Self>, id: InboundId, message: Bytes) -> Result<(), String> {
        let frame = decode_to_follower(message).map_err(|error| error.to_string())?;
        let now = self.peers.task_time();
        // A flush follows each frame.
        self.act_quickly(|shard, out| shard.handle_to_follower(now, id, frame, out)).map_err(|error| error.to_string())
    }

    /// Forgets a stream on which a leader has replicated to this worker, and notifies the shard.
    pub(crate) fn close_inbound(&self, id: InboundId) {
        self.replication.inbound.borrow_mut().remove(&id);
        self.shard.write().handle_inbound_closed(id);
    }
}
