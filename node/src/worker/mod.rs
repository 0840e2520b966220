//! A worker: a set of tasks with its share of the client connections. The first workers also have a shard each, which owns
//! vbuckets. Workers exchange requests and framed deliveries through their inboxes, and keep no copy of one another's
//! state.
//!
//! [`crate::threads`] runs one task of a worker at a time, but not always on the same thread. So a worker's cells are
//! atomic, and no task ever waits for one.
//!
//! A worker consists of components. Each has its own file, and only the code in that file can change its fields. The
//! methods of [`Worker`] are the steps that need several components, or that start tasks.
//!
//! Clients reach a worker through a [`Session`], other threads through its [`Inbox`], and other nodes through [`peer`].
//!
//! **Invariant:** this module parses no client protocol, and imports no gateway.

mod bulk;
mod connection;
mod excerpt;
mod groups;
mod inbox;
mod label;
mod life;
mod load;
mod logins;
mod maps;
mod mqtt;
mod openings;
mod own_shard;
mod peer;
mod progress;
mod publish;
mod readers;
mod records;
mod recovery;
mod request_bytes;
mod requests;
mod responders;
mod retries;
mod search;
mod service;
mod session;
mod slice;
mod stream_progress;
mod subscriptions;
#[cfg(test)]
mod testing;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_control::ClusterTime;
use broky_proto::time::PushTime;
use broky_proto::wire::Push;
use broky_shard::{Outbox, Shard, ShardId};
use tokio::sync::Notify;

pub(crate) use self::peer::peers::FromWorker;
pub(crate) use self::peer::shared::SharedLinks;
pub(crate) use self::retries::OlderRetries;
pub(crate) use connection::{Connection, Gateway};
pub use excerpt::{Excerpt, FoundMessage};
pub(crate) use groups::MemberCall;
pub(crate) use inbox::{Counts, HeldLog, Inbox, ToWorker, WorkerStats};
pub(crate) use label::{Protocol, PublicId, client_name};
pub(crate) use life::{Ended, Start, WorkerConfig, run};
pub use load::{ConnectionReport, LoadReport, Usage};
pub(crate) use load::{Gauge, Selection};
pub(crate) use progress::Lag;
pub use progress::ReaderReport;
pub(crate) use recovery::{Recovered, Recovery};
pub(crate) use request_bytes::InTransit;
pub(crate) use responders::{Sought, common_prefix};
pub(crate) use search::Search;
pub(crate) use service::StopWatch;
pub(crate) use session::{
    Arrival, CallEnd, Held, Leave, Membership, MqttCall, PushCall, PushTurn, Session, SubscribeCall,
};
pub(crate) use stream_progress::{StreamProgress, StreamTicket};

use self::peer::forward::Forwards;
use self::peer::peers::Peers;
use self::peer::relays::Relays;
use self::peer::replicate::Replication;
use crate::backlogs::Hub;
use crate::memory::process::Guard;
use crate::threads::{Cell, give_way};
use connection::{Clients, ConnectionId};
use groups::{Groups, ResponseReceiver};
use mqtt::Mqtt;
pub(crate) use mqtt::Traffic as MqttTraffic;
use openings::Openings;
use own_shard::OwnShard;
use readers::Readers;
use requests::Pushes;
use responders::Departed;

/// The state of a worker.
struct Worker {
    shard: OwnShard,
    /// The inboxes of all workers, including this one.
    inboxes: Vec<Inbox>,
    clients: Clients,
    pushes: Pushes,
    readers: Readers,
    openings: Arc<Openings>,
    peers: Peers,
    replication: Replication,
    forwards: Forwards,
    relays: Relays,
    groups: Groups,
    mqtt: Mqtt,
    departed: Departed,
    /// The sums of the recoveries that the shard has reported as finished.
    recovered: Cell<Recovered>,
    last_older: retries::LastOlder,
    hub: Arc<Hub>,
    cluster_time: Arc<ClusterTime>,
    /// Wakes [`Worker::keep_expiring`].
    has_expiring_values: Notify,
}

impl Worker {
    fn new(config: &WorkerConfig, mut shard: Shard, out: Outbox) -> Self {
        let peers = Peers::new(config);
        // Timeouts can begin before the first tick.
        shard.handle_time(peers.now());
        Self {
            shard: OwnShard::new(shard, out),
            inboxes: config.inboxes.clone(),
            clients: Clients::new(config),
            pushes: Pushes::new(config),
            readers: Readers::default(),
            openings: config.in_transit.openings.clone(),
            peers,
            replication: Replication::default(),
            forwards: Forwards::default(),
            relays: Relays::default(),
            groups: Groups::new(config),
            mqtt: Mqtt::new(config),
            departed: Departed::default(),
            recovered: Cell::new(Recovered::default()),
            last_older: retries::LastOlder::new(config),
            hub: config.hub.clone(),
            cluster_time: config.cluster_time.clone(),
            has_expiring_values: Notify::new(),
        }
    }

    fn id(&self) -> ShardId {
        self.shard.read().config().shard
    }

    /// The time for the messages of `push`. Also advances the shard's clock. Reads each clock only when the shard needs it.
    fn push_time(&self, push: &Push) -> PushTime {
        if self.shard.read().has_followers() {
            self.shard.write().handle_time(self.peers.task_time());
        }
        let cluster_ns = if push.has_ttl || push.has_retained || push.has_terms || push.is_read {
            self.cluster_time.now_ns()
        } else {
            0
        };
        PushTime { unix_ns: now_unix_ns(), cluster_ns }
    }

    /// Calls `change` on the shard. Then carries out the actions that the shard has put into its outbox.
    fn act<T>(self: &Arc<Self>, change: impl FnOnce(&mut Shard, &mut Outbox) -> T) -> T {
        if self.peers.is_idle.get() {
            self.shard.write().handle_time(self.peers.task_time());
        }
        let done = self.shard.change(change);
        self.dispatch();
        self.follow_up();
        done
    }

    /// Like [`Worker::act`], for a push or a poll. These need no monotonic clock, and often leave the outbox empty.
    fn act_quickly<T>(self: &Arc<Self>, change: impl FnOnce(&mut Shard, &mut Outbox) -> T) -> T {
        let (done, has_actions) = self.shard.change(|shard, out| (change(shard, out), !out.is_empty()));
        if has_actions {
            self.dispatch();
            self.follow_up();
        } else {
            self.shard.request_flush();
        }
        done
    }

    /// Like [`Worker::act`], for a change that only passes traffic on. It starts no timer and needs no flush.
    fn pass_on<T>(self: &Arc<Self>, change: impl FnOnce(&mut Shard, &mut Outbox) -> T) -> T {
        let done = self.shard.change(change);
        self.dispatch();
        done
    }

    fn follow_up(&self) {
        // A flush resumes the ticks itself.
        if !self.shard.request_flush() {
            self.resume_ticks();
        }
    }

    /// Runs `work` to completion: flushes its messages at once, unless other tasks are ready to add theirs.
    #[inline]
    fn flushing<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        let (done, must_flush) = self.shard.hold_flush(work);
        if must_flush {
            self.flush();
        }
        done
    }

    /// Runs each poll of `work` in [`Worker::flushing`].
    fn with_flushes<F: Future + Unpin>(self: &Arc<Self>, mut work: F) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| self.flushing(|| Pin::new(&mut work).poll(cx)))
    }

    /// Seals and commits the open blocks.
    fn flush(self: &Arc<Self>) {
        self.shard.change(Shard::flush);
        self.dispatch();
        self.resume_ticks();
    }

    /// Evicts history whenever the rest of the process needs its memory.
    async fn keep_giving_room(self: Arc<Self>) {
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

    /// Frees and announces retained values when they expire, and evicts those that must give way. Otherwise they would keep
    /// other shards from storing theirs.
    async fn keep_expiring(self: Arc<Self>) {
        loop {
            let now = self.cluster_time.now_ns();
            let announced = self.act(|shard, out| {
                shard.handle_time(self.peers.now());
                let time = PushTime { unix_ns: now_unix_ns(), cluster_ns: now };
                shard.announce_expired(time, out).into_iter().chain(shard.evict_values(time, out)).min()
            });
            let Some(next) = self.shard.write().expire_values(now).into_iter().chain(announced).min() else {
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
    async fn keep_flushing(self: Arc<Self>) {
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
    async fn keep_heartbeats(self: Arc<Self>) {
        loop {
            if self.shard.read().subscriptions() + self.shard.read().delivery().subscriptions() == 0 {
                self.readers.opened.notified().await;
            }
            tokio::time::sleep(HEARTBEAT_PERIOD / HEARTBEAT_PARTS).await;
            self.act(Shard::handle_heartbeat);
        }
    }

    /// Carries out the actions that the shard has requested. Subscribers wake before pushes complete. So a message is
    /// on its way to its subscribers before the producer gets its answer.
    fn dispatch(self: &Arc<Self>) {
        self.shard.take_actions(|outbox| {
            self.send_posts(outbox);
            if !outbox.wake.is_empty() {
                self.readers.wake(outbox.wake.drain(..));
            }
            if outbox.has_link_actions() {
                self.replication.dispatch(&self.shard.read(), outbox);
                self.peers.dispatch(outbox);
                self.dispatch_relays(outbox);
            }
            if std::mem::take(&mut outbox.has_new_wants) {
                self.readers.opened.notify_one();
                self.look_after_upstreams();
            }
            if std::mem::take(&mut outbox.has_expiring_values) {
                self.has_expiring_values.notify_one();
            }
            if std::mem::take(&mut outbox.wants_floors) {
                self.hub.wants_floors.notify_one();
            }
            // The remaining actions change the shard again, so its earlier frames must be on their way by now.
            take_each(&mut outbox.cut, |id| self.cut(id));
            take_each(&mut outbox.replies, |reply| self.reply(reply.ticket.waits, reply.outcome));
            take_each(&mut outbox.handed, |handed| _ = self.take_handed(handed));
            if std::mem::take(&mut outbox.has_recovered) {
                self.handle_recovered();
            }
        });
        self.resume_histories();
    }

    fn send_posts(&self, outbox: &mut Outbox) {
        let posts = self.shard.write().take_posts(&|| self.cluster_time.now_ns(), outbox);
        for (to, post) in posts {
            #[expect(clippy::indexing_slicing, reason = "every worker of the node has an inbox")]
            // The send fails only when the node stops.
            let _ = self.inboxes[usize::from(to.0)].send(ToWorker::Post(post));
        }
    }
}

/// In each period of this length, every subscription gets at least one frame from its node.
const HEARTBEAT_PERIOD: Duration = Duration::from_millis(900);
#[expect(clippy::cast_possible_truncation, reason = "a small constant")]
const HEARTBEAT_PARTS: u32 = broky_delivery::HEARTBEAT_SLOTS as u32;

/// The shortest and the longest pause between two searches for expired values. A newer value may expire sooner than all
/// known ones.
const EXPIRY_PAUSE_MIN: Duration = Duration::from_millis(10);
const EXPIRY_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Empties a list of actions. Most lists are empty, and then cost less than with `drain` alone.
#[inline]
fn take_each<T>(actions: &mut Vec<T>, carry_out: impl FnMut(T)) {
    if !actions.is_empty() {
        actions.drain(..).for_each(carry_out);
    }
}

/// Runs a closure on drop. A task uses it to clean up when the task ends or is aborted.
struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// The wall clock, in Unix nanoseconds.
pub(crate) fn now_unix_ns() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}
