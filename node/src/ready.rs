//! Decides whether this node is ready. `/readyz`, `/status`, the metric `broky_ready` and gRPC health all ask here.
//!
//! Readiness has two users. A load balancer sends clients only to ready nodes, so trouble of another node must not make
//! this one unready. A rolling restart stops the next node when this one is ready, so a new process must not be ready
//! too early. [`Control::not_ready`] weighs both for the copies and the vote.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use broky_control::Control;
use broky_net::tls::NodeTls;

use crate::exchange::{Workers, ask};
use crate::helpers::words::list;
use crate::memory::process::Guard;
use crate::worker::{Recovery, ToWorker};

/// The parts of the node on which its readiness depends.
#[derive(Debug)]
pub(crate) struct Readiness {
    control: Control,
    tls: Option<Arc<NodeTls>>,
    workers: Workers,
    is_stopping: AtomicBool,
}

impl Readiness {
    pub(crate) fn new(control: Control, tls: Option<Arc<NodeTls>>, workers: Workers) -> Self {
        Self { control, tls, workers, is_stopping: AtomicBool::new(false) }
    }

    /// The reason why this node is not ready. `None` when it is ready.
    pub(crate) async fn obstacle(&self) -> Option<String> {
        let mut recoveries = Vec::new();
        for inbox in self.workers.inboxes().iter().take_while(|_| !self.is_stopping()) {
            let Some(recovery) = ask(inbox, ToWorker::Recovery).await else {
                return Some("a worker does not answer".to_owned());
            };
            recoveries.push(recovery);
        }
        self.obstacle_besides_workers(&Recovery::sum(recoveries))
    }

    /// Does the same as [`Readiness::obstacle`], for a caller that has just had an answer from each worker.
    pub(crate) fn obstacle_besides_workers(&self, recovery: &Recovery) -> Option<String> {
        if self.is_stopping() {
            return Some("this node is stopping".to_owned());
        }
        if self.tls.as_ref().is_some_and(|tls| tls.has_expired()) {
            return Some("the certificate of this node has expired: renew it".to_owned());
        }
        if Guard::get().is_some_and(Guard::is_exhausted) {
            return Some("this node stays at its memory limit, and all its clients wait: raise that limit".to_owned());
        }
        // A recovering node may have the last copies, so a rolling restart must not continue.
        if recovery.vbuckets > 0 {
            let mut reason = format!("{} vbuckets seek their best copy", recovery.vbuckets);
            if !recovery.awaited.is_empty() {
                reason += &format!(", and wait for {}", list(&recovery.awaited, "and"));
            }
            return Some(reason);
        }
        self.control.not_ready().or_else(|| (!self.workers.have_started()).then(|| "starting".to_owned()))
    }

    /// Whether a client that can choose its node should use this one. A lone survivor is the best choice that is left.
    pub(crate) fn wants_clients(&self) -> bool {
        let is_aside = self.control.me().is_some_and(|me| self.control.map().borrow().aside() == Some(me));
        let has_better_peer = self.control.cut_off().borrow().as_ref().map_or(is_aside, |reach| reach.has_silent_voter);
        self.workers.have_started() && !self.is_stopping() && !has_better_peer
    }

    pub(crate) fn control(&self) -> &Control {
        &self.control
    }

    /// Whether this node hears a raft leader.
    pub(crate) fn hears_cluster(&self) -> bool {
        self.control.hears_leader()
    }

    /// Makes this node unready for the rest of its life.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }
}
