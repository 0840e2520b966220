//! The keys that broky itself uses. No other file of the product spells one.
//!
//! A *record* is a retained value in which a consumer group or a host of MQTT sessions stores its state. Its key is
//! `PARTITION/NAME`, where `PARTITION` is its key_partition: [`GROUP_RECORDS`] or [`MQTT_RECORDS`], and the name of the owner.
//!
//! The keys and names are stored data, and must never change.

/// Every system key begins with this text. Only a pattern that begins with it too matches such a key.
pub const PREFIX: &str = "!system";
/// The pattern for all system keys.
pub const ALL: &str = "!system*";
/// A filter of MQTT whose first level matches that of every system key.
pub const ANY_LEVEL: &str = "!system+";
/// The beginning of the keys below.
pub const ROOT: &str = "!system/";

/// The key_partition of a group's records is this text, followed by the group's name.
pub const GROUP_RECORDS: &str = "!system/group/";
/// The key_partition of an MQTT host's records is this text, followed by the host's number.
pub const MQTT_RECORDS: &str = "!system/mqtt/";
/// The key_partition of the cluster's events. The key of an event adds a slash and the event's kind.
pub const EVENTS: &str = "!system/events";
/// The key of an inbox is this text, followed by a random number. See [`crate::request`].
pub const INBOXES: &str = "!system/inbox/";
/// The key of a sealed inbox is this text, followed by a hash. See [`crate::request::SEALED_INBOX_PREFIX`].
pub const SEALED_INBOXES: &str = "!system/inbox/sealed/";
/// The key of the empty message with whose commit a leader confirms that a condition has failed.
pub const BARRIER: &str = "!system/barrier";
/// The keys with the positions of the Kafka source begin with this text and a slash.
pub const KAFKA_POSITIONS: &str = "!system/kafka";
/// The pattern of the group that is the lock of a Kafka source. No program pushes to it.
pub const KAFKA_LOCK: &str = "!system/kafka-lock";
/// The pattern of the group that is the lock of `pubmsg`. No program pushes to it, and every user may read an inbox.
pub const PUBMSG_LOCK: &str = "!system/inbox/pubmsg";
/// The key of `broky bench`, and the beginning of its further keys.
pub const BENCH: &str = "!system/bench";
/// The topics with the metrics of `lbroker` begin with this text.
pub const LBROKER_METRICS: &str = "!system/metrics/";

/// The name of the record with a group's options and members. A group exists while this record does.
pub const ROSTER: &str = "roster";
/// The names of a group's records with saved jobs begin with this text.
pub const JOBS: &str = "jobs/";
/// The names of the records with read positions begin with this text. They cause no round of cursors.
pub const PROGRESS: &str = "progress/";
/// The name of the record with a group's offsets in all vbuckets without unsettled messages.
pub const PROGRESS_TABLE: &str = "progress/table";
/// The name of the record with a group's own clock.
pub const PROGRESS_CLOCK: &str = "progress/clock";
/// The header of a group's positions that a round of cursors has moved. See [`answers_round`].
pub const GROUP_ROUND_HEADER: &str = "cursors";
/// The header of an MQTT host's positions that a round of cursors has moved. See [`answers_round`].
pub const MQTT_ROUND_HEADER: &str = "round";

const RECORDS: [&str; 2] = [GROUP_RECORDS, MQTT_RECORDS];

/// The key_partition of a group's records.
#[must_use]
pub fn group_partition(group: &str) -> String {
    [GROUP_RECORDS, group].concat()
}

/// Whether a key or a key_partition is reserved for records.
#[inline]
#[must_use]
pub fn is_record_key(key: &[u8]) -> bool {
    RECORDS.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}

/// Whether a key is that of a record or an event, which the nodes themselves push.
#[inline]
#[must_use]
pub fn is_own_key(key: &[u8]) -> bool {
    key.starts_with(ROOT.as_bytes()) && (is_record_key(key) || key.starts_with(EVENTS.as_bytes()))
}

/// Whether a key is that of a record with read positions.
#[must_use]
pub fn is_progress(key: &[u8]) -> bool {
    owner_with(key, PROGRESS).is_some()
}

/// Whether a record only stores positions that a round of cursors has moved. Its owner marks it with a header. Such a
/// record does not count as traffic, or each round could cause the next one.
#[must_use]
pub fn answers_round(key: &[u8], has_headers: bool) -> bool {
    has_headers && is_progress(key)
}

/// The group whose saved jobs have this key.
#[must_use]
pub fn group_of_jobs(key: &[u8]) -> Option<&[u8]> {
    owner_with(key, JOBS)
}

/// The group that has a record with this key.
#[must_use]
pub fn group_of_record(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(GROUP_RECORDS.as_bytes())?.split(|byte| *byte == b'/').next()
}

/// The owner of the record with this key, if the record's name begins with `kind`.
fn owner_with<'a>(key: &'a [u8], kind: &str) -> Option<&'a [u8]> {
    let rest = RECORDS.iter().find_map(|prefix| key.strip_prefix(prefix.as_bytes()))?;
    let mut levels = rest.splitn(2, |byte| *byte == b'/');
    let owner = levels.next()?;
    let name = levels.next()?;
    name.starts_with(kind.as_bytes()).then_some(owner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_of_a_record_is_a_whole_level_after_its_owner() {
        assert!(is_progress(b"!system/group/g/progress/0") && is_progress(b"!system/mqtt/7/progress/1"));
        assert!(!is_progress(b"!system/group/progress/roster") && !is_progress(b"!system/group/g/progressive/0"));
        assert!(!is_progress(b"!system/kafka/g/progress/0"));
        assert_eq!(group_of_jobs(b"!system/group/g/jobs/12"), Some(&b"g"[..]));
        assert_eq!(group_of_jobs(b"!system/group/g/states/12"), None);
    }

    #[test]
    fn only_positions_with_a_header_answer_a_round() {
        assert!(answers_round(b"!system/group/g/progress/table", true));
        assert!(!answers_round(b"!system/group/g/progress/table", false));
        assert!(!answers_round(b"!system/mqtt/7/sent/1", true));
    }
}
