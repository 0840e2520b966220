//! Brings the messages from the log to a group.

mod admission;
mod deliveries;
mod reader;

pub(super) use self::admission::{Admission, Need};
pub(super) use self::deliveries::{expires_at, start_positions, take_delivery};
pub(super) use self::reader::{LogReader, cursors_of};
