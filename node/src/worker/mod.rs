//! A worker: one thread with a shard and its share of the client connections. Workers share no state. They exchange
//! whole blocks and whole requests through their inboxes.
//!
//! A worker consists of components. Each has its own file, and only the code in that file can change its fields. The
//! methods of [`Worker`] are the steps that need several components, or that start tasks.
//!
//! Clients reach a worker through a [`Session`], other threads through its [`Inbox`], and other nodes through [`peer`].
//!
//! **Invariant:** this module knows no client protocol, and imports no gateway.

mod connection;
mod groups;
mod inbox;
mod latency;
mod own_shard;
mod peer;
mod publish;
mod readers;
mod request_bytes;
mod requests;
mod session;
mod spin;
mod stop;
mod subscriptions;
#[cfg(test)]
mod testing;
mod thread;

use std::rc::Rc;
use std::time::{SystemTime, UNIX_EPOCH};

use broky_shard::{Outbox, Shard, ShardId};

pub(crate) use self::peer::replicate::FromWorker;
pub(crate) use connection::{Connection, Gateway};
pub(crate) use groups::{Deletion, MemberCall, group_name, vbucket_of_group};
pub use groups::{GroupReport, MemberReport};
pub(crate) use inbox::{HeldLog, Inbox, ToWorker, WorkerStats};
pub(crate) use latency::Latencies;
pub(crate) use readers::Lag;
pub use readers::ReaderReport;
pub(crate) use session::{Arrival, Membership, PushCall, Session, SubscribeCall};
pub(crate) use stop::{StopWatch, shutting_down};
pub(crate) use thread::{WorkerConfig, spawn};

use self::peer::forward::Forwards;
use self::peer::relays::Relays;
use self::peer::replicate::Peers;
use connection::{Clients, ConnectionId};
use groups::{Groups, ResponseReceiver};
use own_shard::OwnShard;
use readers::Readers;
use requests::Pushes;
use spin::Spin;

/// The state of a worker thread.
struct Worker {
    shard: OwnShard,
    /// The inboxes of all workers, including this one.
    inboxes: Vec<Inbox>,
    clients: Clients,
    pushes: Pushes,
    readers: Readers,
    peers: Peers,
    forwards: Forwards,
    relays: Relays,
    groups: Groups,
    spin: Spin,
}

impl Worker {
    fn new(config: &WorkerConfig, shard: Shard) -> Self {
        Self {
            shard: OwnShard::new(shard),
            inboxes: config.inboxes.clone(),
            clients: Clients::new(config),
            pushes: Pushes::new(config),
            readers: Readers::default(),
            peers: Peers::new(config),
            forwards: Forwards::default(),
            relays: Relays::default(),
            groups: Groups::default(),
            spin: Spin::default(),
        }
    }

    fn id(&self) -> ShardId {
        self.shard.read().config().shard
    }

    /// Calls `change` on the shard. Then carries out the actions that the shard has put into its outbox.
    fn act<T>(self: &Rc<Self>, change: impl FnOnce(&mut Shard, &mut Outbox) -> T) -> T {
        if self.peers.is_idle.get() {
            self.shard.write().handle_time(self.peers.now());
        }
        let done = self.shard.change(change);
        self.dispatch();
        self.shard.request_flush();
        done
    }

    /// Seals and commits the open blocks whenever a flush is due.
    async fn keep_flushing(self: Rc<Self>) {
        loop {
            self.shard.flush_due().await;
            self.spin.note_work();
            self.shard.change(Shard::flush);
            self.dispatch();
        }
    }

    /// Sends regular heartbeats to the subscriptions. Each round wakes only one part of the subscriptions, so that the
    /// node does not send all heartbeats at once.
    async fn keep_heartbeats(self: Rc<Self>) {
        loop {
            if self.shard.read().delivery().subscriptions() == 0 {
                self.readers.opened.notified().await;
            }
            tokio::time::sleep(HEARTBEAT_PERIOD / HEARTBEAT_PARTS).await;
            self.act(|shard, out| shard.delivery_mut().handle_heartbeat(&mut out.wake));
        }
    }

    /// Carries out the actions that the shard has requested. Subscribers wake before pushes complete. So a message is
    /// on its way to its subscribers before the producer gets its answer.
    fn dispatch(self: &Rc<Self>) {
        self.shard.take_actions(|outbox| {
            self.send_posts(outbox);
            self.readers.wake(outbox.wake.drain(..));
            for id in outbox.cut.drain(..) {
                self.clients.cut(self.readers.connection_of(id));
            }
            self.peers.dispatch(outbox);
            self.dispatch_relays(outbox);
            if std::mem::take(&mut outbox.has_new_wants) {
                self.look_after_upstreams();
            }
            for reply in outbox.replies.drain(..) {
                self.reply(reply.ticket.waits, reply.outcome);
            }
        });
        self.shard.notify_room();
        self.resume_ticks();
    }

    fn send_posts(&self, outbox: &mut Outbox) {
        for (to, post) in self.shard.read().take_posts(outbox) {
            #[expect(clippy::indexing_slicing, reason = "every shard of the node has an inbox")]
            // The send fails only when the node stops.
            let _ = self.inboxes[usize::from(to.0)].send(ToWorker::Post(post));
        }
    }
}

/// In each period of this length, every subscription gets at least one frame from its node.
const HEARTBEAT_PERIOD: std::time::Duration = std::time::Duration::from_millis(900);
#[expect(clippy::cast_possible_truncation, reason = "a small constant")]
const HEARTBEAT_PARTS: u32 = broky_delivery::HEARTBEAT_SLOTS as u32;

/// Runs a closure on drop. A task uses it to clean up when the task ends or is aborted.
struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// The wall clock, in Unix nanoseconds.
fn now_unix_ns() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}
