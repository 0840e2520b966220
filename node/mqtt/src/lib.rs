//! MQTT 3.1.1 and 5. Each worker has one [`Broker`], which makes all decisions. Its driver moves bytes.
//!
//! | part | runs at | has |
//! |---|---|---|
//! | `front` | the worker of a connection | packets, keep-alive, aliases, publishes |
//! | `hub` | each worker, for clean sessions; each host | one reader for many sessions; their filters, queues and packet ids |
//! | `host` | the leader of `!system/mqtt/N` | client ids, wills, and the records of persistent sessions |
//! | `bodies` | each host | one stored copy of a large message for all hosts |
//!
//! **Invariant:** a host sends nothing before the records behind it are committed. So its successor keeps all its promises.
//!
//! Numbers such as 4.4.0-1 name statements of <https://docs.oasis-open.org/mqtt/mqtt/v5.0/mqtt-v5.0.html>.

#![deny(missing_docs)]

mod bodies;
mod broker;
pub mod codec;
mod driver;
mod front;
mod host;
mod hub;
mod link;
mod message;
mod order;
mod producer;
mod records;
mod report;
mod room;
mod table;
mod topic;
mod unreleased;

pub use broker::Broker;
pub use driver::{Action, Cluster, Figures, Node, Rights, Settings, Ticket, User};
pub use front::{ConnectionId, Input, Output};
pub use link::LinkId;
pub use order::OrderFilter;
pub use records::HostId;
pub use report::{Loss, Note, Remedy, Selection, SessionCursor, SessionReport, Stats};
