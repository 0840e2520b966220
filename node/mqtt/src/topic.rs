//! Topics and filters, and the patterns of broky that *cover* a filter: they match at least its topics.

use broky_proto::limits::{KEY_BYTES_MAX, PATTERN_BYTES_MAX};
use broky_proto::topic::{self, is_filter};
pub(crate) use broky_proto::topic::{has_wildcard, is_hidden};
use bytes::Bytes;

use crate::codec::{Fault, Options, QoS, Reason, text_of};
use crate::driver::User;
use crate::table::stable_hash;

/// The topic on which a session learns of its losses.
pub(crate) const GAPS: &str = "$broky/gaps";
const SHARED: &str = "$share/";
/// The figures of a node are below this topic.
pub(crate) const SYS: &str = "$SYS/";
/// A bridge of mosquitto reports its state below this topic.
pub(crate) const BRIDGE_STATES: &str = "$SYS/broker/connection/";

pub(crate) fn check_topic(topic: &str) -> Result<(), Fault> {
    Reason::PROTOCOL_ERROR.unless(!topic.is_empty(), "the topic is empty")?;
    Reason::BAD_TOPIC.unless(!has_wildcard(topic), "the topic has a wildcard")?;
    Reason::BAD_TOPIC.unless(topic.len() <= KEY_BYTES_MAX, "the topic has more than 4,096 bytes")
}

/// `None` for a key that is no valid topic.
pub(crate) fn topic_of(key: &[u8]) -> Option<&str> {
    text_of(key).filter(|topic| check_topic(topic).is_ok())
}

pub(crate) fn check_filter(filter: &str) -> Result<(), Fault> {
    let (name, filter) = split_shared(filter).unwrap_or(("-", filter));
    let is_valid = is_filter(filter) && !name.is_empty() && !has_wildcard(name);
    Reason::MALFORMED.unless(is_valid, "a filter is empty, or has a misplaced wildcard")
}

/// The name and the filter of a shared subscription.
pub(crate) fn split_shared(filter: &str) -> Option<(&str, &str)> {
    filter.strip_prefix(SHARED).map(|rest| rest.split_once('/').unwrap_or((rest, "")))
}

/// Whether a hub reads the messages of this filter from the log.
pub(crate) fn is_read(filter: &str) -> bool {
    filter != GAPS && split_shared(filter).is_none()
}

/// The consumer group of a shared subscription.
pub(crate) fn group_of(name: &str, filter: &str) -> String {
    let safe = |c: char| if c.is_ascii_alphanumeric() || matches!(c, '.' | '-') { c } else { '_' };
    format!("{}.{:016x}", name.chars().take(100).map(safe).collect::<String>(), stable_hash(&(name, filter)))
}

pub(crate) fn matches(filter: &str, options: &Options, topic: &[u8]) -> bool {
    let is_parent = || filter.strip_suffix("/#").is_some_and(|parent| topic::matches(parent, topic));
    topic::matches(filter, topic) && !(options.skips_parent && is_parent())
}

/// The patterns that cover a filter. `a/#` has a second one, for `a`.
pub(crate) fn patterns(filter: &str) -> impl Iterator<Item = Bytes> {
    [filter].into_iter().chain(filter.strip_suffix("/#")).map(pattern)
}

fn pattern(filter: &str) -> Bytes {
    let mut pattern = Vec::with_capacity(filter.len());
    for byte in filter.bytes() {
        match byte {
            _ if pattern.len() + 3 > PATTERN_BYTES_MAX => {
                pattern.push(b'*');
                break;
            }
            b'+' | b'#' => pattern.push(b'*'),
            b'*' | b'?' | b'\\' => pattern.extend([b'\\', byte]),
            _ => pattern.push(byte),
        }
    }
    pattern.into()
}

pub(crate) fn may_publish(user: &dyn User, topic: &str) -> bool {
    let is_reserved = [SYS, SHARED, "$broky/"].iter().any(|prefix| topic.starts_with(prefix));
    (!is_reserved || topic.starts_with(BRIDGE_STATES)) && user.may_push(topic.as_bytes())
}

/// Whether the user may get the messages of a topic.
pub(crate) fn may_read(user: &dyn User, topic: &[u8]) -> bool {
    user.may_subscribe(&broky_proto::exact_pattern(topic))
}

/// The options with which a user gets a filter.
pub(crate) fn grant(user: &dyn User, filter: &str, options: Options) -> Result<Options, Reason> {
    if filter.len() > KEY_BYTES_MAX {
        return Err(Reason::BAD_FILTER);
    }
    let may_read_all = |filter| patterns(filter).all(|pattern| user.may_subscribe(&pattern));
    match split_shared(filter) {
        // The name of the group has the hash of the filter, so the member gets no other topics.
        Some((name, filter))
            if user.may_read_all(filter) || may_read_all(filter) && user.may_join(&group_of(name, filter)) =>
        {
            Ok(Options { qos: options.qos.min(QoS::AtLeastOnce), ..options })
        }
        None if filter == GAPS || may_read_all(filter) || user.may_read_some(filter) => {
            Ok(Options { skips_parent: false, ..options })
        }
        None if user.may_subscribe(&pattern(filter)) => Ok(Options { skips_parent: true, ..options }),
        Some(_) | None => Err(Reason::NOT_AUTHORIZED),
    }
}
