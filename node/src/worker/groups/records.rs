//! Stores and loads the state of a consumer group. The state consists of *records*, which are retained values: as in a
//! compacted topic, the last message of each key is kept.
//!
//! | key | value |
//! |---|---|
//! | `!system/group/NAME/roster` | the options and members |
//! | `!system/group/NAME/progress/N` | the positions in 32 vbuckets, from vbucket `32 * N` on |
//! | `!system/group/NAME/jobs/N` | saved messages of the backlog |
//! | `!system/group/NAME/states/N` | which of these messages are settled, or have failed |
//!
//! All records of a group have the key_partition `!system/group/NAME`, so they are in one log, in order. In each push,
//! the roster comes after the positions. So a coordinator that finds a roster also finds a position for each vbucket
//! that the group reads.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use broky_group::{BacklogRecord, CHUNK_PREFIX, GroupName, Outbox, Progress, Roster, STATES_PREFIX};
use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Token, VBucketCount, VBucketId};
use broky_proto::v1::{ErrorCode, Message, Outcome, OutcomeKind, PushRequest};
use broky_proto::wire::{Fields, stored_messages};
use broky_shard::ValueLimit;
use bytes::Bytes;
use prost::Message as _;

use super::join::refusal;
use super::running::Running;
use crate::worker::Worker;

/// Consumer groups store their state as retained values, under keys with this prefix.
pub(super) const PREFIX: &str = "!system/group/";
pub(super) const ROSTER: &str = "roster";
const PROGRESS: &str = "progress/";
/// One progress record holds the group's positions in this many vbuckets. Under load, most positions change between two
/// writes, so with one record per vbucket each write would push far more messages. Each record also has a memory
/// overhead.
const VBUCKETS_PER_RECORD: u16 = 32;
/// The shortest and the longest pause between two attempts to store records or dead letters.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(20);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// One push of records has at most this many bytes, unless it has only one record: 1 MiB.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// The stored state of a group.
pub(super) struct Records {
    pub(super) roster: Roster,
    pub(super) positions: Positions,
    pub(super) backlog: Vec<BacklogRecord>,
}

/// The positions of a group, as they were last stored.
#[derive(Clone, Default)]
pub(super) struct Positions(pub(super) BTreeMap<VBucketId, Progress>);

/// The key_partition of a group's records.
pub(super) fn key_partition(group: &GroupName) -> String {
    format!("{PREFIX}{group}")
}

/// The vbucket with the records of a group.
pub(crate) fn vbucket_of(group: &GroupName, vbuckets: VBucketCount) -> VBucketId {
    vbuckets.vbucket_of(Token::of(key_partition(group).as_bytes(), &[]))
}

/// An encoded `PushRequest` that removes the records with these names. The roster goes first, because a group without it
/// does not exist.
pub(super) fn removal_of(group: &GroupName, names: &[String]) -> Bytes {
    let (roster, others): (Vec<_>, Vec<_>) = names.iter().partition(|name| *name == ROSTER);
    let messages = roster.into_iter().chain(others).map(|name| record(group, name, Bytes::new())).collect();
    PushRequest { messages, ..PushRequest::default() }.encode_to_vec().into()
}

/// The message that stores the record `name`. An empty payload removes the record.
fn record(group: &GroupName, name: &str, payload: Bytes) -> Message {
    let partition = key_partition(group);
    let key = format!("{partition}/{name}").into();
    Message { key_partition: partition.into(), key, payload, retain: true, ..Message::default() }
}

/// The payload of a retained value, as a slice of it, and the time at which the leader stored the value.
fn payload_of(stored: &Bytes) -> Option<(Bytes, i64)> {
    let (_, message) = stored_messages(stored).next()?.ok()?;
    let fields = Fields::scan(message).ok()?;
    Some((stored.slice_ref(fields.payload.of(message)), fields.ts_broker))
}

impl Positions {
    /// Removes the records from `out`, and returns encoded `PushRequest`s that store them. Each request must be committed
    /// before the next one is pushed.
    pub(super) fn take_requests(&mut self, group: &GroupName, out: &mut Outbox) -> Vec<Bytes> {
        let changed: BTreeSet<u16> = out.progress.iter().map(|(vbucket, _)| vbucket.0 / VBUCKETS_PER_RECORD).collect();
        self.0.extend(out.progress.drain(..));
        let of_backlog = |BacklogRecord { name, payload }| record(group, &name, payload);
        let of_progress = |number| record(group, &format!("{PROGRESS}{number}"), self.encode(number).into());
        let messages = (out.saved.drain(..).map(of_backlog))
            .chain(changed.into_iter().map(of_progress))
            .chain(out.roster.take().map(|roster| record(group, ROSTER, roster.encode().into())))
            .chain(out.settled.drain(..).map(of_backlog));
        let (mut requests, mut bytes) = (Vec::<PushRequest>::new(), 0);
        for message in messages {
            bytes += message.encoded_len();
            match requests.last_mut().filter(|_| bytes <= REQUEST_BYTES_MAX) {
                Some(request) => request.messages.push(message),
                None => {
                    bytes = message.encoded_len();
                    requests.push(PushRequest { messages: vec![message], ..PushRequest::default() });
                }
            }
        }
        requests.into_iter().map(|request| request.encode_to_vec().into()).collect()
    }

    /// Encodes the payload of the record `progress/{number}`.
    fn encode(&self, number: u16) -> Vec<u8> {
        let first = number * VBUCKETS_PER_RECORD;
        let vbuckets = VBucketId(first)..=VBucketId(first + (VBUCKETS_PER_RECORD - 1));
        Progress::encode_all(self.0.range(vbuckets).map(|(vbucket, progress)| (*vbucket, progress)))
    }
}

impl Worker {
    /// The groups that have a roster in this vbucket, each with the roster's payload and the time of its last change.
    pub(super) fn rosters(&self, vbucket: VBucketId) -> Vec<(GroupName, Bytes, i64)> {
        let shard = self.shard.read();
        let roster = |(partition, key, stored): (&[u8], &[u8], &Bytes)| {
            key.strip_prefix(partition)?.strip_prefix(b"/").filter(|name| *name == ROSTER.as_bytes())?;
            let name = GroupName::new(std::str::from_utf8(partition.strip_prefix(PREFIX.as_bytes())?).ok()?).ok()?;
            payload_of(stored).map(|(payload, stored_at)| (name, payload, stored_at))
        };
        shard.delivery().retained().with_prefix(vbucket, PREFIX.as_bytes()).filter_map(roster).collect()
    }

    /// The records of a group, with their names. The payloads are slices of the node's retained values.
    fn records_of(&self, group: &GroupName) -> Vec<(String, Bytes)> {
        let (shard, own) = (self.shard.read(), key_partition(group));
        let record = |(partition, key, stored): (&[u8], &[u8], &Bytes)| {
            let name = key.strip_prefix(partition).filter(|_| partition == own.as_bytes())?.strip_prefix(b"/")?;
            Some((std::str::from_utf8(name).ok()?.to_owned(), payload_of(stored)?.0))
        };
        shard
            .delivery()
            .retained()
            .with_prefix(self.vbucket_of_group(group), own.as_bytes())
            .filter_map(record)
            .collect()
    }

    pub(super) fn record_names(&self, group: &GroupName) -> Vec<String> {
        self.records_of(group).into_iter().map(|(name, _)| name).collect()
    }

    /// The stored state of a group. `None` when there is none: the group is new.
    pub(super) fn group_records(&self, group: &GroupName) -> Result<Option<Records>, Refusal> {
        let (mut roster, mut positions, mut backlog) = (None, Positions::default(), Vec::new());
        let vbuckets = self.shard.read().config().vbuckets.get();
        for (name, payload) in self.records_of(group) {
            let unreadable = |error| {
                let reason = format!("the record `{name}` cannot be read, so the group cannot continue: {error}");
                refusal(ErrorCode::Unspecified, group, reason)
            };
            if name == ROSTER {
                roster = Some(Roster::decode(&payload).map_err(unreadable)?);
            } else if name.starts_with(PROGRESS) {
                let progress = Progress::decode_all(&payload).map_err(unreadable)?;
                positions.0.extend(progress.into_iter().filter(|(vbucket, _)| vbucket.0 < vbuckets));
            } else if name.starts_with(CHUNK_PREFIX) || name.starts_with(STATES_PREFIX) {
                backlog.push(BacklogRecord { name, payload });
            }
        }
        Ok(roster.map(|roster| Records { roster, positions, backlog }))
    }

    /// Stores a group's records, and waits until they are committed.
    ///
    /// `value_limit` says whether the memory limit for records applies. Enforce it only for a new group. An
    /// existing group must always be able to store its progress. Otherwise it would restart from outdated positions,
    /// and redeliver settled messages.
    ///
    /// # Errors
    /// Some records are not committed. The caller may retry the whole request, because a record only replaces the
    /// earlier value of its key.
    pub(super) async fn store_records(
        self: &Rc<Self>,
        request: Bytes,
        epoch: Epoch,
        value_limit: ValueLimit,
    ) -> Result<(), Refusal> {
        let mut ticket = self.push_in_epoch(request, epoch, value_limit)?;
        let response = std::future::poll_fn(|cx| ticket.poll(cx)).await;
        match response.outcomes.into_iter().find(|outcome| outcome.kind() != OutcomeKind::Committed) {
            None => Ok(()),
            Some(outcome) => Err(failure(&outcome)),
        }
    }

    /// Stores the records of a running group. Repeats that until they are committed, or until the group ends. `chunks` has
    /// the names of the records with newly saved messages.
    pub(super) async fn keep_storing(self: Rc<Self>, group: Rc<Running>, requests: Vec<Bytes>, chunks: Vec<String>) {
        let mut pause = BACKOFF_MIN;
        for request in requests {
            // The records of a deleted group must not return.
            while !group.is_over()
                && let Err(refusal) = self.store_records(request.clone(), group.epoch, ValueLimit::Ignored).await
            {
                if pause == BACKOFF_MIN && !group.is_over() {
                    tracing::warn!(group = %group.name, %refusal, "the progress of a group is not stored yet");
                }
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(BACKOFF_MAX);
            }
        }
        if group.is_over() {
            return;
        }
        for name in chunks {
            let Message { key_partition, key, .. } = record(&group.name, &name, Bytes::new());
            let stored =
                self.shard.read().delivery().retained().get(group.vbucket, key_partition, key).and_then(payload_of);
            if let Some((payload, _)) = stored {
                group.change(|group| group.share_record(&BacklogRecord { name, payload }));
            }
        }
        group.change(broky_group::Group::handle_stored);
    }
}

/// The reason why a message was not committed.
pub(super) fn failure(outcome: &Outcome) -> Refusal {
    Refusal::new(outcome.code(), outcome.reason.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_has_the_changed_positions_and_then_the_roster() {
        let progress = [0, 1, 31, 32, 1_023].map(|vbucket| (VBucketId(vbucket), Progress::default())).to_vec();
        let mut out = Outbox { progress, roster: Some(Roster::default()), ..Outbox::default() };
        let group = GroupName::new("g").unwrap();
        let mut positions = Positions::default();
        let request = PushRequest::decode(positions.take_requests(&group, &mut out).remove(0)).unwrap();
        let keys: Vec<_> = request.messages.iter().map(|message| message.key.clone()).collect();
        let progress = |number| format!("!system/group/g/progress/{number}");
        assert_eq!(keys, [progress(0), progress(1), progress(31), "!system/group/g/roster".to_owned()]);
        assert!(request.messages.iter().all(|message| message.retain && message.key_partition == "!system/group/g"));
        assert!(positions.take_requests(&group, &mut out).is_empty());
        // When the position in one vbucket changes, the rewritten record keeps the positions in the other vbuckets.
        out.progress.push((VBucketId(1), Progress::default()));
        let request = PushRequest::decode(positions.take_requests(&group, &mut out).remove(0)).unwrap();
        let [record] = request.messages.as_slice() else { panic!("{request:?}") };
        let stored = Progress::decode_all(&record.payload).unwrap();
        assert_eq!(stored.iter().map(|(vbucket, _)| vbucket.0).collect::<Vec<_>>(), [0, 1, 31]);
    }

    #[test]
    fn large_batch_becomes_several_requests_in_order() {
        let record = |name: &str, bytes| BacklogRecord { name: name.to_owned(), payload: vec![1; bytes].into() };
        let (saved, settled) = (vec![record("jobs/1", 600_000), record("jobs/2", 2 << 20)], vec![record("jobs/0", 0)]);
        let mut out = Outbox { saved, roster: Some(Roster::default()), settled, ..Outbox::default() };
        let requests = Positions::default().take_requests(&GroupName::new("g").unwrap(), &mut out);
        let names = |request: Bytes| {
            let messages = PushRequest::decode(request).unwrap().messages;
            messages.into_iter().map(|message| message.key.slice("!system/group/g/".len()..)).collect::<Vec<_>>()
        };
        let requests: Vec<_> = requests.into_iter().map(names).collect();
        assert_eq!(requests, [vec!["jobs/1"], vec!["jobs/2"], vec!["roster", "jobs/0"]]);
    }
}
