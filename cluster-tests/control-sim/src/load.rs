//! A stand-in for the shards and their clients. It follows the real map of each process, and proposes real ISR changes.
//!
//! A leader confirms a write when all members of its ISR run, are reachable, and follow it in its epoch. Copies move at once. A
//! new lineage continues from the best copy, when all replicas follow. The rules then show whether the control plane has ever
//! let two leaders confirm, or let a copy end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broky_control::DataLink;
use broky_proto::id::{Epoch, IsrVersion, Lineage, Member, Offset, VBucketId};
use broky_ring::command::{Command, IsrChange};
use broky_ring::lineage::first_lineage;
use broky_ring::map::{ClusterMap, VBucket};

use crate::process::Process;
use crate::rules::{Outcome, Write};
use crate::world::World;

/// A leader repeats a proposal after this many ticks.
const PROPOSE_TICKS: u32 = 10;

/// The data of one process.
#[derive(Default)]
pub(crate) struct Copies {
    pub(crate) logs: BTreeMap<VBucketId, Log>,
    proposals: BTreeMap<VBucketId, Proposal>,
    /// The replication links that have last carried a frame under a rule.
    pub(crate) links: Vec<Arc<DataLink>>,
    /// The map at the latest tick, once the process is registered.
    pub(crate) map: Option<Arc<ClusterMap>>,
    /// The [lead](crate::clocks) of the cluster clock when the process has first confirmed a write.
    pub(crate) lead_ns: Option<i64>,
}

/// A copy of a vbucket.
#[derive(Clone, Default)]
pub(crate) struct Log {
    /// The first offset of the lineage. `None` for a copy that no leader has opened.
    base: Option<Offset>,
    pub(crate) lineage: Lineage,
    pub(crate) epoch: Epoch,
    end: Offset,
    pub(crate) writes: Vec<Write>,
}

/// The ISRs that a leader has proposed on the basis of one version. Their members must have each write.
struct Proposal {
    expected: IsrVersion,
    members: BTreeSet<Member>,
    ticks: u32,
}

impl World {
    pub(crate) fn run_load(&mut self) -> Outcome {
        self.run_blocked_links();
        for at in 0..self.seats.len() {
            let Some((me, map)) = self.serving(at) else { continue };
            for (id, vbucket) in map.vbuckets().filter(|(_, vbucket)| vbucket.leader == Some(me)) {
                self.lead(at, &map, id, vbucket)?;
            }
        }
        Ok(())
    }

    /// The identity and the map of a registered process that is not paused.
    fn serving(&self, at: usize) -> Option<(Member, Arc<ClusterMap>)> {
        let process = self.process(at).filter(|process| !process.is_paused())?;
        process.me().zip(process.copies.map.clone())
    }

    fn copies(&mut self, at: usize) -> &mut Copies {
        &mut self.seats[at].process.as_mut().unwrap().copies
    }

    fn lead(&mut self, at: usize, map: &ClusterMap, id: VBucketId, vbucket: &VBucket) -> Outcome {
        if self.is_given_up(map, id) {
            self.reach("namesakes have replaced a whole ISR that still runs");
            return Ok(());
        }
        let followers = self.followers(at, map, id, vbucket);
        let base = map.first_offset(vbucket.lineage);
        let mut log = self.copies(at).logs.get(&id).cloned().unwrap_or_default();
        if log.base != Some(base) {
            let has_all = vbucket.replicas.iter().all(|node| followers.keys().any(|member| member.node == *node));
            if !has_all && vbucket.lineage != first_lineage(map.cluster()) {
                return Ok(());
            }
            let copies = followers.values().filter_map(|at| self.process(*at)?.copies.logs.get(&id));
            log = copies.max_by_key(|log| (log.epoch, log.end)).cloned().unwrap_or_default();
            if log.base != Some(base) {
                log = Log { base: Some(base), lineage: vbucket.lineage, end: base, ..log };
            }
        }
        log.epoch = vbucket.epoch;
        let proposed = self.propose_isr(at, map, id, followers.keys().copied().collect());
        if !vbucket.is_frozen() && vbucket.isr.iter().chain(&proposed).all(|member| followers.contains_key(member)) {
            let write = self.confirm(at, map, id, base..log.end, &log.writes)?;
            if self.copies(at).lead_ns.is_none() {
                self.copies(at).lead_ns = Some(self.lead_ns(self.process(at).unwrap()));
            }
            log.writes.push(write);
            log.end = log.end.plus(1);
        }
        for follower in followers.into_values() {
            let old = self.copies(follower).logs.insert(id, log.clone()).unwrap_or_default();
            if !log.writes.starts_with(&old.writes) {
                self.check_dropped(follower, &old.writes, "follows a leader without them")?;
            }
        }
        Ok(())
    }

    /// The leader at `at`, and the processes with a copy that follow it, each with its seat.
    fn followers(&self, at: usize, map: &ClusterMap, id: VBucketId, vbucket: &VBucket) -> BTreeMap<Member, usize> {
        let machine = |at| self.process(at).map(|process: &Process| process.machine).unwrap();
        let follows = |other: usize| {
            let (member, theirs) = self.serving(other)?;
            let agrees = theirs.cluster() == map.cluster()
                && theirs.vbucket(id).is_some_and(|it| it.epoch == vbucket.epoch && it.has_copy_at(member.node));
            let is_wanted = map.is_alive(member) && vbucket.has_copy_at(member.node);
            (agrees && is_wanted && self.network.connects(machine(at), machine(other))).then_some((member, other))
        };
        (0..self.seats.len()).filter_map(follows).collect()
    }

    /// Proposes the followers as the ISR, if that changes anything. Returns the members of the undecided proposals.
    fn propose_isr(&mut self, at: usize, map: &ClusterMap, id: VBucketId, isr: Vec<Member>) -> BTreeSet<Member> {
        let vbucket = map.vbucket(id).unwrap();
        let expected = vbucket.isr_version;
        let process = self.seats[at].process.as_mut().unwrap();
        let undecided = process.copies.proposals.remove(&id).filter(|proposal| proposal.expected == expected);
        let mut proposal = undecided.unwrap_or(Proposal { expected, members: BTreeSet::new(), ticks: 0 });
        let is_allowed = isr.len() >= usize::from(vbucket.min_isr) || vbucket.isr.iter().all(|it| isr.contains(it));
        if is_allowed && (isr != vbucket.isr || map.needs_release(vbucket)) {
            if proposal.ticks.is_multiple_of(PROPOSE_TICKS) {
                proposal.members.extend(&isr);
                let changes = vec![IsrChange { vbucket: id, epoch: vbucket.epoch, expected, isr }];
                process.propose(Command::AlterIsr { leader: vbucket.leader.unwrap(), changes });
            }
            proposal.ticks += 1;
        }
        let members = proposal.members.clone();
        process.copies.proposals.insert(id, proposal);
        members
    }
}
