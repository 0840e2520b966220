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
//!
//! **Components.** Each module imports only those in earlier rows. A test checks this order (`cluster-tests/sim/tests/check/walls.rs`).
//!
//! | module | subject |
//! |---|---|
//! | `pool`, `clock`, `options`, `stats`, `failure` | containers and plain values |
//! | `schedule`, `pace`, `throttle` | the due times of jobs that repeat; the rate of a group; its rate at a crowded node |
//! | `members` | members and takers, their credit and turns |
//! | `record`, `outbox` | stored records, and the actions for the coordinator |
//! | `jobs` | the unsettled messages; `jobs/life.rs` has their states, transitions and exits |
//! | `limit` | the limit of the backlog |
//! | `progress` | positions, saved jobs, gaps, and batches of records |
//! | `handlers` | steps that need several components |
//! | `group` | [`Group`], which owns the components |
//! | `catalog`, `rounds`, `coordinator` | the groups of a node and of a worker |

#![deny(missing_docs)]

mod catalog;
mod clock;
mod coordinator;
mod failure;
mod group;
mod handlers;
mod jobs;
mod limit;
mod members;
mod options;
mod outbox;
mod pace;
mod pool;
mod progress;
mod record;
mod rounds;
mod schedule;
mod stats;
mod subscriptions;
mod throttle;

pub use catalog::{Catalog, Definition, RecordsVBucket};
pub use clock::{Clock, Elapsed, Pause};
pub use coordinator::{
    Action, CallId, Coordinator, Deletion, Ends, First, GroupOffsets, GroupReport, Host, MemberReport, Note, Patterns,
    Remains, Settings, Starts, Step, Ticket, Weighed, farewell, group_name, has_stored_reader, stored_definitions,
    stored_gates, vbucket_of,
};
pub use failure::Failure;
pub use group::{Glance, Group, Seek, UpdateError};
pub use jobs::{Incoming, Nack, SAVE_PERIOD};
pub use limit::{MESSAGE_BYTES_HELD_MAX, MESSAGES_HELD_MAX, Room, Stop};
pub use members::{
    ANONYMOUS, Held, Join, JoinError, Lease, MEMBER_OUTSTANDING_MAX, MEMBERS_MAX, MemberId, MemberStatus, Poll, PollId,
    REJOIN_MAX, Session, Taken, WEIGHT_MAX,
};
pub use options::{
    BACKLOG_BYTES_MIN, GROUP_NAME_BYTES_MAX, GroupName, Mode, NameError, OptionError, Options, Start, Stated, WhenFull,
};
pub use outbox::{Assignment, DeadLetter, DeadReason, Outbox};
pub use progress::{CHUNK_PREFIX, CURSORS_WAIT, STATES_PREFIX, STORE_INTERVAL, SavedMessage, saved_messages};
pub use record::{BacklogRecord, Gap, Mark, Progress, RecordError, Roster, Timeline, UNSETTLED_MAX, UnsettledRun};
pub use rounds::{
    Answer, Demands, Gate, Grant, GroupShare, LEASE, Leases, Round, RoundNumber, Sent, ShareRoom, StoredGates,
};
pub use schedule::{ZoneRules, Zones};
pub use stats::Stats;
pub use subscriptions::Subscriptions;
