//! A worker: a set of tasks with its share of the client connections. The first workers also have a shard each, which owns
//! vbuckets. Workers exchange requests and framed deliveries through their inboxes, and keep no copy of one another's
//! state.
//!
//! [`crate::threads`] runs one task of a worker at a time, but not always on the same thread. So a worker's cells are
//! atomic, and no task ever waits for one.
//!
//! The worker's [core](broky_host::worker) decides about requests, messages and subscriptions. The worker drives it: it passes
//! events to the core, and carries out the effects ([`Worker::dispatch`]).
//!
//! A worker consists of components. Each has its own file, and its methods borrow only the other components that they need. A
//! step of the core can have an effect on any component. So the code that runs such steps is in methods of [`Worker`].
//!
//! Clients reach a worker through a [`Session`], other threads through its [`Inbox`], and other nodes through [`peer`].
//!
//! **Invariant:** this module parses no client protocol, and imports no gateway.

mod bulk;
mod connection;
mod decoding;
mod errands;
mod excerpt;
mod groups;
mod in_transit;
mod inbox;
mod inboxes;
mod label;
mod life;
mod lists;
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
mod replies;
mod requests;
mod responders;
mod resumes;
mod retries;
mod search;
mod service;
mod session;
mod slice;
mod stream_progress;
mod subscriptions;
mod surroundings;
#[cfg(test)]
mod testing;
mod timers;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use broky_control::ClusterTime;
use broky_host::worker::OwnerTicket;
use broky_shard::{Outbox, Shard, ShardId};
use tokio::sync::Notify;

pub(crate) use self::logins::{PINGS_HEADER, PROXY_HEADERS};
pub(crate) use self::peer::peers::FromWorker;
pub(crate) use self::peer::shared::SharedLinks;
pub(crate) use self::retries::OlderRetries;
pub(crate) use connection::{Connection, Gateway};
pub(crate) use decoding::{QUICK_ELEMENTS_MAX, Turn, is_costly};
pub(crate) use errands::{Errand, Errands};
pub use excerpt::{Excerpt, FoundMessage};
pub(crate) use groups::MemberCall;
pub(crate) use in_transit::InTransit;
pub(crate) use inbox::{Counts, HeldLog, Inbox, ToWorker, WorkerStats};
pub(crate) use label::{Protocol, PublicId, client_name};
pub(crate) use life::{Ended, Start, WorkerConfig, run};
pub use load::{ConnectionReport, LoadReport, Usage};
pub(crate) use load::{Gauge, Selection};
pub(crate) use progress::Lag;
pub use progress::ReaderReport;
pub(crate) use recovery::{Recovered, Recovery};
pub(crate) use replies::Reply;
pub(crate) use responders::{Sought, common_prefix};
pub(crate) use resumes::{LatestCalls, Subscriber};
pub(crate) use search::Search;
pub(crate) use service::StopWatch;
pub(crate) use session::{Arrival, CallEnd, Leave, Membership, MqttCall, PushCall, PushTurn, Session, SubscribeCall};
pub(crate) use stream_progress::{StreamProgress, StreamTicket};

use self::peer::forward::Forwards;
use self::peer::peers::Peers;
use self::peer::relays::Relays;
use self::peer::replicate::Replication;
use crate::allowances::Allowances;
use crate::facts::Facts;
use crate::facts::shortages::Cause;
use connection::{Clients, ConnectionId};
use groups::{Groups, ResponseReceiver};
use inboxes::Inboxes;
use mqtt::Mqtt;
pub(crate) use mqtt::Traffic as MqttTraffic;
use openings::Openings;
use own_shard::{Core, Effects, OwnShard, Stepped};
use readers::Readers;
use recovery::Recoveries;
use replies::Replies;
use requests::Pushes;
use responders::Departed;
use resumes::Resumes;
use surroundings::{Clock, Surroundings};

/// The state of a worker.
struct Worker {
    shard: OwnShard,
    inboxes: Inboxes,
    clients: Clients,
    pushes: Pushes,
    readers: Readers,
    replies: Replies,
    resumes: Arc<Resumes>,
    openings: Arc<Openings>,
    lists: Arc<tokio::sync::Semaphore>,
    peers: Arc<Peers>,
    replication: Replication,
    forwards: Forwards,
    relays: Relays,
    groups: Groups,
    mqtt: Mqtt,
    departed: Departed,
    recoveries: Recoveries,
    last_older: retries::LastOlder,
    facts: Arc<Facts>,
    allowances: Arc<Allowances>,
    errands: Errands,
    cluster_time: Arc<ClusterTime>,
    /// Wakes [`Worker::keep_expiring`].
    has_expiring_values: Notify,
}

impl Worker {
    fn new(config: &WorkerConfig, mut shard: Shard, out: Outbox) -> Self {
        let clock = Clock::start();
        let peers = Arc::new(Peers::new(config, clock));
        // Timeouts can begin before the first tick.
        shard.handle_time(peers.now());
        Self {
            shard: OwnShard::new(shard, out, Surroundings::new(config, clock)),
            inboxes: Inboxes::new(config),
            clients: Clients::new(config),
            pushes: Pushes::new(config),
            readers: Readers::default(),
            replies: Replies::default(),
            resumes: Resumes::new(),
            openings: config.in_transit.openings.clone(),
            lists: config.in_transit.lists.clone(),
            peers,
            replication: Replication::default(),
            forwards: Forwards::default(),
            relays: Relays::default(),
            groups: Groups::new(config),
            mqtt: Mqtt::new(config),
            departed: Departed::default(),
            recoveries: Recoveries::default(),
            last_older: retries::LastOlder::new(config),
            facts: config.facts.clone(),
            allowances: config.allowances.clone(),
            errands: config.errands.clone(),
            cluster_time: config.cluster_time.clone(),
            has_expiring_values: Notify::new(),
        }
    }

    fn id(&self) -> ShardId {
        self.shard.read().config().shard
    }

    /// Calls `change` on the shard, and carries out the effects.
    fn act<T>(self: &Arc<Self>, change: impl FnOnce(&mut Shard, &mut Outbox) -> T) -> T {
        self.drive(|core, node, out| core.act(node, out, change))
    }

    /// Like [`Worker::act`], for a change that needs no monotonic clock, or brings its own time.
    fn act_quickly<T>(self: &Arc<Self>, change: impl FnOnce(&mut Shard, &mut Outbox) -> T) -> T {
        let done = self.pass_on(|core, node, out| core.act(node, out, change));
        self.follow_up();
        done
    }

    /// Runs any step of the core, and carries out the effects.
    fn drive<T>(self: &Arc<Self>, step: impl FnOnce(&mut Core, &mut Surroundings, &mut Effects) -> T) -> T {
        if self.peers.is_idle.get() {
            self.shard.write().handle_time(self.peers.task_time());
        }
        let done = self.pass_on(step);
        self.follow_up();
        done
    }

    /// Like [`Worker::drive`], for a step that only passes traffic on. Unless it stores messages, it starts no timer of the
    /// shard, and needs no flush.
    #[inline]
    fn pass_on<T>(self: &Arc<Self>, step: impl FnOnce(&mut Core, &mut Surroundings, &mut Effects) -> T) -> T {
        let Stepped { done, effects, has_stored } = self.shard.step(step);
        if let Some(effects) = effects {
            self.dispatch(effects);
        }
        self.resume_histories();
        if has_stored {
            self.follow_up();
        }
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
        self.pass_on(|core, node, out| core.act(node, out, Shard::flush));
        self.resume_ticks();
    }

    /// Carries out the effects of a step.
    fn dispatch(self: &Arc<Self>, mut effects: Box<Effects>) {
        let Effects { shard: outbox, woken_sources, answers, to_forwarders, forwards, .. } = &mut *effects;
        if !outbox.wake.is_empty() {
            self.readers.wake(&mut outbox.wake);
        }
        take_each(woken_sources, |ticket| match ticket {
            OwnerTicket::Group(ticket) => self.groups.polls.push(ticket),
            OwnerTicket::Mqtt(ticket) => self.mqtt.polls.push(ticket),
        });
        if outbox.has_link_actions() {
            self.replication.dispatch(&self.shard.read(), outbox);
            self.peers.dispatch(outbox);
            self.dispatch_relays(outbox);
        }
        take_each(answers, |answer| self.pushes.answer(answer.caller));
        take_each(to_forwarders, |(queue, outcome)| queue.push(outcome));
        take_each(forwards, |(member, part)| self.forward(member, part));
        self.notify_tasks(&mut effects);
        // The remaining actions change the shard again, so its earlier frames must be on their way by now.
        take_each(&mut effects.shard.cut, |id| self.cut(id));
        if std::mem::take(&mut effects.shard.has_recovered) {
            self.handle_recovered();
        }
        self.shard.recycle(effects);
    }

    #[inline]
    fn notify_tasks(self: &Arc<Self>, effects: &mut Effects) {
        if std::mem::take(&mut effects.is_rerouting) {
            self.pushes.rerouting.notify_one();
        }
        if std::mem::take(&mut effects.has_refused) {
            self.facts.shortages.note(Cause::Overload);
        }
        if std::mem::take(&mut effects.shard.has_new_wants) {
            self.readers.opened.notify_one();
            self.look_after_upstreams();
        }
        if std::mem::take(&mut effects.shard.has_expiring_values) {
            self.has_expiring_values.notify_one();
        }
        if std::mem::take(&mut effects.shard.wants_floors) {
            self.allowances.wants_floors.notify_one();
        }
    }
}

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
