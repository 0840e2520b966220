//! The invariants (*rules*) that must hold after every event. Each invariant has its own file.
//!
//! The history checker ([`crate::check`]) tests the same invariants, under the same numbers. That checker sees only the
//! recorded history of a run, whereas the checks here can read every replica at any moment.
//!
//! The checks identify a log position by vbucket and offset alone. That is unambiguous even when a vbucket loses its
//! complete copies and begins a new *lineage*. That lineage begins above all offsets that readers got from the old
//! one.

mod acked_kept;
mod answers;
mod best_kept;
mod commits_again;
mod committed_only;
mod coverage;
mod groups;
mod no_phantom;
mod no_silent_skip;
mod offsets;
mod one_leader;
mod order;
mod progress;
mod replicas_agree;
mod saves_kept;
mod situations;
mod time_to_live;

use broky_proto::id::{Member, VBucketCount, VBucketId};
use broky_proto::v1::{Message, OutcomeKind, Position, PushResponse};

pub use self::coverage::{Coverage, GroupCoverage};
pub(super) use self::groups::{Stored, View};
pub use self::situations::Situations;
use super::message::{MessageId, RECORDS};
use super::worker::WorkerId;
use super::world::World;
use acked_kept::AckedKept;
use answers::Answers;
use best_kept::BestKept;
use committed_only::CommittedOnly;
use groups::Groups;
use no_phantom::NoPhantom;
use no_silent_skip::NoSilentSkip;
use offsets::Offsets;
use one_leader::OneLeader;
use order::Order;
use replicas_agree::ReplicasAgree;
use saves_kept::SavesKept;
use time_to_live::TimeToLive;

/// The place of a message in the log of a vbucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Place {
    pub(super) vbucket: VBucketId,
    pub(super) lineage: u64,
    pub(super) epoch: u64,
    pub(super) offset: u64,
}

/// A reader's view of one vbucket. `tag` is the first byte of the keys that the reader subscribes to, or `None` for all
/// keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Sight {
    pub(super) reader: usize,
    pub(super) tag: Option<u8>,
    pub(super) vbucket: VBucketId,
}

impl Sight {
    fn wants(self, id: MessageId) -> bool {
        self.tag.map_or(!id.is_record(), |tag| tag == id.tag())
    }
}

/// The name of a broken rule, and the details.
pub(super) type Broken = (&'static str, String);

/// The state of all rules.
pub(super) struct Checks {
    acked_kept: AckedKept,
    answers: Answers,
    best_kept: BestKept,
    order: Order,
    no_phantom: NoPhantom,
    offsets: Offsets,
    committed_only: CommittedOnly,
    no_silent_skip: NoSilentSkip,
    one_leader: OneLeader,
    replicas_agree: ReplicasAgree,
    saves_kept: SavesKept,
    pub(super) time_to_live: TimeToLive,
    pub(super) groups: Groups,
    pub(super) coverage: Coverage,
}

impl Checks {
    pub(super) fn new(vbuckets: VBucketCount) -> Self {
        Self {
            acked_kept: AckedKept::new(vbuckets),
            answers: Answers::default(),
            best_kept: BestKept::default(),
            order: Order::default(),
            no_phantom: NoPhantom::default(),
            offsets: Offsets::default(),
            committed_only: CommittedOnly::new(vbuckets),
            no_silent_skip: NoSilentSkip::default(),
            one_leader: OneLeader::default(),
            replicas_agree: ReplicasAgree::default(),
            saves_kept: SavesKept::default(),
            time_to_live: TimeToLive::default(),
            groups: Groups::default(),
            coverage: Coverage::default(),
        }
    }

    /// Notes a message before its first push.
    pub(super) fn note_pushed(&mut self, id: MessageId, vbucket: VBucketId) {
        self.no_phantom.note_pushed(id, vbucket);
        self.coverage.pushed += 1;
    }

    /// Records that an acknowledgement, a replica or a reader reported message `id` at `place`. Checks this position
    /// against the rules.
    fn place(&mut self, id: MessageId, place: Place) -> Result<(), Broken> {
        self.no_phantom.check(id, place)?;
        if self.offsets.note(id, place)? {
            if !id.is_of_group() {
                self.order.note(id, place)?;
            }
            self.one_leader.note_stored(place)?;
        }
        Ok(())
    }

    /// Records that a reader received a message, and checks this delivery against the rules.
    pub(super) fn show(&mut self, sight: Sight, place: Place, key: &[u8], payload: &[u8]) -> Result<(), Broken> {
        self.coverage.shown += 1;
        let id = self.no_phantom.read(place, key, payload)?;
        if key.first() != Some(&id.tag()) || !sight.wants(id) {
            return Err(("no phantom", format!("{id:?} at {place:?} was not asked for")));
        }
        self.place(id, place)
    }

    /// Notes that a reader moved from the offset `from` to the offset `to` without a gap notice.
    pub(super) fn note_passed(&mut self, sight: Sight, from: u64, to: u64) {
        self.no_silent_skip.note(sight, from, to, self.time_to_live.horizon());
    }

    /// Notes a message that a group's coordinator pushes: the group's stored state, or a dead letter.
    pub(super) fn note_pushed_for_group(&mut self, key: &[u8], payload: &[u8]) {
        self.no_phantom.note_pushed_for_group(key, payload);
    }

    /// Checks the records of a group that no log has shown. A full node can evict a block in the step that commits it.
    pub(super) fn see_confirmed_records(
        &mut self,
        messages: &[Message],
        response: &PushResponse,
    ) -> Result<(), Broken> {
        let committed = response.outcomes.iter().filter(|outcome| outcome.kind() == OutcomeKind::Committed);
        let committed: Vec<u32> = committed.flat_map(|outcome| outcome.first..outcome.first + outcome.count).collect();
        for &Position { first, count, vbucket, lineage, epoch, offset } in &response.positions {
            let vbucket = VBucketId(u16::try_from(vbucket).unwrap());
            for (index, offset) in (first..first + count).zip(offset..) {
                let message = &messages[index as usize];
                if committed.contains(&index) && message.key.starts_with(RECORDS.as_bytes()) {
                    self.groups.see(&self.offsets, Place { vbucket, lineage, epoch, offset }, message)?;
                }
            }
        }
        Ok(())
    }

    /// Checks a message that a member of a consumer group got: it must be committed, and have its original payload.
    pub(super) fn show_member(&mut self, vbucket: VBucketId, offset: u64, payload: &[u8]) -> Result<(), Broken> {
        let (stored, shown) = (self.offsets.id_at(vbucket, offset), MessageId::of(payload));
        if shown.is_some() && shown == stored {
            return Ok(());
        }
        Err(("no phantom", format!("a member gets {shown:?} at {offset} of vbucket {vbucket}, where {stored:?} is")))
    }

    /// Whether every offset in `from..to` holds a record with the stored state of a consumer group. Even subscribers to
    /// all keys do not get these records.
    pub(super) fn are_records(&self, vbucket: VBucketId, from: u64, to: u64) -> bool {
        self.offsets.are_records(vbucket, from, to)
    }

    /// Notes that the present coordinator of a group has confirmed a join.
    pub(super) fn note_confirmed(&mut self, group: usize) {
        self.groups.note_confirmed(group, &self.offsets);
    }

    /// Whether a message at an offset in `from..to` matches the reader's filter.
    pub(super) fn has_wanted(&self, sight: Sight, from: u64, to: u64) -> bool {
        self.offsets.find(sight, from, to).is_some()
    }
}

impl World {
    /// Notes and checks an acknowledged message.
    pub(super) fn acknowledged(&mut self, id: MessageId, place: Option<Place>) {
        self.checks.coverage.acked += 1;
        self.record_acknowledged(id, place);
        // When a retry arrives very late, the broker has forgotten where it stored the first attempt. The
        // acknowledgement then has no position.
        let Some(place) = place else {
            let vbucket = self.checks.no_phantom.vbucket_of(id);
            if self.checks.offsets.place_of(id).is_none() && !self.checks.offsets.presume_unseen(vbucket, id) {
                self.fail("acked is kept", format!("{id:?} is acknowledged, and no replica has committed it"));
            }
            return;
        };
        self.check_kept(id, place);
    }

    /// Notes the place of an acknowledged message, and checks that all ISR members have it.
    fn check_kept(&mut self, id: MessageId, place: Place) {
        let sound = self.checks.place(id, place);
        self.checks.acked_kept.note(id, place);
        let sound = sound.and_then(|()| acked_kept::check_holders(self, place.vbucket));
        self.judge(sound);
    }

    /// Notes and checks a message that its producer no longer retries. `is_in_doubt` means that an attempt may have
    /// stored the message.
    pub(super) fn given_up(&mut self, id: MessageId, is_in_doubt: bool) {
        self.record_given_up(id, is_in_doubt);
        if is_in_doubt {
            self.checks.coverage.unknown += 1;
            return;
        }
        self.checks.coverage.rejected += 1;
        self.checks.no_phantom.note_rejected(id);
        if let Some((vbucket, offset)) = self.checks.offsets.place_of(id) {
            self.fail("no phantom", format!("{id:?} is rejected, and is at {offset} of vbucket {vbucket}"));
        }
    }

    pub(super) fn judge(&mut self, sound: Result<(), Broken>) {
        if let Err((rule, words)) = sound {
            self.fail(rule, words);
        }
    }

    /// Checks a worker after each event of its shard.
    pub(super) fn look_at(&mut self, at: WorkerId) {
        self.adopt_recovered(at);
        self.forget_replaced_copies(at.node);
        let sound = replicas_agree::look(self, at)
            .and_then(|()| acked_kept::look(self, at))
            .and_then(|()| saves_kept::look(self, at))
            .and_then(|()| committed_only::look(self, at))
            .and_then(|()| self.look_at_evictions(at))
            .and_then(|()| self.look_at_memory(at.node));
        self.judge(sound);
    }

    /// Checks the newest cluster map. Returns whether the map is new.
    pub(super) fn look_at_map(&mut self) -> bool {
        let map = self.metadata.map().clone();
        let Some(changes) = self.checks.one_leader.changes(&map) else { return false };
        for change in &changes {
            if change.is_new_lineage {
                self.checks.coverage.lineages += 1;
                let sound = acked_kept::check_excuse(self, change);
                self.judge(sound);
                self.note_survivors(change);
                self.checks.groups.lose(change.vbucket, change.base);
                self.shop.lose(change.vbucket, change.base);
                self.crew.rules.lose(change.vbucket);
                self.desk.lose(self.schedule.now(), change.vbucket);
                self.mqtt.fleet.lose(self.schedule.now(), self.vbuckets, change.vbucket);
            } else if change.is_new_leader {
                self.checks.coverage.elections += 1;
                self.describe_election(change);
                let sound = acked_kept::check_holders(self, change.vbucket);
                self.judge(sound);
            }
        }
        self.review_survivors();
        let sound = self.checks.one_leader.note(&map);
        self.judge(sound);
        true
    }

    /// Notes that the control plane registered a process.
    pub(super) fn note_birth(&mut self, at: usize, member: Member) {
        self.checks.replicas_agree.forget(at);
        self.checks.saves_kept.forget(at);
        self.lose_survivors(at);
        self.say(|| format!("node {at} takes part as {member}"));
    }

    /// Notes that a process died.
    pub(super) fn note_death(&mut self, at: usize, member: Member) {
        self.checks.coverage.deaths += 1;
        self.describe_death(at, member);
        self.lose_survivors(at);
        self.say(|| format!("{member} at node {at} is dead"));
    }

    /// Checks the rules for the end of a run, when no client or node has work left.
    pub(super) fn look_at_the_end(&mut self) {
        let sound = self.checks.no_silent_skip.finish(&self.checks.offsets, &self.checks.time_to_live);
        self.judge(sound);
        let sound = acked_kept::finish(self).and_then(|()| best_kept::finish(self));
        self.judge(sound);
        let missed = self.readers.iter().map(|reader| reader.missed).sum::<u64>();
        self.checks.coverage.missed += missed;
    }
}
