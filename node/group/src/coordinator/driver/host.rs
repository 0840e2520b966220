//! The facts that a coordinator reads from its node. This crate knows neither logs nor patterns, so traits describe them.

use std::ops::Range;

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{Rights, SettleKind};
use broky_records::ShardView;
use bytes::Bytes;

use crate::clock::{Clock, Pause};
use crate::group::{Group, Seek};
use crate::jobs::Incoming;
use crate::members::{Held, Lease, MemberId, Session};
use crate::options::{GroupName, Options};
use crate::outbox::{DeadLetter, Outbox};
use crate::record::BacklogRecord;
use crate::rounds::{Demands, GroupShare};
use crate::schedule::Zones;

/// The node of a coordinator.
pub trait Host {
    /// The present time.
    fn clock(&self) -> Clock;
    /// The time zones for cron expressions.
    fn zones(&self) -> Zones {
        Zones::default()
    }
    /// The shard of the coordinator's worker.
    fn shard(&self) -> &dyn ShardView;
    /// The user's share in which a group of this worker counts.
    fn share_of(&self, _group: &GroupName) -> Option<GroupShare<'_>> {
        None
    }
    /// Whether the node is cut off from this vbucket's copies, and so refuses the members of its groups.
    fn is_cut_from(&self, _vbucket: VBucketId) -> bool {
        false
    }
    /// Whether unread answers take the memory that the node's other clients need.
    fn is_crowded(&self) -> bool {
        false
    }
    /// The rules of patterns and permissions.
    fn patterns(&self) -> &dyn Patterns;
    /// The groups that the node has a definition of, and whose records are lost.
    fn lost_groups(&self) -> Vec<GroupName>;
    /// The options of one of the [`Host::lost_groups`].
    fn lost_options(&self, group: &GroupName) -> Option<Options>;
    /// Whether a group of this name may have lost its records, although the node has no definition of it.
    fn may_have_lost(&self, _group: &GroupName) -> bool {
        false
    }
    /// Calls `change` once, with the demands of all groups of the node.
    fn change_demands(&mut self, change: &mut dyn FnMut(&mut Demands));
    /// Shows a step of a group, and the group after it. The simulator compares the steps with a model.
    fn observe(&mut self, _name: &GroupName, _step: Step<'_>, _group: &Group) {}
}

/// The rules of patterns and permissions.
pub trait Patterns {
    /// Returns patterns and key_partitions sorted, without duplicates, and in canonical form.
    ///
    /// # Errors
    /// A pattern is invalid.
    fn canonical(&self, patterns: &[Bytes], key_partitions: &[Bytes]) -> Result<(Vec<Bytes>, Vec<Bytes>), Refusal>;
    /// Whether a pattern matches a key.
    fn matches(&self, pattern: &[u8], key: &[u8]) -> bool;
    /// Whether a pattern can match a system key with this prefix.
    fn may_match_below(&self, pattern: &[u8], prefix: &[u8]) -> bool;
    /// Checks that a user may subscribe to all patterns, and may push to `dead_letter_key` unless that is empty.
    ///
    /// # Errors
    /// The text names the first missing right.
    fn check_rights(&self, rights: &Rights, patterns: &[Bytes], dead_letter_key: &str) -> Result<(), String>;
}

/// A call that a coordinator has made on a [`Group`], for [`Host::observe`].
#[derive(Clone, Debug)]
pub enum Step<'a> {
    /// The group has started from these records. Without a roster among them, the group is new.
    Started(&'a [BacklogRecord]),
    /// The subscription has delivered a message. This step precedes the call.
    Message(&'a Incoming),
    /// The subscription has reported a gap.
    Gap(VBucketId, Range<Offset>),
    /// The subscription has reached an offset.
    Cursor(VBucketId, Offset),
    /// A member has joined, and has claimed these messages.
    Joined(MemberId, &'a [Held]),
    /// A member or a taker has left. With a list, the member has begun no other messages.
    Left(MemberId, Option<&'a [(VBucketId, Offset)]>),
    /// A member has settled or extended a message.
    Settled(Session, SettleKind, VBucketId, Offset),
    /// A taker has joined, or begins a take or its settlements.
    TakerHeard(MemberId),
    /// A taker has settled or extended a lease, which may have ended.
    Receipt(MemberId, SettleKind, Lease),
    /// A member has reported that a message has expired before its work began.
    Expired(Session, VBucketId, Offset),
    /// A member has returned a recalled message.
    Returned(MemberId, VBucketId, Offset),
    /// A member has confirmed a gap notice.
    GapConfirmed(Session, VBucketId, Range<Offset>),
    /// The group has postponed its deadlines.
    Paused(Pause),
    /// The group has handled its expired deadlines.
    TimedOut,
    /// The group has requested these actions.
    Flushed(&'a Outbox),
    /// The coordinator pushes this dead letter.
    DeadLetterPushed(&'a DeadLetter),
    /// The dead letter of this message is committed.
    DeadLetter(VBucketId, Offset),
    /// The group has new options.
    Updated,
    /// The group has a new position.
    Sought(&'a Seek),
    /// The group has read the messages from before its creation or last seek, and skips no more.
    HistoryEnded,
    /// The group has stopped for its deletion.
    Ended,
}
