//! Ends an open call when its signed token expires, or when the node stops or is cut off.

use std::pin::Pin;
use std::task::Context;

use broky_proto::error::{Cause, Refusal, TOKEN_EXPIRED_REASON};
use broky_proto::v1::ErrorCode;
use tokio::time::{Sleep, sleep_until};

use super::Session;
use crate::worker::StopWatch;
use crate::worker::service::{Cuts, cut_off};

/// Lets one task notice that the token of its call has expired.
pub(super) struct Expiry(Option<Pin<Box<Sleep>>>);

/// Lets one task notice that its call must end.
pub(crate) struct CallEnd {
    stop: StopWatch,
    expiry: Expiry,
    cuts: Cuts,
}

impl Session {
    pub(crate) fn call_end(&self) -> CallEnd {
        let service = &self.worker.clients.service;
        CallEnd { stop: StopWatch::new(service.clone()), expiry: self.expiry(), cuts: service.cuts() }
    }

    pub(super) fn expiry(&self) -> Expiry {
        Expiry(self.user.grant.map(|grant| Box::pin(sleep_until(grant.expires.into()))))
    }

    /// Call this after a wait for the client, which may have outlasted the token.
    pub(super) fn check_token(&self) -> Result<(), Refusal> {
        if self.user.has_expired() { Err(expired()) } else { Ok(()) }
    }
}

impl Expiry {
    /// Fails after the expiry. Before it, the expiry wakes the task.
    pub(super) fn check(&mut self, cx: &mut Context<'_>) -> Result<(), Refusal> {
        let is_over = self.0.as_mut().is_some_and(|timer| timer.is_elapsed() || timer.as_mut().poll(cx).is_ready());
        if is_over { Err(expired()) } else { Ok(()) }
    }
}

impl CallEnd {
    /// Fails when the call must end. Otherwise a later end wakes the task.
    pub(crate) fn check(&mut self, cx: &mut Context<'_>) -> Result<(), Refusal> {
        self.check_local(cx)?;
        if self.is_cut() { Err(cut_off()) } else { Ok(()) }
    }

    /// Like [`Self::check`], for a call that needs no other node.
    #[inline]
    pub(crate) fn check_local(&mut self, cx: &mut Context<'_>) -> Result<(), Refusal> {
        self.stop.check(cx)?;
        self.expiry.check(cx)
    }

    /// Whether the node has been cut off during the call.
    pub(super) fn is_cut(&self) -> bool {
        self.stop.service.is_cut_since(self.cuts)
    }
}

fn expired() -> Refusal {
    Refusal::new(ErrorCode::Unauthenticated, TOKEN_EXPIRED_REASON).with_cause(Cause::TokenExpired)
}
