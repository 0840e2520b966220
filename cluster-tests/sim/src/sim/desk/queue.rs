//! The groups of the desk: their options, their rate, and their state at the end of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::{GroupName, MemberId, vbucket_of};
use broky_proto::id::{Epoch, VBucketCount, VBucketId};
use broky_proto::job::ENQUEUED;
use broky_proto::time::Timestamp;
use broky_proto::v1::{JobState, Join};
use broky_ring::map::ClusterMap;

use super::coverage::Case;
use super::ledger::{Ledger, Owed};
use super::view::{Scene, View};
use super::{MEMORY_BYTES, PREFIX};
use crate::sim::checks::Broken;
use crate::sim::groups::all_rights;
use crate::sim::options::Options;
use crate::sim::rng::Rng;
use crate::sim::worker::WorkerId;

/// This group has many jobs for tomorrow, but stays below its own limit for long.
pub(super) const REMINDERS: usize = 0;
/// This group has the shared names and the schedules.
pub(super) const NAMES: usize = 1;
/// This group has a rate.
pub(super) const PACED: usize = 2;
/// This group meets its own limit, and has many dead letters.
pub(super) const SMALL: usize = 3;
/// The groups from this one on have no workers, and fill the memory.
pub(super) const NEIGHBOURS: usize = 4;

const SMALL_BYTES: usize = 64 << 10;
/// A slow commit can bring two deliveries this much closer.
const BURST: Duration = Duration::from_millis(50);
/// A job with a longer delay is not due in a run.
const FAR: Duration = Duration::from_secs(7_200);

pub(super) struct Queue {
    pub(super) definition: Join,
    /// The vbucket with the records.
    pub(super) vbucket: VBucketId,
    pub(super) workers: u64,
    /// The limit of the backlog without neighbours.
    pub(super) own_limit_bytes: usize,
    pub(super) drops: bool,
    pub(super) is_ordered: bool,
    /// Whether no worker can miss the deadline.
    pub(super) is_patient: bool,
    /// The time between two deliveries, in a group with a rate.
    pub(super) interval: Option<Duration>,
    pub(super) idle_max: Duration,
    pub(super) ledger: Ledger,
    /// The latest coordinator of each node.
    pub(super) views: BTreeMap<usize, View>,
    /// The highest epoch in which a coordinator has started.
    pub(super) epoch: Epoch,
    /// Whether the operator has asked for a seek into the past.
    pub(super) may_replay: bool,
    /// Whether a node has just rejected a producer's message, because it keeps unread ones for this group.
    pub(super) is_blamed: bool,
    /// The latest delivery of a group with a rate.
    sent: Option<(Timestamp, Epoch)>,
}

impl Queue {
    pub(super) fn all(options: &Options, rng: &mut Rng) -> Vec<Self> {
        let count = NEIGHBOURS + rng.pick(&[2, 3, 5]).unwrap();
        (0..count).map(|number| Self::draw(number, options, rng)).collect()
    }

    fn draw(number: usize, of_run: &Options, rng: &mut Rng) -> Self {
        let mode = rng.pick(&["round_robin", "round_robin", "key_affinity", "exclusive"]).unwrap();
        let drops = matches!(number, REMINDERS | SMALL) || rng.chance(600);
        let is_patient = rng.chance(500);
        let rate = rng.pick(&[4, 10]).filter(|_| number == PACED);
        let mut options = vec![
            ("mode", mode.to_owned()),
            ("start", "earliest".to_owned()),
            ("when_full", if drops { "drop_oldest" } else { "reject" }.to_owned()),
            ("ack_deadline_ms", if is_patient { "3600000" } else { "1000" }.to_owned()),
            ("max_attempts", rng.pick(&[0, 1, 3]).unwrap().to_string()),
            ("backoff_ms", rng.pick(&[0, 300]).unwrap().to_string()),
            ("backoff_max_ms", "1000".to_owned()),
        ];
        options.extend(rate.map(|rate: u32| ("rate", rate.to_string())));
        options.extend((number == SMALL).then(|| ("backlog_max", SMALL_BYTES.to_string())));
        let group = format!("{PREFIX}{number}");
        let vbuckets = VBucketCount::new(u32::try_from(of_run.vbuckets).unwrap()).unwrap();
        Self {
            vbucket: vbucket_of(&GroupName::new(&group).unwrap(), vbuckets),
            definition: Join {
                patterns: vec![format!("{group}.*").into()],
                group,
                options: options.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
                confirms_gaps: true,
                rights: Some(all_rights()),
                ..Join::default()
            },
            workers: if number >= NEIGHBOURS { 0 } else { 1 + u64::from(mode != "exclusive") },
            own_limit_bytes: if number == SMALL { SMALL_BYTES } else { MEMORY_BYTES / 4 },
            drops,
            is_ordered: mode != "round_robin",
            is_patient,
            interval: rate.map(|rate| Duration::from_secs(1) / rate),
            idle_max: Duration::from_millis(of_run.group_idle_ms),
            ledger: Ledger::default(),
            views: BTreeMap::new(),
            epoch: Epoch::default(),
            may_replay: false,
            is_blamed: false,
            sent: None,
        }
    }

    /// Ends all promises, because the group has lost its records, or has ended.
    pub(super) fn forget(&mut self, now: Timestamp) {
        self.ledger.forget(now);
        self.sent = None;
    }

    /// The coordinator that the newest map names, if it runs the group.
    pub(super) fn current(&self, map: &ClusterMap) -> Option<&View> {
        let epoch = map.vbucket(self.vbucket)?.epoch;
        self.views.values().find(|view| view.epoch == epoch)
    }

    /// Notes that a coordinator learns of the end of a member's call.
    pub(super) fn note_cut(&mut self, at: WorkerId, member: MemberId, now: Timestamp) {
        self.views.entry(at.node).and_modify(|view| _ = view.cuts.entry(member).or_insert(now));
    }

    /// Checks that a coordinator may send one job now.
    pub(super) fn check_rate(&mut self, scene: &mut Scene<'_>) -> Result<(), Broken> {
        let view = self.views.get_mut(&scene.at.node).unwrap();
        // A deposed coordinator can learn late of its last commit.
        if view.epoch < self.epoch {
            let is_second = std::mem::replace(&mut view.has_sent_late, true);
            return if is_second { Err(("rate", "a deposed coordinator sends two jobs".to_owned())) } else { Ok(()) };
        }
        let Some((before, epoch)) = self.sent.replace((scene.time, view.epoch)) else { return Ok(()) };
        scene.coverage.count_if(Case::PacedFailover, epoch != view.epoch);
        let gap = scene.time.since(before);
        // The monotonic clock of a node can be fast by 2 %.
        if (gap + BURST).mul_f64(1.03) >= self.interval.unwrap() {
            return Ok(());
        }
        Err(("rate", format!("a job follows {gap:?} after the previous one, not {:?}", self.interval)))
    }

    /// An owed job that the group lacks, or a job that its workers have not done yet.
    pub(super) fn unrest(&self, map: &ClusterMap, now: Timestamp) -> Option<String> {
        let name = &self.definition.group;
        let mut owed = self.ledger.owed.iter().filter(|(_, owed)| **owed != Owed::Offered);
        let Some(view) = self.current(map) else {
            return owed.next().map(|(place, _)| format!("group {name} does not run, and owes {place:?}"));
        };
        // A full backlog may leave jobs in the log. With workers and `drop_oldest`, only jobs that must stay can cause that.
        let has_victim = view.jobs.iter().any(|job| job.state == JobState::Dead && job.vbucket != ENQUEUED);
        let may_pause = view.is_paused && (!self.drops || self.workers == 0 || view.is_overfull && !has_victim);
        let is_unread = |owed: Owed| owed == Owed::Log && may_pause;
        if let Some((place, owed)) = owed.find(|(place, owed)| view.find(**place).is_none() && !is_unread(**owed)) {
            let facts = self.ledger.facts[place];
            return Some(format!(
                "group {name} (paused: {}) lacks {place:?} from its {owed:?}: {facts:?}",
                view.is_paused
            ));
        }
        let undone = view.jobs.iter().filter(|job| job.state != JobState::Dead && job.has_body && self.workers > 0);
        let mut undone = undone.map(|job| (job, self.ledger.facts[&(job.vbucket, job.offset)]));
        undone.find(|(_, facts)| facts.due < now.plus(FAR)).map(|job| format!("group {name} still has {job:?}"))
    }
}
