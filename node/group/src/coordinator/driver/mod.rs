//! The border between a coordinator and its driver: the facts that the coordinator reads, and the actions that it requests.

mod action;
mod context;
mod host;
mod settings;

pub(super) use self::action::InstanceKey;
pub use self::action::{Action, CallId, Deletion, Ends, Note, Starts, Ticket};
pub(super) use self::context::{Context, Site, refusal};
pub use self::host::{Host, Patterns, Step};
pub use self::settings::Settings;
