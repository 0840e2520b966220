//! Reads and writes the records of a group, and pushes its dead letters.

mod dead_letters;
mod partition;
mod positions;
mod records;
mod store;

pub(super) use self::dead_letters::DeadLetters;
pub(super) use self::partition::{StoredRoster, led_rosters, partition_of, record_with_key, records_of, removal_of};
pub use self::partition::{has_stored_reader, stored_definitions, vbucket_of};
pub(super) use self::positions::{Positions, stored_floors};
pub(super) use self::records::{ENDED, Records, Resumption};
pub(super) use self::store::{Batch, Store, backoff};
