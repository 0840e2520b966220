//! Stores and loads the state of a consumer group. The state consists of *records*, which are retained values: as in a
//! compacted topic, the last message of each key is kept.
//!
//! | key | value |
//! |---|---|
//! | `!system/group/NAME/roster` | the options and members |
//! | `!system/group/NAME/progress/N` | the positions in 32 vbuckets, from vbucket `32 * N` on |
//!
//! All records of a group have the key_partition `!system/group/NAME`, so they are in one log, in order. In each push,
//! the roster comes after the positions. So a coordinator that finds a roster also finds a position for each vbucket
//! that the group reads.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use broky_group::{Group, GroupName, Outbox, Progress, Roster};
use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Offset, Token, VBucketCount, VBucketId};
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

/// An encoded `PushRequest` that removes the records with these names.
pub(super) fn removal_of(group: &GroupName, names: &[String]) -> Bytes {
    let messages = names.iter().map(|name| record(group, name, Vec::new())).collect();
    PushRequest { messages, ..PushRequest::default() }.encode_to_vec().into()
}

/// The message that stores the record `name`. An empty payload removes the record.
fn record(group: &GroupName, name: &str, payload: Vec<u8>) -> Message {
    let partition = key_partition(group);
    let key = format!("{partition}/{name}").into();
    Message { key_partition: partition.into(), key, payload: payload.into(), retain: true, ..Message::default() }
}

impl Positions {
    /// Removes the changed positions and the roster from `out`, and returns an encoded `PushRequest` that stores them.
    /// `None` when there is nothing to store.
    pub(super) fn take_request(&mut self, group: &GroupName, out: &mut Outbox) -> Option<Bytes> {
        let changed: BTreeSet<u16> = out.progress.iter().map(|(vbucket, _)| vbucket.0 / VBUCKETS_PER_RECORD).collect();
        self.0.extend(out.progress.drain(..));
        let mut messages: Vec<_> = changed
            .into_iter()
            .map(|number| record(group, &format!("{PROGRESS}{number}"), self.encode(number)))
            .collect();
        messages.extend(out.roster.take().map(|roster| record(group, ROSTER, roster.encode())));
        let request = PushRequest { messages, ..PushRequest::default() };
        (!request.messages.is_empty()).then(|| request.encode_to_vec().into())
    }

    /// Encodes the payload of the record `progress/{number}`.
    fn encode(&self, number: u16) -> Vec<u8> {
        let first = number * VBUCKETS_PER_RECORD;
        let vbuckets = VBucketId(first)..=VBucketId(first + (VBUCKETS_PER_RECORD - 1));
        Progress::encode_all(self.0.range(vbuckets).map(|(vbucket, progress)| (*vbucket, progress)))
    }
}

impl Worker {
    /// Calls `visit` for each consumer group record that this vbucket holds. The arguments are the group's name, the
    /// record's name, the encoded message, and its fields.
    pub(super) fn visit_records(&self, vbucket: VBucketId, mut visit: impl FnMut(&str, &str, &[u8], &Fields)) {
        let shard = self.shard.read();
        for (_, stored) in shard.delivery().retained().from(vbucket, Offset::ZERO) {
            let Some(Ok((_, message))) = stored_messages(stored).next() else { continue };
            let Ok(fields) = Fields::scan(message) else { continue };
            let partition = fields.key_partition.of(message);
            let Some(group) = partition.strip_prefix(PREFIX.as_bytes()) else { continue };
            let Some([b'/', name @ ..]) = fields.key.of(message).strip_prefix(partition) else { continue };
            if let (Ok(group), Ok(name)) = (std::str::from_utf8(group), std::str::from_utf8(name)) {
                visit(group, name, message, &fields);
            }
        }
    }

    /// The stored state of a group. `None` when there is none: the group is new.
    pub(super) fn group_records(
        &self,
        group: &GroupName,
        vbucket: VBucketId,
    ) -> Result<Option<(Roster, Positions)>, Refusal> {
        let (mut roster, mut positions, mut invalid) = (None, Positions::default(), None);
        let vbuckets = self.shard.read().config().vbuckets.get();
        self.visit_records(vbucket, |of, name, message, fields| {
            if of != group.as_str() {
                return;
            }
            let payload = fields.payload.of(message);
            let read = if name == ROSTER {
                Roster::decode(payload).map(|decoded| roster = Some(decoded))
            } else if name.starts_with(PROGRESS) {
                Progress::decode_all(payload).map(|progress| {
                    positions.0.extend(progress.into_iter().filter(|(vbucket, _)| vbucket.0 < vbuckets));
                })
            } else {
                Ok(())
            };
            if let Err(error) = read {
                invalid = Some(format!("the record `{name}` cannot be read, so the group cannot continue: {error}"));
            }
        });
        if let Some(reason) = invalid {
            return Err(refusal(ErrorCode::Unspecified, group, reason));
        }
        Ok(roster.map(|roster| (roster, positions)))
    }

    /// Stores a group's records, and waits until they are committed.
    ///
    /// `value_limit` says whether the memory limit for retained values applies. Enforce it only for a new group. An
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

    /// Stores the records of a running group. Repeats that until they are committed, or until the group ends.
    pub(super) async fn keep_storing(self: Rc<Self>, group: Rc<Running>, request: Bytes) {
        let mut pause = BACKOFF_MIN;
        while let Err(refusal) = self.store_records(request.clone(), group.epoch, ValueLimit::Ignored).await {
            if group.is_over() {
                return;
            }
            if pause == BACKOFF_MIN {
                tracing::warn!(group = %group.name, %refusal, "the progress of a group is not stored yet");
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
        group.change(Group::handle_stored);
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
        let request = PushRequest::decode(positions.take_request(&group, &mut out).unwrap()).unwrap();
        let keys: Vec<_> = request.messages.iter().map(|message| message.key.clone()).collect();
        let progress = |number| format!("!system/group/g/progress/{number}");
        assert_eq!(keys, [progress(0), progress(1), progress(31), "!system/group/g/roster".to_owned()]);
        assert!(request.messages.iter().all(|message| message.retain && message.key_partition == "!system/group/g"));
        assert_eq!(positions.take_request(&group, &mut out), None);
        // When the position in one vbucket changes, the rewritten record keeps the positions in the other vbuckets.
        out.progress.push((VBucketId(1), Progress::default()));
        let request = PushRequest::decode(positions.take_request(&group, &mut out).unwrap()).unwrap();
        let [record] = request.messages.as_slice() else { panic!("{request:?}") };
        let stored = Progress::decode_all(&record.payload).unwrap();
        assert_eq!(stored.iter().map(|(vbucket, _)| vbucket.0).collect::<Vec<_>>(), [0, 1, 31]);
    }
}
