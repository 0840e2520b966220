//! Storing: a leader appends pushed messages to open blocks, and reports the outcome of each message.

mod admit;
pub(crate) mod conditions;
pub(crate) mod early;
pub(crate) mod gates;
pub(crate) mod held;
mod push;

pub use self::push::ValueLimit;
pub(crate) use self::push::{Store, Storing, room_needed};
