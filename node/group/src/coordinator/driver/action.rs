//! The actions that a coordinator requests from its driver, and the ids with which the driver answers.

use std::collections::BTreeMap;

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::options::GroupName;

/// Identifies an instance of a group at a coordinator. A key is never reused, so a late answer reaches no other instance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct InstanceKey(pub(crate) u64);

/// Identifies a call, a subscription or a push, and the instance that it belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket {
    pub(crate) instance: InstanceKey,
    pub(crate) serial: u64,
}

/// Identifies the call of a member, a change, or a deletion.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CallId(pub(crate) Ticket);

/// An effect of a coordinator. The driver carries out the actions in their order.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// Pass the further requests of this call to the coordinator, and then their end.
    Listen(CallId),
    /// Send this framed `ConsumeResponse`. If the call's queue has no room, call `handle_call_full`.
    Respond(CallId, Bytes),
    /// Send this framed `ConsumeResponse` of a call that only reads jobs. If the node has no memory for it, refuse the call.
    Show(CallId, Bytes),
    /// Send this framed `ConsumeResponse`, unless the call has unread responses.
    Heartbeat(CallId, Bytes),
    /// End the call after its responses, with an error if there is one.
    End(CallId, Option<Refusal>),
    /// Report the result of a deletion.
    Deleted(CallId, Deletion),
    /// Push records or dead letters, use a subscription, or count memory.
    Records(broky_records::Action<Ticket>),
    /// Ask the leaders where their logs start, and pass the answer to `handle_starts`.
    AskStarts(CallId),
    /// Ask the leaders of these vbuckets where the acknowledged messages end, and pass the answer to `handle_ends`.
    AskEnds(CallId, Vec<VBucketId>),
    /// Send the [`Demands`](crate::Demands) to the other nodes soon.
    RequestRound,
    /// Count this many bytes in the node's room, instead of the previous number. They are the jobs that have left the heap for
    /// records without a commit. Other groups would otherwise take their room.
    CountSaving(usize),
    /// Count a group with at least this many bytes in its user's share, instead of the previous claim.
    Claim(GroupName, usize),
    /// The roster of this group is stored or removed. Update the node's own copy of the definition.
    SaveDefinition(GroupName),
    /// Report this event of a group to operators.
    Note(GroupName, Note),
}

/// An event of a group that operators may want to know.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Note {
    /// The group has new options.
    Updated,
    /// The group has a new position.
    Sought,
    /// The group has lost its position and its backlog, and starts with the oldest messages.
    PositionLost,
    /// The group is created in a vbucket that had no copy left, so an earlier group of this name may have lost its jobs.
    MayBeLost,
    /// The group's subscription has ended. The group opens another one at its position.
    ReadsAgain(Refusal),
    /// The group's subscription has not begun. The group tries again.
    NoSource(Refusal),
    /// A push of records has failed. The group repeats it.
    NotStored(Refusal),
    /// The group has a lasting problem. The text names the cause and the cure.
    Problem(String),
    /// The backlog rejects jobs. The group repeats this note about once a second.
    Rejects {
        /// How to make room.
        cure: String,
    },
    /// The backlog has dropped jobs since the last such note.
    Drops {
        /// How to make room.
        cure: String,
    },
    /// The group does not start, because too many groups run.
    CannotStart,
    /// The group has neither members nor messages, and stops to make room for another one.
    Rests,
    /// The group has had no members for [`Settings::idle_max`](crate::Settings::idle_max), or fills up without any.
    Abandoned {
        /// How to end that.
        cure: String,
    },
}

/// The result of a request to delete a group.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Deletion {
    /// The group is deleted.
    Deleted,
    /// There is no group of this name.
    Unknown,
    /// The group has members.
    InUse {
        /// The names of the members.
        members: Vec<String>,
    },
    /// The group is not deleted. A retry can succeed.
    Failed {
        /// The cause, as a text for operators.
        reason: String,
    },
}

/// The oldest messages of the cluster.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Starts {
    /// The first offset of each vbucket at its leader.
    pub offsets: BTreeMap<VBucketId, Offset>,
    /// When the oldest message of any node was stored, in Unix nanoseconds.
    pub oldest_stored_at: Option<i64>,
}

/// For some vbuckets: the offset below which all acknowledged messages lie.
pub type Ends = Vec<(VBucketId, Offset)>;
