//! The committed records of a group, as the next coordinator finds them.

use std::collections::{BTreeMap, BTreeSet};

use broky_group::*;
use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::time::Timestamp;
use bytes::Bytes;
use prost::Message as _;

/// A message, by vbucket and offset.
pub(crate) type Place = (VBucketId, Offset);

/// One record of a batch.
#[derive(Clone, Debug)]
pub(crate) enum Record {
    Backlog(BacklogRecord),
    Progress(VBucketId, Progress),
    Roster(Roster),
}

#[derive(Clone, Default)]
pub(crate) struct Store {
    pub(crate) roster: Roster,
    pub(crate) progress: BTreeMap<VBucketId, Progress>,
    /// The records of the backlog, by name.
    pub(crate) backlog: BTreeMap<String, Bytes>,
}

/// The part of a `states/N` record that says which messages are settled.
#[derive(prost::Message)]
struct States {
    #[prost(bytes = "vec", tag = "2")]
    settled: Vec<u8>,
}

/// The wall clock of the tests is a fixed time ahead of the monotonic one.
pub(crate) fn clock(now: Timestamp) -> Clock {
    let unix_ns = 1_700_000_000_000_000_000 + i64::try_from(now.0).unwrap();
    Clock { now, unix_ns, cluster_ns: unix_ns, calendar_ns: unix_ns }
}

/// The records that a flush has requested, in the order of their commits.
pub(crate) fn batch(out: &Outbox) -> Vec<Record> {
    let progress = out.progress.iter().map(|(vbucket, progress)| Record::Progress(*vbucket, progress.clone()));
    let records = out.saved.iter().cloned().map(Record::Backlog).chain(progress);
    records
        .chain(out.roster.clone().map(Record::Roster))
        .chain(out.settled.iter().cloned().map(Record::Backlog))
        .collect()
}

impl Store {
    pub(crate) fn commit(&mut self, record: Record) {
        match record {
            Record::Backlog(BacklogRecord { name, payload }) if payload.is_empty() => drop(self.backlog.remove(&name)),
            Record::Backlog(BacklogRecord { name, payload }) => drop(self.backlog.insert(name, payload)),
            Record::Progress(vbucket, progress) => {
                assert_eq!(Progress::decode(&progress.encode()).as_ref(), Ok(&progress));
                self.progress.insert(vbucket, progress);
            }
            Record::Roster(roster) => self.roster = Roster::decode(&roster.encode()).unwrap(),
        }
    }

    pub(crate) fn take_over(&self, now: Timestamp, epoch: Epoch) -> Result<Group, RecordError> {
        let record =
            |(name, payload): (&String, &Bytes)| BacklogRecord { name: name.clone(), payload: payload.clone() };
        let backlog: Vec<_> = self.backlog.iter().map(record).collect();
        Group::take_over(clock(now), epoch, self.roster.clone(), self.progress.clone(), &backlog)
    }

    /// The unsettled messages that the next coordinator finds in the chunks.
    pub(crate) fn saved(&self) -> BTreeMap<Place, SavedMessage> {
        let listed = self.listed();
        let mut all = BTreeMap::new();
        for (name, payload) in &self.backlog {
            let Some(number) = name.strip_prefix(CHUNK_PREFIX) else { continue };
            let states = self.backlog.get(&format!("{STATES_PREFIX}{number}")).cloned().unwrap_or_default();
            let States { settled } = States::decode(states).unwrap();
            for (index, saved) in saved_messages(payload).unwrap().into_iter().enumerate() {
                let is_settled = settled.get(index / 8).is_some_and(|bits| bits >> (index % 8) & 1 == 1);
                let is_kept = || !listed.contains(&(saved.vbucket, saved.offset));
                let counts = |it: &Progress| saved.offset < it.floor() || saved.offset < it.kept_end && is_kept();
                if !is_settled && self.progress.get(&saved.vbucket).is_some_and(counts) {
                    all.insert((saved.vbucket, saved.offset), saved);
                }
            }
        }
        all
    }

    /// The unsettled messages that the progress lists.
    pub(crate) fn listed(&self) -> BTreeSet<Place> {
        let runs = self.progress.iter().flat_map(|(id, progress)| progress.unsettled.iter().map(|run| (*id, *run)));
        runs.flat_map(|(id, run)| (0..run.count).map(move |index| (id, run.first.plus(index)))).collect()
    }

    /// The offsets that the next coordinator does not deliver.
    pub(crate) fn settled(&self) -> BTreeSet<Place> {
        let (saved, listed) = (self.saved(), self.listed());
        let passed = self.progress.iter().flat_map(|(id, progress)| (0..progress.end.0).map(|at| (*id, Offset(at))));
        passed.filter(|place| !saved.contains_key(place) && !listed.contains(place)).collect()
    }
}
