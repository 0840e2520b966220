//! The crew on a fair queue: an operator changes the option `fair` while the workers run, and [`Turns`] judges each delivery.
//!
//! A suspect can take a place and a turn before its delivery. The rules do not see that, so they allow for each waiting job that
//! may be a suspect.

use std::collections::{BTreeMap, BTreeSet};

use broky_group::{Glance, Group};
use broky_proto::id::{Offset, Token};
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{GroupAction, GroupChange, JobState};
use bytes::Bytes;

use super::GROUP;
use super::coverage::{Case, CrewCoverage};
use super::rules::{find, require};
use crate::sim::checks::Broken;
use crate::sim::groups::all_rights;
use crate::sim::rng::Rng;

/// The random choices that only a fair crew makes.
pub(super) struct Tenants {
    rng: Rng,
    fair: &'static str,
}

/// The key_partitions at one coordinator.
#[derive(Default)]
pub(super) struct Turns {
    /// The value of the option.
    fair: String,
    /// The possible suspects at the latest change of the option. They keep a place from before it.
    earlier_suspects: BTreeSet<Offset>,
    /// The jobs that this coordinator has delivered.
    delivered: BTreeSet<Offset>,
    partitions: BTreeMap<Token, Partition>,
}

#[derive(Default)]
struct Partition {
    running: usize,
    waiting: usize,
    suspects: usize,
    has_inherited_run: bool,
    /// The key_partitions that have had a turn while this one could have run a job.
    passed_by: BTreeSet<Token>,
}

impl Tenants {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::stream(seed, "tenants");
        Self { fair: rng.pick(&["true", "1", "2", "3"]).unwrap(), rng }
    }

    pub(super) fn any_partition(&mut self) -> Bytes {
        self.rng.pick(&["large", "large", "large", "a", "b", "c", "d"]).unwrap().into()
    }

    /// The operator reads no response, and so repeats each update.
    pub(super) fn next_update(&mut self) -> Option<Request> {
        if self.rng.chance(10) {
            self.fair = self.rng.pick(&["false", "true", "1", "2", "3"]).unwrap();
        }
        self.rng.chance(80).then(|| {
            Request::Change(GroupChange {
                group: GROUP.to_owned(),
                action: GroupAction::Update.into(),
                options: [("fair".to_owned(), self.fair.to_owned())].into(),
                rights: Some(all_rights()),
                ..GroupChange::default()
            })
        })
    }
}

impl Turns {
    /// Call this when a group starts, and after each update.
    pub(super) fn read_option(&mut self, group: &Group, may_be_suspect: impl Fn(&Glance) -> bool) {
        let fair = BTreeMap::from(group.options().values()).remove("fair").unwrap();
        if fair != self.fair {
            self.fair = fair;
            self.earlier_suspects = group.glances().filter(may_be_suspect).map(|job| job.offset).collect();
            self.partitions.clear();
        }
    }

    /// Whether a key_partition is certainly below its limit.
    pub(super) fn has_free_place(&self, token: Token) -> bool {
        self.partitions.get(&token).is_none_or(|it| it.running + it.suspects < self.limit())
    }

    /// Judges one step. `before_flush` has the earlier jobs if the step is a flush.
    pub(super) fn follow(
        &mut self,
        before_flush: Option<&[Glance]>,
        jobs: &[Glance],
        may_be_suspect: impl Fn(&Glance) -> bool,
        coverage: &mut CrewCoverage,
    ) -> Result<(), Broken> {
        let is_new_run = |job: &&Glance| {
            let has_waited = |before| find(before, job.offset).is_none_or(|old| old.state != JobState::Running);
            job.state == JobState::Running && before_flush.is_some_and(has_waited)
        };
        let deliveries: Vec<_> = jobs.iter().filter(is_new_run).collect();
        self.delivered.extend(deliveries.iter().map(|job| job.offset));
        if self.fair == "false" {
            return Ok(());
        }
        let limit = self.limit();
        let mut before = std::mem::take(&mut self.partitions);
        self.count(jobs, &may_be_suspect);
        for job in deliveries.iter().filter(|job| !self.earlier_suspects.contains(&job.offset)) {
            let running = self.partitions[&job.token].running;
            require(running <= limit, "partition limit", || format!("{job:?} is run {running} of at most {limit}"))?;
        }
        for (token, partition) in &mut self.partitions {
            let is_held_back = before_flush.is_some() && partition.waiting > 0 && partition.running >= limit;
            coverage.count_if(Case::AtLimit, is_held_back);
            coverage.count_if(Case::AtInheritedLimit, is_held_back && partition.has_inherited_run);
            let Some(old) = before.remove(token).filter(|old| old.wants_turn(limit)) else { continue };
            if !partition.wants_turn(limit) || deliveries.iter().any(|job| job.token == *token) {
                continue;
            }
            partition.passed_by = old.passed_by;
            for job in deliveries.iter().filter(|job| !may_be_suspect(job)) {
                coverage.count(Case::TurnAwaited);
                require(partition.passed_by.insert(job.token), "partitions take turns", || {
                    format!("{job:?} has a second turn while partition {token} waits")
                })?;
            }
        }
        Ok(())
    }

    fn limit(&self) -> usize {
        self.fair.parse().unwrap_or(usize::MAX)
    }

    fn count(&mut self, jobs: &[Glance], may_be_suspect: impl Fn(&Glance) -> bool) {
        for job in jobs.iter().filter(|job| !job.is_unread) {
            let partition = self.partitions.entry(job.token).or_default();
            if job.state == JobState::Running {
                partition.running += 1;
                partition.has_inherited_run |= !self.delivered.contains(&job.offset);
            } else if job.state == JobState::Waiting {
                partition.waiting += 1;
                partition.suspects += usize::from(may_be_suspect(job));
            }
        }
    }
}

impl Partition {
    fn wants_turn(&self, limit: usize) -> bool {
        self.waiting > 0 && self.suspects == 0 && self.running < limit
    }
}
