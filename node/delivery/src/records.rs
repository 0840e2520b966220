//! Recognises [records](broky_proto::system): the retained values in which a consumer group or an MQTT host stores its state.
//!
//! Both the key and the key_partition must have a prefix of records. Permissions cover only keys, so any user could claim the
//! room of records with the key_partition alone.

use broky_proto::system::is_record_key;
use broky_proto::wire::Fields;

use crate::interest::effective_partition;

/// Whether a message with `retain` sets or removes a record.
#[must_use]
pub fn is_record(message: &[u8], fields: &Fields) -> bool {
    is_record_key(fields.key.of(message)) && is_record_key(effective_partition(message, fields))
}
