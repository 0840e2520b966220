//! Keeps delays, priorities and conditions away from nodes that would ignore them. Before the first such message, the client
//! asks whether all nodes are upgraded.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use broky_proto::error::Status;
use broky_proto::v1::{ErrorCode, UpgradedRequest, UpgradedResponse};
use tokio::runtime::Handle;

use crate::client::Shared;
use crate::producer::PushError;
use crate::stream::{OpenError, ask};
use crate::sync::lock;
use crate::transport::{CallError, ConnectError, Method};

#[derive(Default)]
pub(crate) struct Upgraded {
    is_confirmed: AtomicBool,
    /// Whether a task asks in the background, and its failure until a push has reported that.
    is_asking: AtomicBool,
    failure: Mutex<Option<PushError>>,
}

impl Shared {
    /// Asks a node, unless one has confirmed before.
    pub(crate) async fn check_upgraded(self: &Arc<Self>) -> Result<(), PushError> {
        if !self.is_upgraded() {
            let UpgradedResponse {} =
                Box::pin(ask(self, Method::Upgraded, &UpgradedRequest {}, || None)).await.map_err(failure)?;
            self.upgraded.is_confirmed.store(true, Relaxed);
        }
        Ok(())
    }

    /// Like [`Shared::check_upgraded`], but fails with [`PushError::WouldBlock`] while a task on `runtime` asks.
    pub(crate) fn try_upgraded(self: &Arc<Self>, runtime: &Handle) -> Result<(), PushError> {
        if self.is_upgraded() {
            return Ok(());
        }
        lock(&self.upgraded.failure).take().map_or(Ok(()), Err)?;
        if !self.upgraded.is_asking.swap(true, Relaxed) {
            let shared = Arc::clone(self);
            runtime.spawn(async move {
                let failure = shared.check_upgraded().await.err();
                *lock(&shared.upgraded.failure) = failure;
                shared.upgraded.is_asking.store(false, Relaxed);
            });
        }
        Err(PushError::WouldBlock)
    }

    /// Whether a node has confirmed that all nodes are upgraded.
    #[inline]
    pub(crate) fn is_upgraded(&self) -> bool {
        self.upgraded.is_confirmed.load(Relaxed)
    }
}

fn failure(error: OpenError) -> PushError {
    match error {
        OpenError::Refused(CallError::Refused { status, .. }) if status == Status::Unimplemented as u16 => {
            let reason =
                "delays, priorities and conditions need version 0.4.0 at all nodes, but a node has an older version";
            PushError::Rejected { code: ErrorCode::Unimplemented, reason: reason.into(), retry: false }
        }
        OpenError::Refused(CallError::Refused { code, message, .. }) => {
            PushError::Rejected { code, reason: message.into(), retry: false }
        }
        OpenError::Connect(ConnectError::Closed) => PushError::Closed,
        OpenError::Refused(_) | OpenError::Unconfirmed(_) | OpenError::Connect(_) => {
            PushError::NotSent { reason: error.to_string().into() }
        }
    }
}
