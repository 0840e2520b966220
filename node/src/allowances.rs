//! The demands of this node's groups, and the signals with which workers ask for allowances and floors.
//!
//! Workers and the control thread share this state. The module `exchange` carries it to the other nodes. No message of a client
//! passes through it.

use std::sync::{Mutex, MutexGuard};

use broky_group::Demands;
use tokio::sync::{Notify, watch};

use crate::helpers::task::lock;

#[derive(Default)]
pub(crate) struct Allowances {
    /// Changes whenever a round is due. False until the workers start.
    is_wanted: watch::Sender<bool>,
    demands: Mutex<Demands>,
    /// Ends the pause before the next question for floors.
    pub(crate) wants_floors: Notify,
}

impl Allowances {
    pub(crate) fn demands(&self) -> MutexGuard<'_, Demands> {
        lock(&self.demands)
    }

    pub(crate) fn request_round(&self) {
        self.is_wanted.send_replace(true);
    }

    /// Changes whenever a round is due. A wait cannot fail, because `self` has the sender.
    pub(crate) fn round_requests(&self) -> watch::Receiver<bool> {
        self.is_wanted.subscribe()
    }

    /// Waits for the first request of a round, which follows the start of the workers.
    pub(crate) async fn until_first_round(&self) {
        let _ = self.round_requests().wait_for(|is_wanted| *is_wanted).await;
    }
}
