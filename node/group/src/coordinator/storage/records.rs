//! Stores and loads the state of a consumer group. The state consists of *records*, which are retained values: as in a
//! compacted topic, the last message of each key is kept.
//!
//! | key | value |
//! |---|---|
//! | `!system/group/NAME/roster` | the options and members |
//! | `!system/group/NAME/progress/N` | the positions in 32 vbuckets, from vbucket `32 * N` on |
//! | `!system/group/NAME/progress/table` | the offsets in the vbuckets that no `progress/N` has: see [`super::positions`] |
//! | `!system/group/NAME/progress/clock` | the group's own clock, and its time without members |
//! | `!system/group/NAME/jobs/N` | saved messages of the backlog |
//! | `!system/group/NAME/states/N` | which of these messages are settled, or have failed |
//! | `!system/group/NAME/ended` | a deleted group has lost messages, and the next group of its name must report that |
//!
//! All records of a group have the key_partition `!system/group/NAME`, so they are in one log, in order. In each push,
//! the roster comes after the positions. So a coordinator that finds a roster also finds a position for each vbucket
//! that the group reads. The exception is a recovery from a copy that lacks its older values.
//!
//! Positions that cursors have moved have the header `cursors`. The nodes do not count these records as traffic, or each round
//! of cursors could cause the next one.

use std::collections::BTreeMap;

use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Token, VBucketCount, VBucketId};
use broky_proto::job::ENQUEUED;
use broky_proto::system::{GROUP_ROUND_HEADER, PROGRESS, PROGRESS_CLOCK, ROSTER};
use broky_proto::v1::{ErrorCode, Message};
use bytes::Bytes;

use super::partition::partition_of;
use super::positions::Positions;
use crate::clock::Clock;
use crate::coordinator::driver::refusal;
use crate::coordinator::reading::expires_at;
use crate::group::{Group, GroupLoad};
use crate::options::{GroupName, Options};
use crate::outbox::Outbox;
use crate::progress::{CHUNK_PREFIX, STATES_PREFIX};
use crate::record::{BacklogRecord, Progress, Roster, StoredClock};

/// Releases up to 0.7.0 have left this record when they ended an idle group with messages.
pub(crate) const ENDED: &str = "ended";

/// The stored state of a group.
pub(crate) struct Records {
    pub(crate) roster: Roster,
    pub(crate) positions: Positions,
    pub(crate) progress: BTreeMap<VBucketId, Progress>,
    pub(crate) backlog: Vec<BacklogRecord>,
    clock: StoredClock,
}

/// A stored group that a coordinator continues.
pub(crate) struct Resumption {
    pub(crate) load: GroupLoad,
    positions: Positions,
    clock: StoredClock,
}

/// Removes the records from `out`, and returns the messages that store them and the records `positions`, in the order of
/// their commits.
pub(crate) fn take_records(group: &GroupName, positions: Vec<BacklogRecord>, out: &mut Outbox) -> Vec<Message> {
    let mut partition = partition_of(group);
    let mut messages = Vec::new();
    messages.extend(out.elapsed.take().map(|elapsed| partition.record(PROGRESS_CLOCK, elapsed.encode().into())));
    messages.extend(out.saved.drain(..).map(|saved| partition.record(saved.name, saved.payload)));
    let answers_round = std::mem::take(&mut out.has_cursors);
    for BacklogRecord { name, payload } in positions {
        let mut message = partition.record(name, payload);
        if answers_round {
            message.headers.insert(GROUP_ROUND_HEADER.to_owned(), Bytes::new());
        }
        messages.push(message);
    }
    messages.extend(out.roster.take().map(|roster| partition.record(ROSTER, roster.encode().into())));
    messages.extend(out.settled.drain(..).map(|settled| partition.record(settled.name, settled.payload)));
    messages
}

impl Records {
    /// Decodes the result of [`records_of`](super::partition::records_of). `None` when there is no roster: the group is new.
    pub(crate) fn decode(
        group: &GroupName,
        vbuckets: VBucketCount,
        found: &[BacklogRecord],
    ) -> Result<Option<Self>, Refusal> {
        let (mut roster, mut positions, mut backlog) = (None, Positions::default(), Vec::new());
        let mut progress = BTreeMap::new();
        let mut clock = StoredClock::default();
        for record @ BacklogRecord { name, payload } in found {
            let unreadable = |error| {
                let reason = format!("the record `{name}` cannot be read, so the group cannot continue: {error}");
                refusal(ErrorCode::Unspecified, group, reason)
            };
            if name == ROSTER {
                roster = Some(Roster::decode(payload).map_err(unreadable)?);
            } else if name == PROGRESS_CLOCK {
                clock = StoredClock::decode(payload).map_err(unreadable)?;
            } else if name.starts_with(PROGRESS) {
                positions.decode(record, &mut progress).map_err(unreadable)?;
            } else if name.starts_with(CHUNK_PREFIX) || name.starts_with(STATES_PREFIX) {
                backlog.push(record.clone());
            }
        }
        progress.retain(|id, progress| id.0 < vbuckets.get() || progress.is_enqueued && *id == ENQUEUED);
        let Some(roster) = roster else { return Ok(None) };
        // A lost position restarts at offset 0, so the group gets a gap for the messages that the log no longer has.
        for id in read_vbuckets(&roster.options, vbuckets) {
            progress.entry(id).or_default();
        }
        let clock = clock.beside(&roster);
        Ok(Some(Self { roster, positions, progress, backlog, clock }))
    }

    /// Begins to load the group at the time `now`.
    pub(crate) fn resume(self, now: Clock, epoch: Epoch) -> Resumption {
        let Self { roster, positions, progress, backlog, clock } = self;
        let own = Clock { unix_ns: clock.elapsed(now).unix_ns_at(now.cluster_ns), ..now };
        Resumption { load: GroupLoad::new(own, epoch, roster, progress, &backlog, expires_at), positions, clock }
    }
}

impl Resumption {
    /// Call this after the last step of `load`.
    pub(crate) fn finish(self, now: Clock) -> (Group, Positions) {
        let Self { load, positions, clock } = self;
        let mut group = load.finish();
        group.continue_clocks(now, clock.elapsed(now).idle);
        if !clock.has_extensions() {
            group.renew_leases();
        }
        (group, positions)
    }
}

/// The vbuckets that can have messages for a group.
fn read_vbuckets(options: &Options, vbuckets: VBucketCount) -> Vec<VBucketId> {
    if options.key_partitions().is_empty() {
        return vbuckets.iter().collect();
    }
    options.key_partitions().iter().map(|partition| vbuckets.vbucket_of(Token::of(partition, &[]))).collect()
}

#[cfg(test)]
mod tests {
    use broky_proto::id::Offset;

    use super::*;

    fn record(name: &str) -> BacklogRecord {
        BacklogRecord { name: name.to_owned(), payload: "1".into() }
    }

    #[test]
    fn batch_has_saved_jobs_positions_the_roster_and_then_settled_jobs() {
        let saved = vec![record("jobs/1")];
        let settled = vec![record("jobs/0")];
        let mut out = Outbox { saved, roster: Some(Roster::default()), settled, ..Outbox::default() };
        let group = GroupName::new("g").unwrap();
        let messages = take_records(&group, vec![record("progress/31")], &mut out);
        let keys: Vec<_> = messages.iter().map(|message| message.key.clone()).collect();
        assert_eq!(keys, ["jobs/1", "progress/31", "roster", "jobs/0"].map(|name| format!("!system/group/g/{name}")));
        assert!(messages.iter().all(|message| message.retain && message.key_partition == "!system/group/g"));
        assert!(take_records(&group, Vec::new(), &mut out).is_empty());
    }

    #[test]
    fn lost_positions_restart_at_zero_in_the_vbuckets_that_the_group_reads() {
        let (group, vbuckets) = (GroupName::new("g").unwrap(), VBucketCount::new(64).unwrap());
        let ends = |options, kept: &[(VBucketId, Progress)]| {
            let roster = Roster { options, ..Roster::default() }.encode().into();
            let page = Progress::encode_all(kept.iter().map(|(id, progress)| (*id, progress))).into();
            let found = [(ROSTER, roster), ("progress/1", page)];
            let found = found.map(|(name, payload)| BacklogRecord { name: name.to_owned(), payload });
            let progress = Records::decode(&group, vbuckets, &found).unwrap().unwrap().progress;
            progress.into_iter().map(|(id, progress)| (id.0, progress.end.0)).collect::<Vec<_>>()
        };
        let kept = (VBucketId(40), Progress { end: Offset(7), ..Progress::default() });
        let expected: Vec<_> = (0..64).map(|id| (id, if id == 40 { 7 } else { 0 })).collect();
        assert_eq!(ends(Options::default(), &[kept]), expected);

        let narrowed = Options::default().reading(vec!["*".into()], vec!["room".into()]);
        assert_eq!(ends(narrowed, &[]), [(vbuckets.vbucket_of(Token::of(b"room", b"")).0, 0)]);
    }

    #[test]
    fn only_the_positions_of_a_round_have_a_header() {
        let mut out = Outbox { has_cursors: true, ..Outbox::default() };
        for expected in [[1, 0], [0, 0]] {
            out.roster = Some(Roster::default());
            let messages = take_records(&GroupName::new("g").unwrap(), vec![record("progress/0")], &mut out);
            assert_eq!(messages.iter().map(|message| message.headers.len()).collect::<Vec<_>>(), expected);
        }
    }
}
