//! One consumer group, as its coordinator runs it. The group hands each message to one member. When that member does
//! not settle the message, the group hands it to another one.
//!
//! The coordinator feeds a [`Group`] with the messages of an ordinary subscription, and with the calls of the members.
//! These inputs only change the state. After each batch of inputs, the coordinator calls [`Group::flush`]. This call
//! puts the resulting assignments, dead letters, gap reports and records into the [`Outbox`]. A *record* stores the
//! group's progress, like an offset commit in Kafka.
//!
//! **Invariant:** no stored record skips an unsettled message. The order *settle, store, forget* guarantees it:
//!
//! 1. A message leaves the group only when a member acknowledges it, its dead letter is committed, or it is lost and
//!    counted in a gap.
//! 2. A record ([`Progress`]) lists the messages that are still in the group. So it can lag behind the settlements, but
//!    never run ahead of them.
//! 3. [`Group::stored_floor`] moves when the record is committed. Members remember their latest settlements, and repeat
//!    them to a new coordinator.
//!
//! **Failover.** The next coordinator continues from the last committed records ([`Group::take_over`]). Living members
//! report the messages that they hold, and keep them. The group delivers a message twice when its holder died, when its
//! holder reported after [`REJOIN_MAX`], or when its settlement was not stored yet. At most [`STORE_INTERVAL`] and one
//! commit pass between a settlement and its record.

#![deny(missing_docs)]

mod flush;
mod gaps;
mod group;
mod join;
mod members;
mod message;
mod options;
mod outbox;
mod partitions;
mod pool;
mod postponed;
mod read;
mod record;
mod settle;
mod vbucket;

pub use flush::STORE_INTERVAL;
pub use group::{Group, MESSAGE_BYTES_HELD_MAX, MESSAGES_HELD_MAX, Stats};
pub use join::{Held, Join, JoinError, REJOIN_MAX};
pub use members::{MEMBER_OUTSTANDING_MAX, MEMBERS_MAX, MemberId, MemberStatus, WEIGHT_MAX};
pub use message::DeadReason;
pub use options::{GROUP_NAME_BYTES_MAX, GroupName, Mode, NameError, OptionError, Options, Start};
pub use outbox::{Assignment, DeadLetter, Gap, Outbox};
pub use read::Incoming;
pub use record::{Progress, RecordError, Roster, UNSETTLED_MAX, UnsettledRun};
pub use settle::{Nack, NackError, Session};
