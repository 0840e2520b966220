//! Moves the frames of one replication stream on its two paths. [`broky_replication::link::PathChoice`] has the rules.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use broky_net::dormant::Dormant;
use broky_net::plain::{Kind, Wire};
use broky_proto::frame::PREFIX_LEN;
use broky_proto::replicate::PeerError;
use broky_replication::link::{Path, PathChoice, PathMerge};
use broky_shard::Frame;
use bytes::Bytes;

use super::FrameQueue;
use super::shared::Share;
use crate::threads::{Urgency, flush_soon, is_only_thread};

/// The message with which a sender leaves a path.
const EMPTY: Bytes = Bytes::from_static(&[0; PREFIX_LEN]);

/// The part that both directions of a stream have.
struct Sharing {
    share: Share,
    /// Whether the frames of the other side arrive on the shared path.
    is_peer_there: AtomicBool,
}

/// Sends the frames of a stream.
pub(super) struct Sender {
    own: FrameQueue,
    /// `None` when the stream has only its own connection.
    sharing: Option<Arc<Sharing>>,
    /// `None` until the stream is bound.
    wire: Option<Arc<Wire>>,
    choice: PathChoice,
    /// The path of the latest frame.
    path: Path,
}

/// Receives the frames of a stream in their order.
pub(super) struct Receiver {
    sharing: Option<Arc<Sharing>>,
    merge: PathMerge<Bytes>,
    /// The own connection, which is quiet while the frames take the shared one.
    own: Dormant,
}

type Next = Poll<Option<Result<Bytes, PeerError>>>;

/// The two directions of a stream whose own path sends from the queue `own`.
pub(super) fn open(own: FrameQueue, share: Option<Share>) -> (Sender, Receiver) {
    let sharing = share.map(|share| Arc::new(Sharing { share, is_peer_there: false.into() }));
    let sender = Sender { own, sharing: sharing.clone(), wire: None, choice: PathChoice::default(), path: Path::Own };
    (sender, Receiver { sharing, merge: PathMerge::default(), own: Dormant::default() })
}

impl Sender {
    /// Workers on several threads cannot share a write, and would wake one another to read.
    pub(super) fn send_to_follower(&mut self, frame: Frame, unacknowledged_bytes: usize) {
        let may_share = is_only_thread() && self.bind(true);
        self.send(frame, unacknowledged_bytes, may_share);
    }

    /// A follower answers on the path that its leader uses.
    pub(super) fn send_to_leader(&mut self, frame: Frame) {
        let is_peer_there = self.sharing.as_ref().is_some_and(|it| it.is_peer_there.load(Ordering::Relaxed));
        let may_share = is_peer_there && self.bind(false);
        self.send(frame, 0, may_share);
    }

    /// Call this when the follower has not answered in time. The shared connection may be the cause, and each other stream
    /// would otherwise find that out by a time-out of its own.
    pub(super) fn handle_timeout(&self) {
        self.wire.iter().filter(|_| self.path == Path::Shared).for_each(|wire| wire.abandon());
    }

    fn bind(&mut self, is_leader: bool) -> bool {
        if self.wire.is_none() {
            self.wire = self.sharing.as_ref().and_then(|sharing| sharing.share.bind(is_leader));
        }
        self.wire.is_some()
    }

    fn send(&mut self, frame: Frame, unacknowledged_bytes: usize, may_share: bool) {
        let in_flight_bytes = unacknowledged_bytes.max(frame.head.len() + frame.body.len());
        let (left, path) = self.choice.choose(in_flight_bytes, may_share);
        left.into_iter().for_each(|left| self.send_on(left, EMPTY.into()));
        self.send_on(path, frame);
        self.path = path;
    }

    fn send_on(&self, path: Path, frame: Frame) {
        match (path, &self.sharing, &self.wire) {
            (Path::Own, ..) => self.own.push(frame),
            (Path::Shared, Some(sharing), Some(wire)) => {
                wire.send(Kind::Data, sharing.share.id.0, &[&frame.head, &frame.body]);
                flush_soon(Urgency::Peer, wire);
            }
            (Path::Shared, ..) => unreachable!("the stream is not bound"),
        }
    }
}

impl Receiver {
    /// The next message. `None` when either path has ended. `poll_own` reads the own path.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        mut poll_own: impl FnMut(&mut Context<'_>) -> Next,
    ) -> Next {
        let Some(sharing) = &self.sharing else { return poll_own(cx) };
        loop {
            let message = self.merge.pop();
            let is_shared = self.merge.path() == Path::Shared;
            sharing.is_peer_there.store(is_shared, Ordering::Relaxed);
            if message.is_some() {
                return Poll::Ready(message.map(Ok));
            }
            // Early frames stay in their transport, which bounds them. One is read from the own path, to see its end.
            let (path, next) = match sharing.share.poll_message(cx, is_shared) {
                Poll::Ready(next) => (Path::Shared, next),
                Poll::Pending if self.merge.waiting(Path::Own) > 0 => return Poll::Pending,
                Poll::Pending => (Path::Own, std::task::ready!(self.own.poll(cx, &mut poll_own)).transpose()?),
            };
            let Some(message) = next else { return Poll::Ready(None) };
            self.merge.push(path, message);
        }
    }
}
