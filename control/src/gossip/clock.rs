//! Keeps this process's [cluster clock](broky_ring::clock) aligned, and reports wall clocks that differ.
//!
//! The answer to a join carries the clocks of its sender. So do both messages of each comparison of cluster maps
//! ([`crate::gossip`]). A cluster with correct wall clocks therefore sends no message for its clock, except when a process
//! starts. Nodes of version 0.3.0 or older ignore the clocks, and send none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broky_proto::id::{Incarnation, Member};
use broky_proto::peer_v1 as pb;
use broky_proto::time::Timestamp;
use broky_ring::clock::{ClusterClock, Reading, skews};
use broky_ring::map::Liveness;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::Gossip;
use crate::host::BoxFuture;
use crate::host::unix_time;
use crate::ids::{member, pb_member};
use crate::sync::lock;

/// The log and `broky status` name a node whose wall clock differs from the others by more than this.
pub(crate) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);
/// The wait before a node confirms a skew. Meanwhile further nodes may join, or step their wall clocks too.
const CONFIRM_AFTER: Duration = Duration::from_secs(2);

/// The cluster clock, for threads that take no lock. Without a control plane, it shows the time since its creation.
#[derive(Debug)]
pub struct ClusterTime {
    start: Instant,
    /// The reading at `start`.
    at_start_ns: AtomicI64,
}

impl Default for ClusterTime {
    fn default() -> Self {
        Self { start: Instant::now(), at_start_ns: AtomicI64::new(0) }
    }
}

impl ClusterTime {
    /// The present time on the cluster clock, in nanoseconds.
    pub fn now_ns(&self) -> i64 {
        self.at_start_ns.load(Ordering::Relaxed).saturating_add_unsigned(self.monotonic().0)
    }

    fn monotonic(&self) -> Timestamp {
        Timestamp::default().plus(self.start.elapsed())
    }
}

/// The clocks that this process knows.
#[derive(Default)]
pub(crate) struct Clocks {
    cluster: Mutex<ClusterClock>,
    time: Arc<ClusterTime>,
    /// For each living process: by how much its wall clock was ahead of the cluster clock with this origin.
    walls: Mutex<BTreeMap<Member, (Incarnation, i64)>>,
    /// Wakes [`keep_comparing`] when a peer has sent its clocks.
    heard: Notify,
}

impl Clocks {
    fn read(&self) -> Option<Reading> {
        lock(&self.cluster).read(self.time.monotonic())
    }

    fn change(&self, change: impl FnOnce(&mut ClusterClock, Timestamp)) {
        let mut clock = lock(&self.cluster);
        change(&mut clock, self.time.monotonic());
        if let Some(reading) = clock.read(Timestamp::default()) {
            self.time.at_start_ns.store(reading.cluster_ns, Ordering::Relaxed);
        }
    }
}

impl Gossip {
    pub(crate) fn cluster_time(&self) -> Arc<ClusterTime> {
        self.clocks.time.clone()
    }

    /// See [`Control::align_clock`](crate::Control::align_clock).
    pub(crate) async fn align_clock(self: &Arc<Self>, me: Member, begin: impl FnOnce(i64) -> i64) {
        if self.clocks.read().is_none() {
            self.exchange_clocks().await;
            self.clocks.change(|clock, now| clock.begin(now, me.incarnation, begin(wall_clock_ns())));
        }
        // Another process may have begun a clock at the same time. This exchange leaves both with the same one.
        self.exchange_clocks().await;
    }

    /// The clocks of this process, for a message to a peer. `None` before it has a cluster clock.
    pub(crate) fn own_clocks(&self) -> Option<pb::Clocks> {
        let Reading { origin, cluster_ns } = self.clocks.read()?;
        Some(pb::Clocks {
            cluster: self.node.cluster()?.0.to_vec().into(),
            sender: self.node.me().map(pb_member),
            origin: origin.0,
            cluster_ns,
            unix_ns: wall_clock_ns(),
        })
    }

    /// Handles the clocks of a peer. Ignores those of another cluster, such as an earlier one at the same addresses.
    pub(crate) fn handle_clocks(&self, clocks: Option<&pb::Clocks>) {
        let Some(clocks) = clocks.filter(|it| self.node.cluster().is_some_and(|ours| *it.cluster == ours.0)) else {
            return;
        };
        let reading = Reading { origin: Incarnation(clocks.origin), cluster_ns: clocks.cluster_ns };
        self.clocks.change(|clock, now| clock.handle_reading(now, reading));
        let Some(sender) = clocks.sender.as_ref().map(member) else { return };
        let map = self.node.map();
        let mut walls = lock(&self.clocks.walls);
        walls.retain(|member, _| map.is_alive(*member));
        walls.insert(sender, (reading.origin, clocks.unix_ns.saturating_sub(reading.cluster_ns)));
        self.clocks.heard.notify_one();
    }

    /// By how many seconds the wall clock of each living process is ahead of the others. Omits unknown wall clocks.
    pub(crate) fn clock_skews(&self) -> BTreeMap<Member, f64> {
        let (Some(me), Some(reading)) = (self.node.me(), self.clocks.read()) else { return BTreeMap::new() };
        let own = (me, wall_clock_ns().saturating_sub(reading.cluster_ns));
        let map = self.node.map();
        let walls = lock(&self.clocks.walls);
        let known = walls.iter().filter(|(member, (origin, _))| map.is_alive(**member) && *origin == reading.origin);
        let ahead_ns = known.map(|(member, (_, ahead_ns))| (*member, *ahead_ns)).chain([own]).collect();
        #[expect(clippy::cast_precision_loss, reason = "the milliseconds of an i64 of nanoseconds fit into a float")]
        let seconds = |ns: i64| (ns / 1_000_000) as f64 / 1e3;
        skews(&ahead_ns).into_iter().map(|(member, ns)| (member, seconds(ns))).collect()
    }

    /// The entries of [`Gossip::clock_skews`] beyond [`CLOCK_SKEW_MAX`]. A process in `reported` stays in the result down
    /// to half of that, so that a skew near the limit is reported once.
    fn skewed(&self, reported: &BTreeSet<Member>) -> BTreeMap<Member, f64> {
        let limit = |member: &Member| if reported.contains(member) { CLOCK_SKEW_MAX / 2 } else { CLOCK_SKEW_MAX };
        self.clock_skews().into_iter().filter(|(member, skew)| skew.abs() > limit(member).as_secs_f64()).collect()
    }

    /// Exchanges clocks with all living peers at once. Returns when each has answered or timed out.
    fn exchange_clocks(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let me = self.node.me().map(|me| me.node);
            let mut asking = JoinSet::new();
            for (_, node) in
                self.node.map().nodes().filter(|(id, node)| Some(*id) != me && node.liveness == Liveness::Alive)
            {
                let gossip = self.clone();
                let peer = node.addresses.peer.clone();
                asking.spawn(async move {
                    if let Err(error) = gossip.pull_map(&peer).await {
                        tracing::debug!(peer, %error, "clocks were not compared");
                    }
                });
            }
            asking.join_all().await;
        })
    }
}

/// Logs one warning for each process whose wall clock begins to differ from the others.
pub(crate) async fn keep_comparing(gossip: Arc<Gossip>) {
    let mut reported = BTreeSet::new();
    while !gossip.node.has_ended() {
        gossip.clocks.heard.notified().await;
        if gossip.skewed(&reported).keys().eq(&reported) {
            continue;
        }
        // The known wall clocks of a quiet cluster are minutes old.
        tokio::time::sleep(CONFIRM_AFTER).await;
        gossip.exchange_clocks().await;
        let skewed = gossip.skewed(&reported);
        let map = gossip.node.map();
        for (member, seconds_ahead) in skewed.iter().filter(|(member, _)| !reported.contains(*member)) {
            tracing::warn!(
                node = map.node(member.node).map(|node| node.name.as_str()),
                seconds_ahead,
                "the wall clock of a node differs from the others, so message times and seeks to a time are off: \
                 synchronize the clocks with NTP"
            );
        }
        reported = skewed.into_keys().collect();
    }
}

/// The wall clock, in Unix nanoseconds.
fn wall_clock_ns() -> i64 {
    i64::try_from(unix_time().as_nanos()).unwrap_or(i64::MAX)
}
