//! The steward: the duties of the raft leader besides replication. It writes the initial cluster state (the *seed*)
//! into a new raft log. It adds registered processes to the raft group, and removes the others. And it proposes the
//! next moves of replicas and vbucket leaders, lets long-dead nodes leave, and raises the feature level.
//!
//! The steward is level-triggered: each round compares the current state with the desired one, and takes one step. So a
//! lost step, or the unfinished work of an earlier leader, does no harm.

mod handover;
pub(crate) mod stopping;
pub(crate) mod voters;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broky_proto::id::{Epoch, MapVersion, NodeId, VBucketId};
use broky_proto::time::Timestamp;
use broky_ring::command::{Command, Effect, Outcome};
use broky_ring::lineage::first_lineage;
use broky_ring::map::VBucket;
use broky_ring::resignations::Resignations;
use broky_ring::state::MoveLimits;
use openraft::{ChangeMembers, LogIdOptionExt as _};
use tokio::time::Instant;

use self::voters::{Change, View};
use crate::config::ControlConfig;
use crate::gossip::Gossip;
use crate::liveness::Monitor;
use crate::local_node::LocalNode;
use crate::peer::Peers;
use crate::raft::group::RaftGroup;
use crate::raft::groups::Groups;
use crate::raft::propose::ProposeError;
use crate::raft::types::{Answer, Machine, Metrics, RaftId, Request};
use crate::timing;

/// A member of the raft group that lacks at most this many log entries counts as caught up.
const LAG_MAX: u64 = 50;

/// The parts that the steward, a handover and the question whether a node may stop need.
pub(crate) struct Duties {
    pub(crate) config: Arc<ControlConfig>,
    pub(crate) node: Arc<LocalNode>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) monitor: Arc<Monitor>,
}

/// Runs the steward whenever this process is the raft leader. Never returns.
pub(super) async fn keep_in_order(duties: Arc<Duties>, group: Arc<RaftGroup>) {
    let mut map = group.replicated.map();
    let mut metrics = group.raft.server_metrics();
    let mut steward = Steward::new(duties, group.clone());
    loop {
        tokio::select! {
            _ = map.changed() => {}
            _ = metrics.changed() => {}
            () = group.steward_due.notified() => {}
            // Raft does not notify the steward of every change, so the steward also checks at intervals.
            () = steward.rest() => {}
        }
        if !group.is_leader() {
            steward = Steward::new(steward.duties, steward.group);
            continue;
        }
        while steward.step().await.unwrap_or_else(|error| {
            tracing::debug!(%error, "the control plane cannot be put in order now");
            false
        }) {}
    }
}

struct Steward {
    duties: Arc<Duties>,
    group: Arc<RaftGroup>,
    /// Raft members that belong to no registered process, each with the time when the steward first found it
    /// unregistered.
    unregistered: BTreeMap<RaftId, Instant>,
    /// The raft ids that this steward has seen registered. An id loses its registration when an operator removes its
    /// node, or when a newer process takes its node name. The steward removes such an id from the raft group at once.
    /// An id that was never seen registered gets some time to register.
    registered: BTreeSet<RaftId>,
    /// The situation in which the steward last found nothing to move. The steward looks for moves again in another one.
    settled: Option<Situation>,
    /// The epoch of each vbucket, and when the steward noticed the change to this epoch. The time is `None` until the
    /// steward sees a change.
    epochs: BTreeMap<VBucketId, (Epoch, Option<Instant>)>,
    /// When the steward last saw each living node with a replica outside the ISR.
    behind: BTreeMap<NodeId, Instant>,
    resignations: Resignations,
    /// The times of `resignations` count from this moment.
    begun: Instant,
}

/// The facts on which the moves depend.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Situation {
    version: MapVersion,
    /// The number of vbuckets that keep their copies until their leaders release them. A release changes no map.
    unreleased: usize,
}

/// The raft leader's next step to bring the cluster into its desired state.
enum Next {
    /// Hand over the lead of the raft group to one of these voters, because this node is being drained, set aside or blocked.
    Resign(BTreeSet<RaftId>),
    /// Change the members or the voters of the raft group.
    Change(Change),
    /// Propose moves that bring replicas and vbucket leaders to their planned nodes.
    Move,
}

impl Steward {
    fn new(duties: Arc<Duties>, group: Arc<RaftGroup>) -> Self {
        Self {
            duties,
            group,
            unregistered: BTreeMap::new(),
            registered: BTreeSet::new(),
            settled: None,
            epochs: BTreeMap::new(),
            behind: BTreeMap::new(),
            resignations: Resignations::default(),
            begun: Instant::now(),
        }
    }

    /// Sleeps until the steward's next round. A steward without work sleeps longer while the cluster is stable (quiet
    /// mode).
    async fn rest(&mut self) {
        let is_settled = self.settled.is_some_and(|settled| settled.unreleased == 0 && settled == self.situation());
        let is_done = !self.group.is_leader() || is_settled && matches!(self.next_step(), Next::Move);
        if is_done {
            self.duties.groups.quiet.rest(timing::HEARTBEAT).await;
        } else {
            timing::rest(timing::HEARTBEAT).await;
        }
    }

    /// Takes one step. Returns false when there is nothing to do now.
    async fn step(&mut self) -> Result<bool, ProposeError> {
        if !self.group.is_seeded() {
            let Some(seed) = &self.group.seed else { return Ok(false) };
            self.group.write(Request::seed(seed.clone())).await?;
            return Ok(true);
        }
        // Older nodes may still apply this log. Before the level has risen, no process registers either.
        if self.duties.node.map().level() < self.duties.config.oldest_level {
            return Ok(false);
        }
        // A new raft leader may not have applied every committed entry yet, so it may propose a command that is based
        // on outdated state. The state machine validates each command against the current state, and rejects a command
        // that no longer fits.
        match self.next_step() {
            Next::Resign(successors) => {
                self.duties.resign(&self.group, |id| successors.contains(id)).await;
                // If the handover failed, this node still leads the raft group. So it must propose the moves of
                // replicas, including the moves that drain this node.
                if self.group.is_leader() { self.move_on().await } else { Ok(false) }
            }
            Next::Change(change) => self.change(change).await.map(|()| true),
            Next::Move => Ok(self.raise_level().await? || self.move_on().await? || self.remove_dead_node().await?),
        }
    }

    fn next_step(&mut self) -> Next {
        let metrics = self.group.metrics();
        let membership = metrics.membership_config.membership();
        let wanted = self.group.replicated.with(Machine::peers);
        let map = self.group.replicated.map().borrow().clone();
        let unregistered: BTreeSet<RaftId> =
            membership.nodes().map(|(id, _)| *id).filter(|id| !wanted.contains_key(id)).collect();
        self.unregistered.retain(|id, _| unregistered.contains(id));
        for id in unregistered {
            self.unregistered.entry(id).or_insert_with(Instant::now);
        }
        self.registered.retain(|id| wanted.contains_key(id) || self.unregistered.contains_key(id));
        self.registered.extend(wanted.keys().copied());
        let limit = self.group.patience.limit_for_all(timing::UNREGISTERED);
        let is_overdue =
            |(id, since): (&RaftId, &Instant)| (self.registered.contains(id) || since.elapsed() > limit).then_some(*id);
        let overdue = self.unregistered.iter().filter_map(is_overdue).collect();
        let caught_up = caught_up(&metrics);
        let view = View {
            me: self.group.raft_id,
            is_blocked: self.duties.monitor.is_blocked(),
            map: &map,
            wanted: &wanted,
            membership,
            caught_up: &caught_up,
            overdue: &overdue,
        };
        let successors = view.successors();
        if !successors.is_empty() {
            return Next::Resign(successors);
        }
        view.next_change().map_or(Next::Move, Next::Change)
    }

    async fn change(&self, change: Change) -> Result<(), ProposeError> {
        tracing::info!(?change, "the raft group changes");
        let change = match change {
            Change::Add(nodes) => ChangeMembers::AddNodes(nodes),
            Change::Update(nodes) => ChangeMembers::SetNodes(nodes),
            Change::Vote(voters) => ChangeMembers::ReplaceAllVoters(voters),
            Change::Remove(nodes) => ChangeMembers::RemoveNodes(nodes),
        };
        // `true` keeps former voters as learners, so that they learn of the change. A separate change removes them.
        let changing = self.group.raft.change_membership(change, true);
        match tokio::time::timeout(self.group.patience.limit_for_all(timing::COMMIT), changing).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => {
                tracing::debug!(%error, "the raft group was not changed");
                Err(ProposeError::Unknown)
            }
            Err(_) => Err(ProposeError::Unknown),
        }
    }

    /// Raises the cluster's feature level when all nodes have a higher one. Returns whether it has.
    async fn raise_level(&self) -> Result<bool, ProposeError> {
        // A founder that has not registered yet may have an older release.
        let Some(me) = self.duties.node.me().filter(|_| self.unregistered.is_empty()) else { return Ok(false) };
        self.group
            .raise(|map| self.duties.monitor.evidence().heard().common_level(map, me, self.duties.config.level))
            .await
    }

    /// Lets a dead node without copies and without a vote leave. Returns whether one has left.
    async fn remove_dead_node(&self) -> Result<bool, ProposeError> {
        let voters = self.group.voters();
        let departure = self.group.replicated.with(|machine| {
            machine.state().next_departure(|node| machine.raft_id(node).is_some_and(|id| voters.contains(&id)))
        });
        let Some(command @ Command::Leave { member }) = departure else { return Ok(false) };
        let map = self.group.replicated.map().borrow().clone();
        let answer = self.group.write(Request::Command(command)).await?;
        let has_left = answer == Answer::Outcome(Outcome::Node(Ok(Effect::Changed)));
        if has_left {
            tracing::warn!(node = map.name_of(member.node), "a dead node without copies has left the cluster");
        }
        Ok(has_left)
    }

    /// Proposes the next moves of replicas and vbucket leaders. Returns whether the map has changed.
    async fn move_on(&mut self) -> Result<bool, ProposeError> {
        let situation = self.situation();
        if self.settled == Some(situation) {
            return Ok(false);
        }
        let mut unsettled = self.unsettled();
        unsettled.extend(self.awaiting_copies());
        let now = Timestamp::default().plus(self.begun.elapsed());
        let map = self.group.replicated.map().borrow().clone();
        self.resignations.handle_map(now, &map);
        unsettled.extend(self.resignations.paused(now, &map));
        let limits = MoveLimits::for_vbuckets(self.epochs.len());
        let _planning = self.group.planning.lock().await;
        let moves = self.group.replicated.with(|machine| machine.state().next_moves_around(limits, &unsettled));
        for command in moves {
            self.group.write(Request::Command(command)).await?;
            // Pause between moves. Every node has to process each change of the map, so a burst of changes would delay
            // pushes.
            tokio::time::sleep(timing::MOVE_PACE).await;
        }
        if self.version() == situation.version {
            // There was nothing to move, or every move was rejected. So skip the planning until the map changes, unless
            // `unsettled` has entries. Those vbuckets may change their leader only after a delay.
            // No map change signals the end of that delay.
            self.settled = unsettled.is_empty().then_some(situation);
            return Ok(false);
        }
        Ok(true)
    }

    /// Vbuckets that changed their leader less than [`timing::RETURN`] ago. The steward lets them keep the new leader
    /// for now, unless that leader is draining or must give up its replica.
    fn unsettled(&mut self) -> BTreeSet<VBucketId> {
        let map = self.group.replicated.map().borrow().clone();
        let mut unsettled = BTreeSet::new();
        for (id, &VBucket { epoch, lineage, .. }) in map.vbuckets() {
            // After a loss, the vbucket may just have got its leader from an earlier steward, or from a re-founding.
            let may_recover = lineage != first_lineage(map.cluster());
            let known = self.epochs.entry(id).or_insert_with(|| (epoch, may_recover.then(Instant::now)));
            if known.0 != epoch {
                *known = (epoch, Some(Instant::now()));
            }
            if known.1.is_some_and(|since| since.elapsed() < timing::RETURN) {
                unsettled.insert(id);
            }
        }
        unsettled
    }

    /// Vbuckets whose preferred leader has lacked any of its copies within the last [`timing::RETURN`]. A node that copies full
    /// logs evicts recent messages too. Consumer groups must store newer positions before they move there, or they report gaps.
    fn awaiting_copies(&mut self) -> Vec<VBucketId> {
        let map = self.group.replicated.map().borrow().clone();
        let now = Instant::now();
        for (_, vbucket) in map.vbuckets().filter(|(_, vbucket)| vbucket.leader.is_some()) {
            let living =
                vbucket.replicas.iter().filter_map(|node| map.alive(*node)).filter(|it| Some(*it) != map.aside());
            self.behind.extend(living.filter(|member| !vbucket.isr.contains(member)).map(|member| (member.node, now)));
        }
        self.behind.retain(|_, at| now - *at < timing::RETURN);
        let waits = |vbucket: &VBucket| {
            let leaders = vbucket.target.leader().zip(vbucket.leader);
            leaders
                .is_some_and(|(preferred, present)| preferred != present.node && self.behind.contains_key(&preferred))
        };
        map.vbuckets().filter(|(_, vbucket)| waits(vbucket)).map(|(id, _)| id).collect()
    }

    fn situation(&self) -> Situation {
        let unreleased = self.group.replicated.with(|machine| machine.state().unreleased().len());
        Situation { version: self.version(), unreleased }
    }

    fn version(&self) -> MapVersion {
        self.group.replicated.with(|machine| machine.state().map().version())
    }
}

/// The members of the raft group that lack at most [`LAG_MAX`] entries of the log.
fn caught_up(metrics: &Metrics) -> BTreeSet<RaftId> {
    let last = metrics.last_log_index.unwrap_or_default();
    let has_it = |(id, matched): (&RaftId, &Option<crate::raft::types::LogId>)| {
        matched.index().is_some_and(|index| index + LAG_MAX >= last).then_some(*id)
    };
    metrics.replication.iter().flatten().filter_map(has_it).collect()
}
