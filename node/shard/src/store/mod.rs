//! Storing: a leader appends pushed messages to open blocks, and reports the outcome of each message.

mod admit;
pub(crate) mod conditions;
pub(crate) mod early;
pub(crate) mod gates;
pub(crate) mod held;
pub(crate) mod kept;
pub(crate) mod open_block;
pub(crate) mod outcome;
mod push;
pub(crate) mod reason;
pub(crate) mod replies;
pub(crate) mod reserved;
pub(crate) mod writers;

pub use self::push::ValueLimit;
pub(crate) use self::push::{Store, Storing, room_needed};
