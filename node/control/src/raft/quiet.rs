//! Quiet mode: while the raft group has nothing to decide, the periodic tasks of the control plane sleep.
//!
//! [`crate::liveness::pulse`] begins and ends this mode. While it lasts, raft neither sends heartbeats nor begins elections by
//! timeout. Requests of peers and proposals work as usual.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::types::Raft;
use crate::sync::lock;
use crate::timing;

/// Whether this process is in quiet mode.
#[derive(Default)]
pub(crate) struct Quiet {
    is_on: watch::Sender<bool>,
    /// When the next pulse is due. `None` before the first pulse. The end of quiet mode does not reset this time,
    /// because `elapsed` still needs it.
    pulse_due: Mutex<Option<Instant>>,
    /// When a call of this process to another one has last failed.
    failed_at: Mutex<Option<Instant>>,
}

/// The process stays in quiet mode until this guard is dropped.
pub(crate) struct QuietGuard<'a> {
    quiet: &'a Quiet,
    raft: &'a Raft,
}

impl Quiet {
    /// Begins quiet mode. `None` when another task already keeps the process in this mode.
    pub(crate) fn begin<'a>(&'a self, raft: &'a Raft) -> Option<QuietGuard<'a>> {
        if self.is_on.send_replace(true) {
            return None;
        }
        raft.runtime_config().tick(false);
        Some(QuietGuard { quiet: self, raft })
    }

    /// Records that a call has failed. Pulses may not show that, because they are small, and the raft leader dials them.
    pub(crate) fn note_failed_call(&self) {
        *lock(&self.failed_at) = Some(Instant::now());
    }

    /// Whether a call has failed so recently that this process must not be quiet.
    pub(crate) fn is_disturbed(&self) -> bool {
        lock(&self.failed_at).is_some_and(|at| at.elapsed() < timing::DISTURBED)
    }

    pub(crate) fn is_on(&self) -> bool {
        *self.is_on.borrow()
    }

    /// Sleeps for `pause` between two runs of a periodic task. In quiet mode, keeps sleeping until the mode ends, for
    /// at most another [`timing::QUIET_CHECK`].
    pub(crate) async fn rest(&self, pause: Duration) {
        timing::rest(pause).await;
        self.until_over().await;
    }

    /// Waits for the end of quiet mode, for at most [`timing::QUIET_CHECK`].
    pub(crate) async fn until_over(&self) {
        if self.is_on() {
            let mut is_on = self.is_on.subscribe();
            tokio::select! {
                _ = is_on.wait_for(|is_on| !is_on) => {}
                () = timing::rest(timing::QUIET_CHECK) => {}
            }
        }
    }

    /// The time since `last`, the previous run of a periodic task. A large value tells the task that this process was
    /// paused.
    ///
    /// In quiet mode, tasks sleep on purpose, which must not look like a pause. The pulses show that the process was
    /// running then. So if the next pulse was due after `last`, the time counts from that moment.
    pub(crate) fn elapsed(&self, last: Instant) -> Duration {
        lock(&self.pulse_due).map_or(last, |due| due.max(last)).elapsed()
    }
}

impl QuietGuard<'_> {
    /// Records that this process has sent or received a pulse at `now`.
    pub(crate) fn note_pulse(&self, now: Instant) {
        *lock(&self.quiet.pulse_due) = Some(now + timing::PULSE);
    }
}

impl Drop for QuietGuard<'_> {
    fn drop(&mut self) {
        self.raft.runtime_config().tick(true);
        self.quiet.is_on.send_replace(false);
    }
}
