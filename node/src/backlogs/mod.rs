//! The part of consumer groups that concerns the whole node, or other nodes. It runs on the control thread.
//!
//! A group's coordinator is a worker, and owns the backlog. But three things are beyond a worker:
//!
//! - Each leader must reject pushes for a full group, and each replica must have room for the group's records. [`rounds`]
//!   carries the groups' [`Demands`] to the other nodes, which keep [`gates`].
//! - A group may save messages only when all nodes can read them. An answer in a round proves that.
//! - The [`definitions`] of groups survive in the data directory.
//!
//! Workers and the control thread share the [`Hub`]. No message of a client passes through it.

mod definitions;
mod gates;
mod rounds;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use broky_group::{Demands, GroupName, Leases, Starts, UPGRADED_WAIT, Versions};
use broky_proto::time::Timestamp;
use tokio::sync::{mpsc, oneshot, watch};

pub(crate) use self::definitions::Definitions;
use crate::admin::Admin;
use crate::group_host::SharedGate;

/// The state that the coordinators of a node share with its control thread.
pub(crate) struct Hub {
    versions: watch::Sender<Versions>,
    /// Changes whenever a round is due. False until this node has to do with a group.
    is_wanted: watch::Sender<bool>,
    demands: Mutex<Demands>,
    leases: Mutex<Leases<SharedGate>>,
    started: Instant,
    pub(crate) definitions: Definitions,
    errands: mpsc::UnboundedSender<Errand>,
}

/// A request of a coordinator to the control thread. A coordinator has at most one open for each call of a client, and one
/// for each group that ends.
pub(crate) enum Errand {
    /// Announce that a group has ended for lack of members, with this many waiting messages.
    Ended(GroupName, u64),
    /// Ask the nodes where their logs start. The answer is `None` when a leader is silent.
    Starts(oneshot::Sender<Option<Starts>>),
}

impl Hub {
    /// Creates the hub, and the queue for [`serve`].
    pub(crate) fn new(definitions: Definitions) -> (Arc<Self>, mpsc::UnboundedReceiver<Errand>) {
        let (errands, queue) = mpsc::unbounded_channel();
        let hub = Self {
            versions: watch::Sender::default(),
            is_wanted: watch::Sender::new(false),
            demands: Mutex::default(),
            leases: Mutex::default(),
            started: Instant::now(),
            definitions,
            errands,
        };
        (Arc::new(hub), queue)
    }

    /// Whether all living nodes know backlogs. When that is not known yet, the node begins to find out.
    pub(crate) fn is_upgraded(&self) -> bool {
        let is_upgraded = self.versions.borrow().knows_backlogs;
        if !is_upgraded {
            self.is_wanted.send_if_modified(|is_wanted| !std::mem::replace(is_wanted, true));
        }
        is_upgraded
    }

    pub(crate) fn knows_tables(&self) -> bool {
        self.versions.borrow().knows_tables
    }

    /// Like [`Hub::is_upgraded`], but gives the other nodes some time to answer.
    pub(crate) async fn await_upgraded(&self) -> bool {
        let mut known = self.versions.subscribe();
        self.is_upgraded() || tokio::time::timeout(UPGRADED_WAIT, known.wait_for(|it| it.knows_backlogs)).await.is_ok()
    }

    pub(crate) fn demands(&self) -> MutexGuard<'_, Demands> {
        lock(&self.demands)
    }

    /// Passes an errand to the control thread. It is dropped when the node stops.
    pub(crate) fn send(&self, errand: Errand) {
        let _ = self.errands.send(errand);
    }

    pub(crate) fn request_round(&self) {
        self.is_wanted.send_replace(true);
    }

    fn now(&self) -> Timestamp {
        Timestamp::default().plus(self.started.elapsed())
    }
}

/// Does the control thread's work for groups. Never returns.
pub(crate) async fn serve(admin: Arc<Admin>, mut errands: mpsc::UnboundedReceiver<Errand>) {
    let running_errands = async {
        while let Some(errand) = errands.recv().await {
            match errand {
                Errand::Ended(group, jobs) => admin.announce_group_ended(group.as_str(), jobs),
                Errand::Starts(answer) => drop(answer.send(admin.all_starts().await)),
            }
        }
    };
    tokio::join!(
        running_errands,
        rounds::keep_exchanging(&admin),
        gates::keep_expiring(&admin),
        definitions::keep_writing(&admin)
    );
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
