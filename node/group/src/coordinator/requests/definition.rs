//! Validates the name, the patterns and the options of a group, and encodes them for clients.

use broky_proto::error::Refusal;
use broky_proto::limits::{KEY_PARTITIONS_MAX, PATTERNS_MAX};
use broky_proto::system::GROUP_RECORDS;
use broky_proto::v1::{ErrorCode, GroupDefinition};
use bytes::Bytes;

use crate::coordinator::driver::{Context, Patterns, refusal};
use crate::group::Group;
use crate::options::{GroupName, NameError, OptionError, Options, Stated};

/// The limit for the total size of a group's patterns and key_partitions. It is low, because the group stores them
/// again whenever a member joins or leaves.
pub(crate) const INTEREST_BYTES_MAX: usize = 64 << 10;

/// Parses the name of a consumer group.
///
/// # Errors
/// When the name has a wrong length or a forbidden character.
pub fn group_name(name: &str) -> Result<GroupName, Refusal> {
    GroupName::new(name).map_err(|error| {
        let code = match error {
            NameError::Length(_) => ErrorCode::LimitExceeded,
            NameError::Character(_) => ErrorCode::Malformed,
        };
        Refusal::new(code, error.to_string())
    })
}

/// Validates the options and patterns that a request states.
pub(crate) fn stated<'a>(
    group: &GroupName,
    rules: &dyn Patterns,
    options: impl IntoIterator<Item = (&'a String, &'a String)>,
    patterns: &[Bytes],
    key_partitions: &[Bytes],
) -> Result<Stated, Refusal> {
    let values = options.into_iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let options = Stated::parse(values).map_err(|error| of_options(group, &error))?;
    if patterns.is_empty() && key_partitions.is_empty() {
        return Ok(options);
    }
    let (patterns, key_partitions) = interest(group, rules, patterns, key_partitions)?;
    Ok(options.reading(patterns, key_partitions))
}

/// The options of a group that has had the options `base`, after the stated ones have replaced theirs.
///
/// # Errors
/// The options contradict one another, or lack patterns.
pub(crate) fn define(cx: &Context<'_>, base: &Options, stated: &Stated) -> Result<Options, Refusal> {
    let group = &cx.site.name;
    let options = base.with(stated).map_err(|error| of_options(group, &error))?;
    if options.patterns().is_empty() {
        let reason = "the group does not exist, and a new group needs at least one pattern".to_owned();
        return Err(refusal(ErrorCode::BadPattern, group, reason));
    }
    check_dead_letter_key(cx, options.dead_letter_key(), options.patterns())?;
    Ok(options)
}

pub(crate) fn of_options(group: &GroupName, error: &OptionError) -> Refusal {
    let code = match error {
        OptionError::Unknown(_) | OptionError::Value { .. } => ErrorCode::Malformed,
        OptionError::Differs { .. } => ErrorCode::GroupMismatch,
    };
    refusal(code, group, error.to_string())
}

/// A group's definition, as clients receive it.
pub(crate) fn definition(group: &Group) -> GroupDefinition {
    let options = group.options();
    GroupDefinition {
        patterns: options.patterns().to_vec(),
        key_partitions: options.key_partitions().to_vec(),
        options: options.short_values().map(|(name, value)| (name.to_owned(), value)).collect(),
        seeks: group.timeline().seeks,
    }
}

/// Validates a group's patterns and key_partitions, and returns them in canonical form. So the lists of two members can
/// be compared byte for byte, even if the members gave them in a different order.
fn interest(
    group: &GroupName,
    rules: &dyn Patterns,
    patterns: &[Bytes],
    key_partitions: &[Bytes],
) -> Result<(Vec<Bytes>, Vec<Bytes>), Refusal> {
    let refuse = |code, reason: String| Err(refusal(code, group, reason));
    if patterns.is_empty() {
        return refuse(ErrorCode::BadPattern, "a group needs at least one pattern".to_owned());
    }
    let bytes: usize = patterns.iter().chain(key_partitions).map(Bytes::len).sum();
    let limits = [
        ("patterns", patterns.len(), PATTERNS_MAX),
        ("key_partitions", key_partitions.len(), KEY_PARTITIONS_MAX),
        ("bytes of patterns and key_partitions", bytes, INTEREST_BYTES_MAX),
    ];
    if let Some((noun, count, max)) = limits.into_iter().find(|(_, count, max)| count > max) {
        return refuse(ErrorCode::LimitExceeded, format!("{count} {noun}; the limit is {max}"));
    }
    let (patterns, key_partitions) = rules.canonical(patterns, key_partitions)?;
    if let Some(pattern) = patterns.iter().find(|pattern| rules.may_match_below(pattern, GROUP_RECORDS.as_bytes())) {
        let text = String::from_utf8_lossy(pattern);
        let reason = format!("pattern {text:?} matches the records of groups, and reading a record causes the next");
        return refuse(ErrorCode::BadPattern, reason);
    }
    Ok((patterns, key_partitions))
}

/// Rejects a dead letter key that matches the group's own patterns: the group would read its dead letters again for
/// ever. Also rejects the keys under which groups store their state ([`GROUP_RECORDS`]).
fn check_dead_letter_key(cx: &Context<'_>, key: &str, patterns: &[Bytes]) -> Result<(), Refusal> {
    let group = &cx.site.name;
    if key.is_empty() {
        return Ok(());
    }
    if key.starts_with(GROUP_RECORDS) {
        let reason =
            format!("group option `dead_letter_key` cannot begin with {GROUP_RECORDS:?}: these keys are reserved");
        return Err(refusal(ErrorCode::Malformed, group, reason));
    }
    let matches = |pattern: &&Bytes| cx.host.patterns().matches(pattern, key.as_bytes());
    match patterns.iter().find(matches) {
        None => Ok(()),
        Some(pattern) => {
            let text = String::from_utf8_lossy(pattern);
            let reason =
                format!("group option `dead_letter_key` is {key:?}, which the group's pattern {text:?} matches");
            Err(refusal(ErrorCode::Malformed, group, reason))
        }
    }
}
