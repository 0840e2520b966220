//! Consumer groups. A [`Group`] hands each message to one member. When that member does not acknowledge the message, the
//! group delivers it again. A [`Coordinator`] runs the groups of one worker; the node and the simulator drive it.
//!
//! The coordinator feeds a [`Group`] with the messages of an ordinary subscription, and with the calls of the members.
//! These inputs only change the state. After each batch of inputs, the coordinator calls [`Group::flush`]. This call
//! puts the resulting assignments, dead letters, gap reports and records into the [`Outbox`]. A *record* stores the
//! group's progress, like an offset commit in Kafka.
//!
//! **Invariant:** no stored record skips a message that still needs delivery. Three steps, in this order, guarantee it:
//!
//! 1. A message is *settled* when a member acknowledges it, or its dead letter is committed. It is also settled when it
//!    expires, or is lost and counted in a gap.
//! 2. The group stores a record ([`Progress`]), which lists the unsettled messages. A record can be outdated and still
//!    list a settled message, but it never shows an unsettled message as settled.
//! 3. The record is committed. A failover can come earlier, so members remember their latest settlements, and repeat
//!    them to a new coordinator.
//!
//! **Backlog.** The group holds all its unsettled messages, up to a limit in bytes. It saves those that wait for long in
//! further records, so that they no longer depend on the log.
//!
//! **Failover.** The next coordinator continues from the last committed records ([`Group::take_over`]). Members rejoin,
//! report the messages that they hold, and keep them. The group redelivers a message if its member died, or rejoined
//! later than [`REJOIN_MAX`]. It can also redeliver a message whose settlement was not stored yet. At most
//! [`STORE_INTERVAL`] and one commit pass between a settlement and its record.

#![deny(missing_docs)]

#[path = "jobs/attempts.rs"]
mod attempts;
#[path = "jobs/backlog.rs"]
mod backlog;
mod catalog;
#[path = "group/change.rs"]
mod change;
mod clock;
mod coordinator;
#[path = "jobs/expiry.rs"]
mod expiry;
#[path = "progress/batches.rs"]
mod flush;
#[path = "progress/gaps.rs"]
mod gaps;
mod group;
#[path = "jobs/status.rs"]
mod jobs;
#[path = "handlers/membership.rs"]
mod join;
#[path = "members/takers.rs"]
mod leases;
mod members;
#[path = "jobs/job.rs"]
mod message;
mod options;
mod outbox;
#[path = "jobs/parked.rs"]
mod parked;
#[path = "jobs/partitions.rs"]
mod partitions;
mod pool;
#[path = "progress/postponed.rs"]
mod postponed;
#[path = "jobs/priority.rs"]
mod priority;
#[path = "handlers/reading.rs"]
mod read;
#[path = "jobs/recalls.rs"]
mod recall;
mod record;
mod rounds;
#[path = "handlers/settlements.rs"]
mod settle;
#[path = "handlers/take_over.rs"]
mod take_over;
#[path = "progress/vbucket.rs"]
mod vbucket;
#[path = "progress/vbuckets.rs"]
mod vbuckets;

pub use attempts::Pause;
pub use backlog::{BacklogRecord, CHUNK_PREFIX, Room, SAVE_PERIOD, STATES_PREFIX, SavedMessage, Stop, saved_messages};
pub use catalog::{Catalog, Definition, RecordsVBucket};
pub use change::{Seek, UpdateError};
pub use clock::{Clock, Elapsed};
pub use coordinator::{
    Action, CallId, Coordinator, Deletion, Ends, First, GroupReport, Host, Lead, MemberReport, NO_SUCH_GROUP, Note,
    Patterns, Push, PushId, Remains, Settings, ShardView, SourceId, Starts, Step, UPGRADED_WAIT, Value, farewell,
    group_name, has_stored_reader, not_upgraded, stored_definitions, vbucket_of,
};
pub use flush::{CURSORS_WAIT, STORE_INTERVAL};
pub use group::{Group, MESSAGE_BYTES_HELD_MAX, MESSAGES_HELD_MAX, Stats};
pub use join::{Held, Join, JoinError};
pub use leases::{Lease, TakerId};
pub use members::{MEMBER_OUTSTANDING_MAX, MEMBERS_MAX, MemberId, MemberStatus, WEIGHT_MAX};
pub use message::DeadReason;
pub use options::{
    BACKLOG_BYTES_MIN, GROUP_NAME_BYTES_MAX, GroupName, Mode, NameError, OptionError, Options, Start, Stated, WhenFull,
};
pub use outbox::{Assignment, DeadLetter, Gap, Outbox, Taken};
pub use read::Incoming;
pub use record::{Mark, Progress, RecordError, Roster, TABLE_VERSION, Timeline, UNSETTLED_MAX, UnsettledRun};
pub use rounds::{Answer, Demands, Gate, Grant, LEASE, Leases, NodeRoom, Round, Support, Versions};
pub use settle::{Nack, Session};
pub use take_over::REJOIN_MAX;
