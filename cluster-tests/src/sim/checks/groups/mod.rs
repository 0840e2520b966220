//! The rules for consumer groups. Together they are invariant I7: a group delivers each message at least once, and
//! reports each loss.
//!
//! A group stores its state as *records*, which are retained messages. A progress record has the group's positions in
//! the vbuckets. The *roster* record has the group's options and members.
//!
//! - [`Facts`] has the facts about a group that no coordinator can change: the messages that members processed, the dead
//!   letters in the logs, the messages that the coordinators could not read, and the committed records.
//! - [`View`] is a model of one coordinator. The model derives which member holds each message from the group's inputs
//!   and deliveries, and does not read the group's own state.

mod affinity;
mod all_settled;
mod gaps;
mod one_holder;
mod records;
mod records_kept;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use broky_group::Progress;
use broky_proto::id::VBucketId;
use broky_proto::v1;

pub(in crate::sim) use self::view::View;
use super::offsets::Offsets;
use super::{Broken, Place};
use crate::sim::message::{DEAD_LETTERS, RECORDS};

/// The facts about one group.
pub(in crate::sim) struct Facts {
    /// The first byte of the keys that the group reads. `None` means all keys.
    tag: Option<u8>,
    /// The vbucket with the group's records.
    vbucket: VBucketId,
    /// Whether the group has committed a roster (the record of its options and members). Until then, progress records
    /// only state where the group starts, so the simulator does not check them.
    has_begun: bool,
    /// The offset in `vbucket` after the group's newest known progress or roster record.
    records_end: u64,
    /// The newest committed position in each vbucket.
    stored: BTreeMap<VBucketId, Progress>,
    /// For each vbucket: the offset up to which [`records`] has verified the group's stored progress. According to that
    /// progress, all messages below the offset are settled.
    checked: BTreeMap<VBucketId, u64>,
    /// The messages that a member has processed, or that have a committed dead letter.
    settled: BTreeSet<(VBucketId, u64)>,
    /// The offset ranges that the group's coordinators could not read, as `(vbucket, from, to)`. `to` is exclusive.
    lost: Vec<(VBucketId, u64, u64)>,
    /// The lost messages that the group's stored progress declares as settled. A member must receive a gap notice for
    /// each.
    skipped: BTreeSet<(VBucketId, u64)>,
    /// The gap notices that the applications of members have received.
    notices: Vec<(VBucketId, Range<u64>)>,
}

impl Facts {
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
    pub(in crate::sim) fn add(&mut self, tag: Option<u8>, vbucket: VBucketId) {
        self.0.push(Facts {
            tag,
            vbucket,
            has_begun: false,
            records_end: 0,
            stored: BTreeMap::new(),
            checked: BTreeMap::new(),
            settled: BTreeSet::new(),
            lost: Vec::new(),
            skipped: BTreeSet::new(),
            notices: Vec::new(),
        });
    }

    /// Notes that a member has processed a message.
    pub(in crate::sim) fn note_processed(&mut self, group: usize, vbucket: VBucketId, offset: u64) {
        self.0[group].settled.insert((vbucket, offset));
    }

    /// Notes that the group's coordinator could not read the offsets `from..to`, and received a gap instead.
    pub(in crate::sim) fn note_lost(&mut self, group: usize, vbucket: VBucketId, from: u64, to: u64) {
        self.0[group].lost.push((vbucket, from, to));
    }

    /// Notes that the application of a member has received a gap notice.
    pub(in crate::sim) fn note_notified(&mut self, group: usize, vbucket: VBucketId, range: Range<u64>) {
        self.0[group].notices.push((vbucket, range));
    }

    /// Handles a committed message that a coordinator pushed. If the message stores the group's state, checks that
    /// state. If it is a dead letter, marks the original message as settled.
    pub(super) fn see(&mut self, offsets: &Offsets, place: Place, message: &v1::Message) -> Result<(), Broken> {
        if let Some(rest) = message.key.strip_prefix(RECORDS.as_bytes()) {
            let (number, name) = rest.split_first().unwrap();
            let facts = &mut self.0[usize::from(number - b'0')];
            if place.offset < facts.records_end {
                return Ok(());
            }
            facts.records_end = place.offset + 1;
            return records::see(facts, offsets, name, &message.payload);
        }
        let number = message.key.strip_prefix(DEAD_LETTERS.as_bytes()).and_then(<[u8]>::first).unwrap();
        let header = |name| std::str::from_utf8(message.headers.get(name)?).ok()?.parse::<u64>().ok();
        let (vbucket, offset) = (header("broky-vbucket").unwrap(), header("broky-offset").unwrap());
        self.0[usize::from(number - b'0')].settled.insert((VBucketId(u16::try_from(vbucket).unwrap()), offset));
        Ok(())
    }

    /// Notes that `vbucket` lost all messages below the offset `below`. Consumer groups that stored their progress in
    /// this vbucket start anew, so this also resets their known progress.
    pub(super) fn lose(&mut self, vbucket: VBucketId, below: u64) {
        for facts in self.0.iter_mut().filter(|facts| facts.vbucket == vbucket) {
            (facts.has_begun, facts.records_end) = (false, below);
            facts.stored.clear();
            facts.checked.clear();
            facts.skipped.clear();
        }
    }
}
