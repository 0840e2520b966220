//! The tasks that run for the whole life of a worker. Each waits for a time or a signal, and then calls the core.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use broky_proto::time::PushTime;
use broky_replication::retry_window_step;
use broky_shard::{IDLE_PERIOD, NOTICE_DELAY, Shard, TICK};

use super::{Groups, Mqtt, Worker, now_unix_ns};
use crate::facts::shortages::Cause;
use crate::memory::process::Guard;
use crate::memory::unsent::REVIEW_PERIOD;
use crate::threads::give_way;

/// In each period of this length, every subscription gets at least one frame from its node.
const HEARTBEAT_PERIOD: Duration = Duration::from_millis(900);
#[expect(clippy::cast_possible_truncation, reason = "a small constant")]
const HEARTBEAT_PARTS: u32 = broky_delivery::HEARTBEAT_SLOTS as u32;

/// The shortest and the longest pause between two searches for expired values. A newer value may expire sooner than all
/// known ones.
const EXPIRY_PAUSE_MIN: Duration = Duration::from_millis(10);
const EXPIRY_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The shortest pause between two attempts to resend messages.
const REROUTE_MIN: Duration = Duration::from_millis(1);

/// How often a worker checks whether the node has reloaded the access file.
const USERS_PERIOD: Duration = Duration::from_secs(1);

impl Worker {
    /// Evicts history whenever the rest of the process needs its memory.
    pub(super) async fn keep_giving_room(self: Arc<Self>) {
        let Some(guard) = Guard::get() else { return };
        let mut lowered = guard.watch();
        while lowered.changed().await.is_ok() {
            while self.act(Shard::give_room) {
                // The allocator keeps the arenas that a step has freed.
                guard.check();
                give_way().await;
            }
        }
    }

    /// Compacts the values and the jobs whenever the process is short of memory.
    pub(super) async fn keep_compacting(self: Arc<Self>) {
        let Some(guard) = Guard::get() else { return };
        let mut shortage = guard.watch_shortage();
        while shortage.changed().await.is_ok() {
            let mut moved_jobs = Vec::new();
            while self.shard.write().compact_values(&mut moved_jobs) {
                moved_jobs.drain(..).for_each(|key| Groups::of(&self).handle_moved(&key));
                guard.check();
                give_way().await;
            }
        }
    }

    /// Closes the connections of slow readers while their answers take memory that other clients need.
    pub(super) async fn keep_closing_slow_readers(self: Arc<Self>) {
        for round in 0..u64::MAX {
            self.clients.account.until_many_answers().await;
            if let Some(crowding) = self.clients.account.crowding()
                && self.clients.cut_slow_readers(round, crowding).await
            {
                self.facts.shortages.note(Cause::UnreadAnswers);
            }
            tokio::time::sleep(REVIEW_PERIOD).await;
        }
    }

    /// Frees and announces retained values when they expire, and evicts those that must give way. Otherwise they would keep
    /// other shards from storing theirs.
    pub(super) async fn keep_expiring(self: Arc<Self>) {
        loop {
            let now = self.cluster_time.now_ns();
            let time = PushTime { unix_ns: now_unix_ns(), cluster_ns: now };
            let Some(next) = self.drive(|core, node, out| core.expire_values(node, time, out)) else {
                self.has_expiring_values.notified().await;
                continue;
            };
            if next < now {
                give_way().await;
                continue;
            }
            let pause = Duration::from_nanos(next.saturating_sub(now).try_into().unwrap_or_default());
            tokio::time::sleep(pause.clamp(EXPIRY_PAUSE_MIN, EXPIRY_PAUSE_MAX)).await;
        }
    }

    /// Flushes whenever that is due.
    pub(super) async fn keep_flushing(self: Arc<Self>) {
        poll_fn(|cx| {
            if self.shard.take_flush_request(cx) {
                self.flush();
            }
            Poll::Pending
        })
        .await
    }

    /// Sends regular heartbeats to the subscriptions. Each round wakes only one part of the subscriptions, so that the
    /// node does not send all heartbeats at once.
    pub(super) async fn keep_heartbeats(self: Arc<Self>) {
        loop {
            if self.shard.read().subscriptions() + self.shard.read().delivery().subscriptions() == 0 {
                self.readers.opened.notified().await;
            }
            tokio::time::sleep(HEARTBEAT_PERIOD / HEARTBEAT_PARTS).await;
            self.act(Shard::handle_heartbeat);
        }
    }

    /// Sends the new high watermarks to the followers that have no subscribers, `NOTICE_DELAY` after a commit. The
    /// delay often saves a frame: when another block goes to the follower in the meantime, that block carries the high
    /// watermarks.
    pub(super) async fn keep_noticing(self: Arc<Self>) {
        loop {
            self.peers.has_late_notices.notified().await;
            tokio::time::sleep(NOTICE_DELAY).await;
            self.act(|shard, out| shard.send_late_notices(out));
        }
    }

    /// Wakes [`Worker::keep_ticking`] from its long sleep when an idle shard has work again.
    pub(super) fn resume_ticks(&self) {
        if self.peers.is_idle.get() && self.shard.read().tick_pause() < IDLE_PERIOD {
            self.peers.is_idle.set(false);
            self.shard.write().handle_time(self.peers.now());
            self.peers.links_changed.notify_one();
        }
    }

    /// Runs the shard's periodic check, which times out links and updates ISRs.
    pub(super) async fn keep_ticking(self: Arc<Self>) {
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

    /// Resends messages once the new leader of their vbucket is known. When a message's deadline passes first, the
    /// router gives up, and reports the failure in the request's outcome.
    pub(super) async fn keep_rerouting(self: Arc<Self>) {
        loop {
            let next = self.shard.core().router().next_timeout();
            match next {
                None => self.pushes.rerouting.notified().await,
                Some(at) => {
                    tokio::time::sleep(at.since(self.peers.now()).max(REROUTE_MIN)).await;
                    self.pass_on(|core, node, out| core.handle_timeout(node, out));
                }
            }
        }
    }

    pub(super) async fn keep_aging_retries(self: Arc<Self>) {
        loop {
            tokio::time::sleep(retry_window_step()).await;
            self.act(|shard, out| shard.age_retries(out));
        }
    }

    /// Closes the connections of removed or changed users after each reload of the access file. Passes the users'
    /// limits for retained values to the shard.
    pub(super) async fn keep_checking_users(self: Arc<Self>) {
        let mut version = self.clients.access.version();
        self.shard.write().set_quotas(self.clients.access.quotas());
        while self.clients.access.can_change() {
            tokio::time::sleep(USERS_PERIOD).await;
            let newest = self.clients.access.version();
            if std::mem::replace(&mut version, newest) != newest {
                self.clients.cut_changed_users();
                Mqtt::of(&self).tell(broky_mqtt::Broker::handle_users);
                self.shard.write().set_quotas(self.clients.access.quotas());
            }
        }
    }
}
