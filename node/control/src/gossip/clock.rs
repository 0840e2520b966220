//! Keeps this process's [cluster clock](broky_ring::clock) and calendar clock aligned, and reports wall clocks that differ.
//!
//! The answer to a join carries the clocks of its sender. So do both messages of each comparison of cluster maps
//! ([`crate::gossip`]). A cluster with correct wall clocks therefore sends no message for its clock, except when a process
//! starts.
//!
//! A process without a cluster clock answers with its vote instead. Each such process counts the [`Ballot`] by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use broky_proto::id::{Incarnation, Member};
use broky_proto::peer_v1 as pb;
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_ring::clock::{Ballot, ClusterClock, Reading, Stop, Vote, calendar_ns, median, skews};
use broky_ring::map::Liveness;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Gossip;
use crate::host::BoxFuture;
use crate::host::unix_time;
use crate::ids::{member, pb_member};
use crate::local_node::End;
use crate::sync::lock;
use crate::timing;

/// The log and `broky status` name a node whose wall clock differs from the others by more than this.
pub(crate) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);
/// The wait before a node confirms a skew. Meanwhile further nodes may join, or step their wall clocks too.
const CONFIRM_AFTER: Duration = Duration::from_secs(2);
/// Stands for the median wall clock of a process that knows only its own.
const NO_MEDIAN: i64 = i64::MIN;

/// The cluster clock, for threads that take no lock. Without a control plane, it shows the time since its creation.
#[derive(Debug)]
pub struct ClusterTime {
    start: Instant,
    /// The reading at `start`.
    at_start_ns: AtomicI64,
    /// The median wall clock at `start`, or [`NO_MEDIAN`].
    median_at_start_ns: AtomicI64,
    /// Wakes [`keep_calendar`] when the own wall clock differs from the median.
    differs: Notify,
}

impl Default for ClusterTime {
    fn default() -> Self {
        Self {
            start: Instant::now(),
            at_start_ns: AtomicI64::new(0),
            median_at_start_ns: AtomicI64::new(NO_MEDIAN),
            differs: Notify::new(),
        }
    }
}

impl ClusterTime {
    /// The present time on the cluster clock, in nanoseconds.
    pub fn now_ns(&self) -> i64 {
        self.at_start_ns.load(Ordering::Relaxed).saturating_add_unsigned(self.monotonic().0)
    }

    /// The calendar clock, when the wall clock of this process shows `unix_ns`.
    pub fn calendar_ns(&self, unix_ns: i64) -> i64 {
        let median_ns = self.median_at_start_ns().map(|ns| ns.saturating_add_unsigned(self.monotonic().0));
        let shown_ns = calendar_ns(unix_ns, median_ns);
        if shown_ns != unix_ns {
            self.differs.notify_one();
        }
        shown_ns
    }

    fn median_at_start_ns(&self) -> Option<i64> {
        Some(self.median_at_start_ns.load(Ordering::Relaxed)).filter(|ns| *ns != NO_MEDIAN)
    }

    /// The time that a clock has shown at `start`, if it shows `now_ns` at present.
    fn at_start(&self, now_ns: i64) -> i64 {
        now_ns.saturating_sub_unsigned(self.monotonic().0)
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
    /// The clocks in this process's saved file. Set when the process begins to vote.
    stop: OnceLock<Option<Stop>>,
    /// The wall clocks of the other living processes.
    walls: Mutex<BTreeMap<Member, Wall>>,
    /// Wakes [`keep_comparing`] when a peer has sent its clocks.
    heard: Notify,
}

/// The latest reading of a peer's wall clock.
struct Wall {
    origin: Incarnation,
    /// By how much it was ahead of the cluster clock with that origin.
    ahead_ns: i64,
    /// See [`ClusterTime::at_start`]. A network delay or a sleep of this machine only lowers it, and so makes no job early.
    at_start_ns: i64,
}

impl Clocks {
    fn read(&self) -> Option<Reading> {
        lock(&self.cluster).read(self.time.monotonic())
    }

    fn vote(&self) -> Option<Vote> {
        self.stop.get().filter(|_| self.read().is_none()).map(|stop| Vote::new(*stop, wall_clock_ns()))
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
    pub(crate) async fn align_clock(self: &Arc<Self>, me: Member, stop: Option<Stop>) -> Result<(), End> {
        self.clocks.stop.get_or_init(|| stop);
        let started = Instant::now();
        while self.clocks.read().is_none() {
            let ballot = self.ballot(self.exchange_clocks().await);
            if let Some(end) = self.node.watch_end().borrow().clone() {
                return Err(end);
            }
            let Some(own) = self.clocks.vote() else { break };
            // A deliberate bug that tests the simulation: the process follows its own wall clock.
            let result =
                if Bug::FollowOwnClock.is_planted() { Some(own.cluster_ns) } else { ballot.result(started.elapsed()) };
            let Some(cluster_ns) = result else {
                tokio::time::sleep(timing::RETRY).await;
                continue;
            };
            let seconds_late = own.cluster_ns.saturating_sub(cluster_ns) / 1_000_000_000;
            if stop.is_some() && seconds_late > 0 && !ballot.has_majority_for(cluster_ns) {
                tracing::warn!(
                    seconds_late,
                    "no majority of the wall clocks confirms the length of the stop, so times to live and delays may end late"
                );
            }
            self.clocks.change(|clock, now| clock.begin(now, me.incarnation, cluster_ns));
        }
        // Another process may have begun a clock at the same time. This exchange leaves both with the same one.
        self.exchange_clocks().await;
        Ok(())
    }

    /// The ballot of this process's vote and those of its peers.
    fn ballot(&self, mut votes: Vec<Vote>) -> Ballot {
        votes.extend(self.clocks.vote());
        let group = self.groups.joined();
        // At a founding, the map lacks the participants that have not registered yet.
        let members = group.iter().flat_map(|group| group.members()).map(|peer| peer.name);
        let names: BTreeSet<_> = self.node.map().nodes().map(|(_, node)| node.name.clone()).chain(members).collect();
        let voters = group.map(|group| group.voters().iter().filter(|id| **id != group.raft_id).count() + 1);
        Ballot { votes, nodes: names.len(), voters: voters.unwrap_or(names.len()) }
    }

    /// The vote of this process, for an answer to a peer. `None` before its registration, and when it has a cluster clock.
    pub(crate) fn own_vote(&self) -> Option<pb::ClockVote> {
        let Vote { cluster_ns, saved_ns } = self.clocks.vote()?;
        Some(pb::ClockVote { cluster: self.node.cluster()?.0.to_vec().into(), cluster_ns, saved_ns })
    }

    /// The vote in a peer's answer.
    fn vote_in(&self, answer: pb::PullMapResponse) -> Option<Vote> {
        let vote = answer.vote.filter(|it| self.node.cluster().is_some_and(|ours| *it.cluster == ours.0))?;
        Some(Vote { cluster_ns: vote.cluster_ns, saved_ns: vote.saved_ns })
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
        let wall = Wall {
            origin: reading.origin,
            ahead_ns: clocks.unix_ns.saturating_sub(reading.cluster_ns),
            at_start_ns: self.clocks.time.at_start(clocks.unix_ns),
        };
        self.update_walls(Some((sender, wall)));
        self.clocks.heard.notify_one();
    }

    /// Forgets the wall clocks of dead processes, adds a new reading, and finds the median.
    fn update_walls(&self, new: Option<(Member, Wall)>) {
        let map = self.node.map();
        let me = self.node.me();
        let time = &self.clocks.time;
        let mut walls = lock(&self.clocks.walls);
        walls.retain(|member, _| map.is_alive(*member));
        walls.extend(new.filter(|(sender, _)| Some(*sender) != me));
        let all = walls.values().map(|wall| wall.at_start_ns).chain([time.at_start(wall_clock_ns())]).collect();
        let previous_ns = time.median_at_start_ns().unwrap_or_else(|| time.at_start_ns.load(Ordering::Relaxed));
        let median_ns = median(all, previous_ns).filter(|_| !walls.is_empty());
        time.median_at_start_ns.store(median_ns.unwrap_or(NO_MEDIAN), Ordering::Relaxed);
    }

    /// By how many seconds the wall clock of each living process is ahead of the others. Omits unknown wall clocks.
    pub(crate) fn clock_skews(&self) -> BTreeMap<Member, f64> {
        let (Some(me), Some(reading)) = (self.node.me(), self.clocks.read()) else { return BTreeMap::new() };
        let own = (me, wall_clock_ns().saturating_sub(reading.cluster_ns));
        let map = self.node.map();
        let walls = lock(&self.clocks.walls);
        let known = walls.iter().filter(|(member, wall)| map.is_alive(**member) && wall.origin == reading.origin);
        let ahead_ns = known.map(|(member, wall)| (*member, wall.ahead_ns)).chain([own]).collect();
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

    /// Exchanges clocks with all living peers at once. When each has answered or timed out, returns their present votes.
    fn exchange_clocks(self: &Arc<Self>) -> BoxFuture<'_, Vec<Vote>> {
        Box::pin(async move {
            let me = self.node.me().map(|me| me.node);
            let mut asking = JoinSet::new();
            for (_, node) in
                self.node.map().nodes().filter(|(id, node)| Some(*id) != me && node.liveness == Liveness::Alive)
            {
                let gossip = self.clone();
                let peer = node.addresses.peer.clone();
                asking.spawn(async move {
                    let answer = gossip.ask_for_map(&peer, gossip.node.map().version()).await;
                    let answer = answer.map_err(|error| tracing::debug!(peer, %error, "clocks were not compared"));
                    let vote = gossip.vote_in(answer.ok()?)?;
                    Some(Vote { cluster_ns: gossip.clocks.time.at_start(vote.cluster_ns), ..vote })
                });
            }
            let votes = asking.join_all().await;
            let Timestamp(now_ns) = self.clocks.time.monotonic();
            let at_present = |vote: Vote| Vote { cluster_ns: vote.cluster_ns.saturating_add_unsigned(now_ns), ..vote };
            votes.into_iter().flatten().map(at_present).collect()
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

/// While the own wall clock differs from the median, asks the peers whether theirs have stepped too.
pub(crate) async fn keep_calendar(gossip: Arc<Gossip>) {
    while !gossip.node.has_ended() {
        gossip.clocks.time.differs.notified().await;
        gossip.exchange_clocks().await;
        gossip.update_walls(None);
        tokio::time::sleep(CONFIRM_AFTER).await;
    }
}

/// The wall clock, in Unix nanoseconds.
fn wall_clock_ns() -> i64 {
    i64::try_from(unix_time().as_nanos()).unwrap_or(i64::MAX)
}
