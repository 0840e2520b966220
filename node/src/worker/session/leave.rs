//! Ends a stream at a cut-off node, after the stream has had the node's messages.
//!
//! A stream that opens during the cut first stays quiet for a moment. When no node can serve, its client thus does not spin.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::VBucketId;
use tokio::time::{Instant, Sleep, sleep};

use super::Session;
use crate::worker::service::{Cuts, cut_off};

/// The state of one stream whose client can continue at another node.
pub(crate) struct Leave {
    cuts: Cuts,
    /// Set when the stream has opened during a cut.
    quiet: Option<Pin<Box<Sleep>>>,
    quiet_time: Duration,
    /// Whether the frames of the stream come to an end by themselves, for example because no vbucket commits.
    is_finite: bool,
}

impl Session {
    pub(crate) fn leave(&self, quiet_time: Duration) -> Leave {
        let service = &self.worker.clients.service;
        let quiet = service.is_cut_off().then(|| Box::pin(sleep(quiet_time)));
        let is_finite = quiet.is_some() && service.is_cut_from_all(&self.worker.peers.borrowed_map());
        Leave { cuts: service.cuts(), is_finite, quiet, quiet_time }
    }

    pub(super) fn is_cut_from(&self, id: VBucketId) -> bool {
        self.worker.clients.service.is_cut_from(&self.worker.peers.borrowed_map(), id)
    }

    /// Passes a refusal on. If the node is cut off, the connection ends after its open calls. Behind a balancer of
    /// connections, the client's retry would otherwise reach this node again.
    pub(super) fn dismiss(&self, refusal: Refusal) -> Refusal {
        if self.worker.clients.service.is_cut_off() && refusal.code.is_retryable() {
            self.worker.clients.dismiss(self.connection);
        }
        refusal
    }
}

impl Leave {
    /// For a read that ends by itself.
    pub(super) fn note_finite(&mut self) {
        self.is_finite = true;
    }

    pub(super) fn note_frame(&mut self) {
        if let Some(quiet) = self.quiet.as_mut().filter(|_| self.is_finite) {
            quiet.as_mut().reset(Instant::now() + self.quiet_time);
        }
    }

    /// Call this when the stream has nothing to send. Fails when its client must leave.
    pub(crate) fn check(&mut self, session: &Session, cx: &mut Context<'_>) -> Result<(), Refusal> {
        let service = &session.worker.clients.service;
        if !service.is_cut_off() {
            self.quiet = None;
            return Ok(());
        }
        let is_due =
            service.is_cut_since(self.cuts) || self.quiet.as_mut().is_none_or(|it| it.as_mut().poll(cx).is_ready());
        if is_due { Err(session.dismiss(cut_off())) } else { Ok(()) }
    }
}
