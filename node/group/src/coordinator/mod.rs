//! Runs the consumer groups of one worker: starts them, serves their members, stores their state, and ends them.
//!
//! A group stores its options, members and positions as *records*, which are retained values in one vbucket. The group
//! runs at the worker that leads this vbucket. After a leader change, the new leader's [`Coordinator`] starts the group
//! from the records. A group runs also without members, because it must read its messages before the log evicts them.
//!
//! A *driver* passes inputs to the `handle_*` methods, calls [`Coordinator::handle_timeout`] at
//! [`Coordinator::next_timeout`], and carries out the [`Action`]s. An input only changes the state, and makes the timeout
//! due. So one *turn* of a group answers a whole batch of inputs.
//!
//! **Invariant:** a running group belongs to one leader epoch of its vbucket, and an epoch has only one leader. When the
//! epoch changes, the coordinator ends the members' calls. The shard rejects the records of an old epoch.
//!
//! **Components.** Each module imports only those in earlier rows. A test checks this order (`cluster-tests/sim/tests/check/walls.rs`).
//!
//! | module | subject |
//! |---|---|
//! | `driver` | the node's facts, the settings, and the actions |
//! | `reading` | the subscription that brings a group its messages |
//! | `storage` | a group's records, and its dead letters |
//! | `limits` | a group's room in the memory of the nodes, and its problems |
//! | `requests` | the first request of a call, definitions, and rights |
//! | `calls` | the calls of members, and those on jobs |
//! | `instance` | the life of one group: its start, its turns, its changes and its deletion |
//! | `groups` | [`Coordinator`], which owns the instances |
//! | `remains` | the jobs of a group without a coordinator |

mod calls;
mod driver;
mod groups;
mod instance;
mod limits;
mod reading;
mod remains;
mod requests;
mod storage;

pub use self::calls::farewell;
pub use self::driver::{Action, CallId, Deletion, Ends, Host, Note, Patterns, Settings, Starts, Step, Ticket};
pub use self::groups::{Coordinator, GroupOffsets, GroupReport, MemberReport, stored_gates};
pub use self::remains::Remains;
pub use self::requests::{First, Weighed, group_name};
pub use self::storage::{has_stored_reader, stored_definitions, vbucket_of};
