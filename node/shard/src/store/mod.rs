//! Storing: a leader appends pushed messages to open blocks, and reports the outcome of each message.

mod admit;
pub(crate) mod conditions;
pub(crate) mod early;
pub(crate) mod held;
mod push;
pub(crate) mod retries;

use self::early::EarlyRejections;
use self::held::Held;
pub use self::push::ValueLimit;
pub(crate) use self::push::{Store, Storing, room_needed};
use crate::gates::Gates;

/// The state that decides whether a push is stored now, waits, or is rejected.
#[derive(Debug)]
pub(crate) struct Admission {
    pub(crate) held: Held,
    pub(crate) early: EarlyRejections,
    pub(crate) gates: Gates,
}

impl Admission {
    pub(crate) fn new() -> Self {
        Self { held: Held::default(), early: EarlyRejections::default(), gates: Gates::new(Vec::new()) }
    }
}
