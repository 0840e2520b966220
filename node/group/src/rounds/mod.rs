//! The part of consumer groups that concerns other nodes.
//!
//! Each leader must reject pushes for a full group, and each replica must have room for the group's records. So the node of
//! a coordinator keeps the [`Demands`] of its groups, and sends a [`Round`] to each living node, itself included. That node
//! renews its [`Leases`], and returns an [`Answer`].

mod answered;
mod changes;
mod debt;
mod demand;
mod leases;
mod share;

use std::collections::BTreeMap;

use broky_proto::id::{Epoch, VBucketId};
use broky_records::NodeRoom;
use serde::{Deserialize, Serialize};

pub use self::answered::RoundNumber;
pub use self::changes::Sent;
use self::changes::Series;
pub use self::demand::Demands;
pub(crate) use self::demand::Rejects;
pub(crate) use self::demand::{limit_for, working_bytes};
pub use self::leases::{Gate, LEASE, Leases};
pub use self::share::{GroupShare, ShareRoom};

/// The allowances of one node's groups for another node.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Debug)]
pub struct Round {
    /// Counts the rounds of this process. It travels in `series`.
    #[serde(skip)]
    number: u64,
    /// Ascending by group.
    grants: Vec<Grant>,
    /// The groups whose gates must end, each with its coordinator's epoch.
    closed: Vec<(String, u64)>,
    /// `None` until [`Sent::shorten`] has placed the round among those to its receiver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    series: Option<Series>,
}

impl Round {
    /// The number for [`Demands::note_answered`].
    #[must_use]
    pub fn number(&self) -> RoundNumber {
        RoundNumber(self.number)
    }
}

/// The allowance of one group with `reject`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Grant {
    /// The name of the group.
    pub group: String,
    /// The epoch of the coordinator. A higher one fences the lower ones.
    epoch: u64,
    /// The patterns of the pushes that the group limits.
    pub patterns: Vec<Vec<u8>>,
    /// The key_partitions of these pushes. Empty for all.
    pub key_partitions: Vec<Vec<u8>>,
    /// The size of a message that would exceed the backlog's limit alone.
    pub message_bytes_max: usize,
    /// The cause of a full backlog and its cure, for rejected producers. May be empty.
    #[serde(default)]
    pub cure: String,
    /// The new allowance.
    bytes: u64,
    /// While the group reads its history: when that ended, in Unix nanoseconds. The nodes pin no older message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_until: Option<i64>,
    /// The user for whose share the gate is a [rival](share).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rival_in: Option<u64>,
}

/// The gates that the records at one shard call for. A node asks for them when a coordinator may not run.
#[derive(Serialize, Deserialize, Debug)]
pub struct StoredGates {
    /// The vbuckets that the shard leads, with their epochs.
    pub(crate) vbuckets: Vec<(VBucketId, Epoch)>,
    pub(crate) grants: Vec<Grant>,
}

/// The answer to a [`Round`].
#[derive(Serialize, Deserialize, Debug)]
pub struct Answer {
    /// For each group: the bytes that its gate has admitted since the previous round, unless they are 0.
    admitted: BTreeMap<String, u64>,
    /// Whether the node has all grants of the round, so that the next one may carry only [changes](changes).
    keeps_grants: bool,
    /// The node's memory for groups.
    pub room: NodeRoom,
    /// The shares of users at the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<ShareRoom>,
    /// For each large group in a share: the size to which it may grow. Its coordinator cannot derive that from `shares`,
    /// because a copy gets and removes the records later.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub limits_in_shares: BTreeMap<String, usize>,
    /// For each user with a share: the number of [rivals](share) among the gates of all coordinators.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    rivals: BTreeMap<u64, usize>,
    /// The highest version of records that the node reads. A node of 0.7.0 needs it until its cluster has a feature level.
    records_version: u32,
}
