//! The timers of a worker's replication: the periodic check, and late commit notices.

use std::sync::Arc;

use broky_shard::{IDLE_PERIOD, NOTICE_DELAY, TICK};

use crate::worker::Worker;

impl Worker {
    /// Sends the new high watermarks to the followers that have no subscribers, `NOTICE_DELAY` after a commit. The
    /// delay often saves a frame: when another block goes to the follower in the meantime, that block carries the high
    /// watermarks.
    pub(crate) async fn keep_noticing(self: Arc<Self>) {
        loop {
            self.peers.has_late_notices.notified().await;
            tokio::time::sleep(NOTICE_DELAY).await;
            self.act(|shard, out| shard.send_late_notices(out));
        }
    }

    /// Wakes [`Worker::keep_ticking`] from its long sleep when an idle shard has work again.
    pub(crate) fn resume_ticks(&self) {
        if self.peers.is_idle.get() && self.shard.read().tick_pause() < IDLE_PERIOD {
            self.peers.is_idle.set(false);
            self.shard.write().handle_time(self.peers.now());
            self.peers.links_changed.notify_one();
        }
    }

    /// Runs the shard's periodic check, which times out links and updates ISRs.
    pub(crate) async fn keep_ticking(self: Arc<Self>) {
        loop {
            let pause = self.shard.read().tick_pause();
            self.peers.is_idle.set(pause == IDLE_PERIOD);
            let mut due = self.peers.now().plus(pause);
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.peers.links_changed.notified(), if pause > TICK => {
                    due = self.peers.now().plus(TICK);
                    tokio::time::sleep(TICK).await;
                }
            }
            self.peers.is_idle.set(false);
            let now = self.peers.now();
            for (member, at) in self.peers.dialler.data_links.heard() {
                self.shard.write().note_heard(self.peers.time_of(at.into_std()), member);
            }
            self.act(|shard, out| shard.handle_tick(now, due, out));
        }
    }
}
