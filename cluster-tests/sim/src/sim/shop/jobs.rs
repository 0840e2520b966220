//! The rules for jobs. None comes before its due time, and each is done in the end. No taker gets a job that another one has
//! leased, acknowledged or given up.

use std::collections::BTreeMap;
use std::ops::Range;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{JobsResponse, MessagePlace, SettleKind};

use crate::sim::checks::{Broken, Place};

/// The jobs since the last loss of a vbucket, by their `ts_producer`.
#[derive(Default)]
pub(in crate::sim) struct JobRules {
    jobs: BTreeMap<i64, Job>,
    /// Whether a response has shown that the group exists.
    pub(super) has_group: bool,
}

#[derive(Default, Debug)]
struct Job {
    due: Timestamp,
    place: Option<Place>,
    /// The state that a response has confirmed: since when, and until when at least.
    withheld: Option<(State, Range<Timestamp>)>,
    /// A retry may take effect at any later time.
    is_retried: bool,
    is_done: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Leased,
    Acked,
    Dead,
}

impl JobRules {
    pub(super) fn note_pushed(&mut self, id: i64, due: Timestamp) {
        self.jobs.insert(id, Job { due, ..Job::default() });
    }

    pub(super) fn note_committed(&mut self, id: i64, place: Place) {
        self.jobs.entry(id).and_modify(|job| job.place = Some(place));
    }

    /// Notes that the group has reported a gap.
    pub(in crate::sim) fn note_gap(&mut self, vbucket: VBucketId, range: &Range<Offset>) {
        self.jobs
            .retain(|_, job| !job.place.is_some_and(|it| it.vbucket == vbucket && range.contains(&Offset(it.offset))));
    }

    /// No time after `horizon` has come.
    pub(super) fn check_due(&self, id: i64, horizon: Timestamp) -> Result<(), Broken> {
        let early = self.jobs.get(&id).filter(|job| horizon < job.due);
        early.map_or(Ok(()), |job| Err(("not early", format!("{job:?} comes {:?} early", job.due.since(horizon)))))
    }

    /// Checks a job that a taker has got during `call`, with a lease that lasts at least `until`.
    pub(super) fn check_taken(&mut self, id: i64, call: &Range<Timestamp>, until: Timestamp) -> Result<(), Broken> {
        let Some(job) = self.jobs.get_mut(&id) else { return Ok(()) };
        match &job.withheld {
            Some((_, time)) if time.start < call.start && call.end < time.end => {
                return Err(("withheld", format!("a taker gets {job:?} in {call:?}")));
            }
            Some((State::Acked | State::Dead, _)) => {}
            Some((State::Leased, _)) | None => job.withheld = Some((State::Leased, call.end..until)),
        }
        Ok(())
    }

    /// Notes that a worker sends a settlement.
    pub(super) fn note_settling(&mut self, id: i64, kind: SettleKind) {
        if let Some(job) = self.jobs.get_mut(&id).filter(|_| kind != SettleKind::Extend) {
            job.withheld.take_if(|(state, _)| *state == State::Leased);
            job.is_done |= kind == SettleKind::Ack;
        }
    }

    /// Notes that a response confirms a settlement.
    pub(super) fn note_settled(&mut self, id: i64, kind: SettleKind, now: Timestamp) {
        let is_final = |job: &&mut Job| kind == SettleKind::Ack || kind == SettleKind::DeadLetter && !job.is_retried;
        if let Some(job) = self.jobs.get_mut(&id).filter(is_final) {
            job.withheld =
                Some((if kind == SettleKind::Ack { State::Acked } else { State::Dead }, now..Timestamp(u64::MAX)));
        }
    }

    /// Notes the retry of all dead jobs, or of the one whose place this returns.
    pub(super) fn note_retry(&mut self, is_for_all: bool) -> Option<MessagePlace> {
        for job in self.jobs.values_mut() {
            let was_dead = job.withheld.take_if(|(state, _)| *state == State::Dead).is_some();
            job.is_retried |= is_for_all || was_dead;
            if was_dead && !is_for_all {
                return job.place.map(|it| MessagePlace { vbucket: it.vbucket.0.into(), offset: it.offset });
            }
        }
        None
    }

    /// One state in which no committed job is now.
    pub(super) fn lacking(&self, now: Timestamp) -> Option<&'static str> {
        let state = |job: &Job| match &job.withheld {
            Some((State::Acked, _)) => "finished job",
            Some((State::Dead, _)) => "dead job",
            Some((State::Leased, time)) if now < time.end => "running job",
            Some((State::Leased, _)) | None if now < job.due => "delayed job",
            Some((State::Leased, _)) | None if job.is_done => "finished job",
            Some((State::Leased, _)) | None => "waiting job",
        };
        let states: Vec<_> = self.jobs.values().filter(|job| job.place.is_some()).map(state).collect();
        ["finished job", "dead job", "running job", "delayed job", "waiting job"]
            .into_iter()
            .find(|it| !states.contains(it))
    }

    /// The place of a job that no worker has acknowledged, and that the group has not lost.
    pub(super) fn place_of_open(&self, id: i64) -> Option<MessagePlace> {
        let place = self.jobs.get(&id).filter(|job| !job.is_done)?.place?;
        Some(MessagePlace { vbucket: place.vbucket.0.into(), offset: place.offset })
    }

    /// Checks a list that was requested after the acknowledgement of a job's push.
    pub(super) fn check_listed(&self, id: i64, list: &JobsResponse) -> Result<(), Broken> {
        let missing = self.place_of_open(id).filter(|_| list.jobs.is_empty() && !list.has_unread);
        missing.map_or(Ok(()), |place| {
            Err(("a list has each acknowledged job", format!("job {id} at {place:?} is missing")))
        })
    }

    pub(super) fn undone(&self) -> Option<Broken> {
        self.jobs
            .values()
            .find(|job| job.place.is_some() && !job.is_done)
            .map(|job| ("all is settled", format!("{job:?} is missing")))
    }
}
