//! The jobs of one group over all its coordinators: which ones it must still have, and which requests have taken effect.
//!
//! A job is *owed* from its commit until a coordinator removes it for an allowed reason. A failover can undo a removal, and
//! a seek can bring a job back. Such a job is owed again when the group has saved it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::id::Offset;
use broky_proto::job::{DUE_MS, ENQUEUED, NAME};
use broky_proto::time::Timestamp;
use broky_proto::v1::Message;

use super::Place;
use super::callers::{NAMES, SCHEDULES};
use crate::sim::checks::Broken;

/// The content of a job, and its past.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Facts {
    /// 0 for the run of a schedule.
    pub(super) id: u64,
    pub(super) name: Option<&'static str>,
    pub(super) has_delay: bool,
    /// The job is not due before this true time.
    pub(super) due: Timestamp,
    pub(super) stored_at: i64,
    /// For a run: the id of its schedule, and its due time.
    pub(super) run: Option<(u64, i64)>,
    pub(super) was_dead: bool,
    /// For a job that an operator has tried to delete: whether a worker had it then.
    pub(super) deletion: Option<bool>,
}

/// The place from which the next coordinator gets an owed job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Owed {
    /// None yet: the group has an enqueued job, whose commit is unknown.
    Offered,
    Log,
    Records,
}

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) facts: BTreeMap<Place, Facts>,
    pub(super) owed: BTreeMap<Place, Owed>,
    /// The time at which the group has last lost its records, or has ended. Earlier requests are not judged.
    since: Timestamp,
    /// The job that each enqueue has added, by its id.
    effects: BTreeMap<u64, Option<Offset>>,
    cancelled: BTreeSet<Offset>,
    /// The runs that have begun.
    runs: BTreeMap<(u64, i64), Offset>,
}

impl Facts {
    pub(super) fn of(message: &Message) -> Self {
        let header = |name| std::str::from_utf8(message.headers.get(name)?).ok();
        let name = NAMES.into_iter().chain(SCHEDULES).find(|name| header(NAME) == Some(name));
        let schedule = || u64::from_be_bytes(*message.payload.first_chunk().unwrap());
        let run = header(DUE_MS).map(|due_ms| (schedule(), due_ms.parse().unwrap()));
        let id = message.ts_producer.cast_unsigned();
        let has_delay = message.delay_ms > 0;
        let is_later = has_delay && run.is_none();
        let due = if is_later { Timestamp(id).plus(Duration::from_millis(message.delay_ms)) } else { Timestamp(0) };
        Self { id, name, has_delay, due, stored_at: message.ts_broker, run, ..Self::default() }
    }
}

impl Ledger {
    pub(super) fn note_pushed(&mut self, place: Place, message: &Message) {
        if let Entry::Vacant(new) = self.facts.entry(place) {
            new.insert(Facts::of(message));
            self.owed.insert(place, Owed::Log);
        }
    }

    /// Excuses the jobs that the group cannot or need not read from the log any more.
    pub(super) fn lose_from_log(&mut self, is_lost: impl Fn(Place) -> bool) {
        self.owed.retain(|place, owed| *owed != Owed::Log || !is_lost(*place));
    }

    pub(super) fn forget(&mut self, now: Timestamp) {
        *self = Self { facts: std::mem::take(&mut self.facts), since: now, ..Self::default() };
    }

    /// Whether the rules apply to the request with this id.
    pub(super) fn judges(&self, id: u64) -> bool {
        self.since.0 < id
    }

    /// Notes that the committed records have a job.
    pub(super) fn check_saved(&mut self, place: Place) -> Result<(), Broken> {
        self.owed.insert(place, Owed::Records);
        if place.0 == ENQUEUED { self.check_effect(self.facts[&place].id, Some(place.1)) } else { Ok(()) }
    }

    /// Checks the confirmed outcome of an enqueue. `added` has the offset of the new job.
    pub(super) fn check_enqueued(&mut self, id: u64, is_named: bool, added: Option<Offset>) -> Result<(), Broken> {
        let Some(place) = added.filter(|_| self.judges(id)).map(|offset| (ENQUEUED, offset)) else {
            return self.check_effect(id, added);
        };
        // A named job can be replaced in the turn in which it has come.
        if self.facts.get(&place).map_or(!is_named, |facts| facts.id != id) {
            return Err(("enqueued once", format!("no coordinator has had the confirmed job {id} at {place:?}")));
        }
        self.owed.entry(place).and_modify(|owed| *owed = Owed::Records);
        self.check_effect(id, added)
    }

    pub(super) fn note_cancelled(&mut self, offset: Offset) {
        self.cancelled.insert(offset);
    }

    /// Checks a job that the application begins. With `may_repeat`, a due time of its schedule can come twice.
    pub(super) fn check_begun(&mut self, place: Place, may_repeat: bool) -> Result<(), Broken> {
        if place.0 != ENQUEUED {
            return Ok(());
        }
        let facts = self.facts[&place];
        if self.cancelled.contains(&place.1) {
            return Err(("cancelled never begins", format!("a worker begins {place:?}: {facts:?}")));
        }
        if let Some(run) = facts.run.filter(|(schedule, _)| self.judges(*schedule) && !may_repeat)
            && let Some(other) = self.runs.insert(run, place.1).filter(|other| *other != place.1)
        {
            return Err(("schedule", format!("the jobs {other} and {} have one due time: {facts:?}", place.1)));
        }
        self.check_effect(facts.id, Some(place.1))
    }

    fn check_effect(&mut self, id: u64, added: Option<Offset>) -> Result<(), Broken> {
        if !self.judges(id) {
            return Ok(());
        }
        let other = self.effects.insert(id, added).filter(|other| *other != added);
        other.map_or(Ok(()), |other| Err(("enqueued once", format!("request {id} has added {other:?} and {added:?}"))))
    }
}
