//! The rules for consumer groups. Together they are invariant I7: a group delivers each message at least once, and
//! reports each loss.
//!
//! A group stores its state as *records*, which are retained messages. A progress record has the group's positions in
//! the vbuckets. The *roster* record has the group's options and members. *Chunks* have the messages that stay
//! unsettled for long.
//!
//! - [`Facts`] tracks a group across all its coordinators. It has the processed messages, the dead letters, the lost
//!   messages and the committed records.
//! - [`View`] is an independent model of one coordinator. From the group's inputs and deliveries, the model computes
//!   which member holds each message. It does not read the group's own state.

mod affinity;
mod all_settled;
mod attempts;
mod backlog;
mod cost;
mod deposed;
mod fairness;
mod gaps;
mod idle;
mod one_holder;
mod pinned;
mod position;
mod records;
mod records_kept;
mod seek;
mod stored;
mod view;
mod work_order;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use broky_group::MemberId;
use broky_proto::id::{Epoch, Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1;

pub(in crate::sim) use self::stored::Stored;
pub(in crate::sim) use self::view::View;
use super::offsets::Offsets;
use super::{Broken, Place};
use crate::sim::message::{DEAD_LETTERS, RECORDS};

/// The checker's knowledge of one consumer group: its stored progress, and its settled and lost messages.
#[derive(Default)]
pub(in crate::sim) struct Facts {
    /// The first byte of the keys that the group reads. `None` means all keys.
    tag: Option<u8>,
    /// The vbucket in which the group stores its progress, options and members.
    vbucket: VBucketId,
    /// The offset in `vbucket` after the newest record of the group's state that the checker has seen. The checker
    /// ignores records below this offset.
    records_end: u64,
    /// The committed records. A new group first stores its start positions, and then its roster. A group may start after
    /// older messages without settling them, so its progress is checked only once it has a roster.
    stored: Stored,
    /// The messages that a member has processed, or that have a committed dead letter.
    settled: BTreeSet<(VBucketId, u64)>,
    /// The messages that a member has processed since their latest assignment.
    just_processed: BTreeSet<(VBucketId, u64)>,
    /// The offset ranges that the group's coordinators could not read, as `(vbucket, from, to)`. `to` is exclusive.
    lost: Vec<(VBucketId, u64, u64)>,
    /// The messages that a full backlog has dropped.
    dropped: BTreeSet<(VBucketId, u64)>,
    /// The offsets that seeks have skipped.
    sought: BTreeMap<VBucketId, Vec<Range<u64>>>,
    /// The messages that a seek has removed from the backlog, to read them from the log again.
    rewound: BTreeSet<(VBucketId, u64)>,
    /// The failed deliveries of each message, under all coordinators.
    losses: BTreeMap<(VBucketId, u64), Vec<attempts::Loss>>,
    /// The lost messages that the group's stored progress has moved past. For each of these messages, some member must
    /// receive a gap notice.
    skipped: BTreeSet<(VBucketId, u64)>,
    /// The gap notices that the applications of members have received.
    notices: Vec<(VBucketId, Range<u64>)>,
    /// The first epoch that has pushed the dead letter of each message, after its last attempt.
    pushed_in: BTreeMap<(VBucketId, Offset), Epoch>,
    /// The epoch that has last counted an ack of each message.
    acked_in: BTreeMap<(VBucketId, Offset), Epoch>,
    /// The messages that a program has nacked, and that none has begun since: each with the member id and its key_partition.
    nacked: BTreeMap<(VBucketId, Offset), (u64, Token)>,
    /// Whether the group may deliver settled messages anew, after a seek or the end of its records.
    may_replay: bool,
    /// A temporary group ends after this time without members.
    idle_max: Option<Duration>,
    /// The highest epoch in which a coordinator has started the group.
    started_in: Epoch,
    /// The dead letters that a coordinator has decided on after its successor's start, each with that coordinator's epoch.
    decided_late: BTreeSet<(Epoch, VBucketId, Offset)>,
    /// When each member has first joined.
    joined_at: BTreeMap<MemberId, Timestamp>,
    /// The committed records show that the group has started, or has had a member, at this time or later.
    used_at: Option<Timestamp>,
    promise: pinned::Promise,
}

impl Facts {
    /// Whether the message is settled, or a seek has skipped it.
    fn is_done(&self, vbucket: VBucketId, offset: u64) -> bool {
        self.settled.contains(&(vbucket, offset))
            || self.sought.get(&vbucket).is_some_and(|ranges| ranges.iter().any(|range| range.contains(&offset)))
    }

    fn is_lost(&self, vbucket: VBucketId, offset: u64) -> bool {
        self.lost.iter().any(|(of, from, to)| *of == vbucket && (*from..*to).contains(&offset))
    }

    fn is_notified(&self, vbucket: VBucketId, offset: u64) -> bool {
        self.notices.iter().any(|(of, range)| *of == vbucket && range.contains(&offset))
    }
}

/// The facts about all groups.
#[derive(Default)]
pub(in crate::sim) struct Groups(Vec<Facts>);

impl Groups {
    pub(in crate::sim) fn add(&mut self, tag: Option<u8>, vbucket: VBucketId, idle_max: Option<Duration>) {
        self.0.push(Facts { tag, vbucket, idle_max, ..Facts::default() });
    }

    /// Notes that a member has processed a message.
    pub(in crate::sim) fn note_processed(&mut self, group: usize, vbucket: VBucketId, offset: u64) {
        self.0[group].settled.insert((vbucket, offset));
        self.0[group].just_processed.insert((vbucket, offset));
    }

    /// Whether a member has processed the message, it has expired, or its dead letter is committed.
    pub(in crate::sim) fn is_settled(&self, group: usize, vbucket: VBucketId, offset: u64) -> bool {
        self.0[group].settled.contains(&(vbucket, offset))
    }

    /// Notes that the group's coordinator could not read the offsets `from..to`, and received a gap instead.
    pub(in crate::sim) fn note_lost(&mut self, group: usize, vbucket: VBucketId, from: u64, to: u64) {
        self.0[group].lost.push((vbucket, from, to));
    }

    /// Notes that the application of a member has received a gap notice.
    pub(in crate::sim) fn note_notified(&mut self, group: usize, vbucket: VBucketId, range: Range<u64>) {
        self.0[group].notices.push((vbucket, range));
    }

    /// Handles a committed message from a group's coordinator. The message is either a record of the group's state, or
    /// a dead letter. Checks a record, and marks the original message of a dead letter as settled.
    pub(super) fn see(&mut self, offsets: &Offsets, place: Place, message: &v1::Message) -> Result<(), Broken> {
        if let Some(rest) = message.key.strip_prefix(RECORDS.as_bytes()) {
            let [number, b'/', name @ ..] = rest else { panic!("a record has the key {:?}", message.key) };
            let facts = &mut self.0[usize::from(number - b'0')];
            if place.offset < facts.records_end {
                return Ok(());
            }
            facts.records_end = place.offset + 1;
            return records::see(facts, offsets, std::str::from_utf8(name).unwrap(), &message.payload);
        }
        let number = message.key.strip_prefix(DEAD_LETTERS.as_bytes()).and_then(<[u8]>::first).unwrap();
        let header = |name| std::str::from_utf8(message.headers.get(name)?).ok()?.parse::<u64>().ok();
        let (vbucket, offset) = (header("broky-vbucket").unwrap(), header("broky-offset").unwrap());
        self.0[usize::from(number - b'0')].settled.insert((VBucketId(u16::try_from(vbucket).unwrap()), offset));
        Ok(())
    }

    /// Continues with the records among the `values` that a recovery has kept of `vbucket`. They are from before `end`.
    pub(super) fn adopt(&mut self, vbucket: VBucketId, end: u64, values: &[v1::Message]) {
        for (group, facts) in self.0.iter_mut().enumerate().filter(|(_, facts)| facts.vbucket == vbucket) {
            let prefix = format!("{RECORDS}{group}/");
            let name = |key| std::str::from_utf8(key).ok()?.strip_prefix(&prefix);
            facts.stored = Stored::of(values.iter().filter_map(|it| Some((name(&it.key)?, &it.payload))));
            facts.records_end = end;
        }
    }

    /// Notes that `vbucket` lost all messages below the offset `below`. A group that stored its progress in this
    /// vbucket has lost that progress, so the checker forgets the progress too.
    pub(super) fn lose(&mut self, vbucket: VBucketId, below: u64) {
        self.0.iter_mut().for_each(|facts| facts.promise.excuse(vbucket, below));
        for facts in self.0.iter_mut().filter(|facts| facts.vbucket == vbucket) {
            (facts.stored, facts.records_end) = (Stored::default(), below);
            facts.promise.end();
            facts.skipped.clear();
            facts.may_replay = true;
        }
    }
}
