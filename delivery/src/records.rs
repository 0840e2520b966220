//! Recognises *records*: the retained values in which a consumer group or a host of MQTT sessions stores its state.
//!
//! A record has a key such as `!system/group/NAME/...`, and the key_partition `!system/group/NAME`. Both must have a prefix.
//! Permissions cover only keys, so any user could claim the room of records with the key_partition alone.

use broky_proto::wire::Fields;

use crate::interest::effective_partition;

/// The keys and key_partitions of all records begin with one of these texts.
const PREFIXES: [&[u8]; 2] = [b"!system/group/", b"!system/mqtt/"];

/// Whether a key or a key_partition is reserved for records.
#[inline]
#[must_use]
pub fn is_record_key(key: &[u8]) -> bool {
    PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Whether a message with `retain` sets or removes a record.
#[must_use]
pub fn is_record(message: &[u8], fields: &Fields) -> bool {
    is_record_key(fields.key.of(message)) && is_record_key(effective_partition(message, fields))
}

/// Whether a key is that of a progress record, which holds positions of a group.
pub(crate) fn is_progress(key: &[u8]) -> bool {
    split(key).is_some_and(|(_, name)| name.starts_with(b"progress/"))
}

/// Whether a message stores positions that a round of cursors has moved. A group marks such records with a header.
pub(crate) fn answers_round(message: &[u8], fields: &Fields) -> bool {
    fields.headers > 0 && is_progress(fields.key.of(message))
}

/// The group whose saved jobs have this key.
pub(crate) fn group_of_jobs(key: &[u8]) -> Option<&[u8]> {
    split(key).filter(|(_, name)| name.starts_with(b"jobs/")).map(|(group, _)| group)
}

/// The name of the group, and the name of the record.
fn split(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut levels = PREFIXES.iter().find_map(|prefix| key.strip_prefix(*prefix))?.splitn(2, |byte| *byte == b'/');
    levels.next().zip(levels.next())
}
