//! Validates the request with which a member joins, and the definition of a group.

use broky_delivery::pattern::PatternKind;
use broky_delivery::{InterestKey, Pattern};
use broky_group::{
    GroupName, Held, Join, JoinError, MemberId, NameError, OptionError, Options, Stated, WEIGHT_MAX, WhenFull,
};
use broky_proto::error::Refusal;
use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::limits::{KEY_PARTITIONS_MAX, NAME_BYTES_MAX, PATTERNS_MAX};
use broky_proto::v1::{self, ErrorCode, Rights};
use bytes::Bytes;

use super::records::PREFIX;
use crate::access::check_rights;

/// The limit for the total size of a group's patterns and key_partitions. It is low, because the group stores them
/// again whenever a member joins or leaves.
const INTEREST_BYTES_MAX: usize = 64 << 10;
/// Error texts are cut at this length. They can quote long values from the request, and must fit into an HTTP/2 header.
const REASON_BYTES_MAX: usize = 2_000;

/// A member's valid request to join a group.
#[derive(Debug)]
pub(super) struct Joining {
    pub(super) group: GroupName,
    pub(super) join: Join,
    /// The stated patterns and key_partitions, without the options.
    pub(super) interest: Stated,
    /// When the member connects again: the number of seeks that it has seen.
    pub(super) rejoin: Option<u64>,
    /// The permissions of the member's user. A node of broky 0.2 sends none.
    pub(super) rights: Option<Rights>,
}

impl Joining {
    /// Validates a request to join. `vbuckets` is the cluster's number of vbuckets.
    ///
    /// A rejoining member lists its unsettled messages in `join.held`. Entries for vbuckets that do not exist are
    /// ignored.
    ///
    /// # Errors
    /// The refusal names the invalid field.
    pub(super) fn parse(join: v1::Join, vbuckets: u16) -> Result<Self, Refusal> {
        let group = group_name(&join.group)?;
        let refuse = |code, reason: String| Err(refusal(code, &group, reason));
        if join.member_id == 0 {
            return refuse(ErrorCode::Malformed, "`member_id` is 0; draw a random number".to_owned());
        }
        if join.credit == 0 {
            return refuse(ErrorCode::Malformed, "`credit` is 0; a member needs at least 1".to_owned());
        }
        let weight = join.weight.unwrap_or(1);
        if !(1..=WEIGHT_MAX).contains(&weight) {
            return Err(of_join(&group, &JoinError::Weight(weight)));
        }
        let (options, interest) = stated(&group, &join.options, &join.patterns, &join.key_partitions)?;
        let (rejoin, rights) = (join.is_rejoin.then_some(join.seeks), join.rights);
        let end = join.name.floor_char_boundary(NAME_BYTES_MAX);
        let join = Join {
            id: MemberId(join.member_id),
            name: join.name.get(..end).unwrap_or_default().to_owned(),
            weight,
            credit: join.credit,
            options,
            held: join.held.iter().filter_map(|held| held_message(held, vbuckets)).collect(),
            confirms_gaps: join.confirms_gaps,
        };
        Ok(Self { group, join, interest, rejoin, rights })
    }
}

/// Validates the options and patterns that a request states. Returns all of them, and then the patterns and key_partitions alone.
pub(super) fn stated<'a>(
    group: &GroupName,
    options: impl IntoIterator<Item = (&'a String, &'a String)>,
    patterns: &[Bytes],
    key_partitions: &[Bytes],
) -> Result<(Stated, Stated), Refusal> {
    let values = options.into_iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let options = Stated::parse(values).map_err(|error| of_options(group, &error))?;
    if patterns.is_empty() && key_partitions.is_empty() {
        return Ok((options, Stated::default()));
    }
    let (patterns, key_partitions) = interest(group, patterns, key_partitions)?;
    let interest = Stated::default().reading(patterns.clone(), key_partitions.clone());
    Ok((options.reading(patterns, key_partitions), interest))
}

/// The options of a group that has had the options `base`, after the stated ones have replaced theirs.
///
/// # Errors
/// The options contradict one another, or lack patterns.
pub(super) fn define(group: &GroupName, base: &Options, stated: &Stated) -> Result<Options, Refusal> {
    let options = base.with(stated).map_err(|error| of_options(group, &error))?;
    if options.patterns().is_empty() {
        let reason = "the group does not exist, and a new group needs at least one pattern".to_owned();
        return Err(refusal(ErrorCode::BadPattern, group, reason));
    }
    check_dead_letter_key(group, options.dead_letter_key(), options.patterns())?;
    Ok(options)
}

/// Checks that a user with these rights may read a group with these options, and may push its dead letters.
pub(super) fn check_access(group: &GroupName, rights: Option<&Rights>, options: &Options) -> Result<(), Refusal> {
    let checked = rights.map_or(Ok(()), |rights| check_rights(rights, options.patterns(), options.dead_letter_key()));
    checked.map_err(|reason| refusal(ErrorCode::Denied, group, reason))
}

/// Checks that a user with these rights may define a group with these options. A group with `reject` can stop the
/// producers of its keys, so only a user that may push to them can define it.
pub(super) fn check_author(group: &GroupName, rights: Option<&Rights>, options: &Options) -> Result<(), Refusal> {
    check_access(group, rights, options)?;
    let Some(Rights { push, .. }) = rights.filter(|_| options.when_full() == WhenFull::Reject) else { return Ok(()) };
    check_rights(&Rights { subscribe: push.clone(), push: Vec::new() }, options.patterns(), "").map_err(|_| {
        let reason = "`when_full` = `reject` needs the permission to push to the group's patterns".to_owned();
        refusal(ErrorCode::Denied, group, reason)
    })
}

/// Parses the name of a consumer group.
///
/// # Errors
/// When the name has a wrong length or a forbidden character.
pub(crate) fn group_name(name: &str) -> Result<GroupName, Refusal> {
    GroupName::new(name).map_err(|error| {
        let code = match error {
            NameError::Length(_) => ErrorCode::LimitExceeded,
            NameError::Character(_) => ErrorCode::Malformed,
        };
        Refusal::new(code, error.to_string())
    })
}

/// Converts the error of a failed join to the refusal that the member receives.
pub(super) fn of_join(group: &GroupName, error: &JoinError) -> Refusal {
    let code = match error {
        JoinError::Options(error) => return of_options(group, error),
        JoinError::Weight(_) => ErrorCode::Malformed,
        JoinError::InUse { .. } => ErrorCode::GroupMismatch,
        JoinError::Full => ErrorCode::LimitExceeded,
    };
    refusal(code, group, error.to_string())
}

pub(super) fn of_options(group: &GroupName, error: &OptionError) -> Refusal {
    let code = match error {
        OptionError::Unknown(_) | OptionError::Value { .. } | OptionError::NoDeadLetterKey => ErrorCode::Malformed,
        OptionError::Differs { .. } => ErrorCode::GroupMismatch,
    };
    refusal(code, group, error.to_string())
}

pub(super) fn refusal(code: ErrorCode, group: &GroupName, mut reason: String) -> Refusal {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    Refusal::new(code, format!("group {group}: {reason}"))
}

/// Validates a group's patterns and key_partitions, and returns them in canonical form. So the lists of two members can
/// be compared byte for byte, even if the members gave them in a different order.
fn interest(
    group: &GroupName,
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
    let (patterns, key_partitions) = InterestKey::parse(patterns, key_partitions)?.to_parts();
    if let Some(pattern) = patterns.iter().find(|pattern| may_match_records(pattern)) {
        let text = String::from_utf8_lossy(pattern);
        let reason = format!("pattern {text:?} matches the records of groups, and reading a record causes the next");
        return refuse(ErrorCode::BadPattern, reason);
    }
    Ok((patterns, key_partitions))
}

/// Whether a pattern can match a key under which a consumer group stores its state ([`PREFIX`]).
fn may_match_records(pattern: &[u8]) -> bool {
    let Ok(pattern) = Pattern::parse(pattern) else { return false };
    let (start, records) = (pattern.literal_prefix(), PREFIX.as_bytes());
    let has_wildcard = pattern.kind() != PatternKind::Exact;
    pattern.is_system() && (start.starts_with(records) || has_wildcard && records.starts_with(start))
}

/// Rejects a dead letter key that matches the group's own patterns: the group would read its dead letters again for
/// ever. Also rejects the keys under which groups store their state ([`PREFIX`]).
fn check_dead_letter_key(group: &GroupName, key: &str, patterns: &[Bytes]) -> Result<(), Refusal> {
    if key.starts_with(PREFIX) {
        let reason = format!("group option `dead_letter_key` cannot begin with {PREFIX:?}: these keys are reserved");
        return Err(refusal(ErrorCode::Malformed, group, reason));
    }
    let matches = |pattern: &&Bytes| Pattern::parse(pattern).is_ok_and(|pattern| pattern.matches(key.as_bytes()));
    match patterns.iter().find(matches).filter(|_| !key.is_empty()) {
        None => Ok(()),
        Some(pattern) => {
            let text = String::from_utf8_lossy(pattern);
            let reason =
                format!("group option `dead_letter_key` is {key:?}, which the group's pattern {text:?} matches");
            Err(refusal(ErrorCode::Malformed, group, reason))
        }
    }
}

fn held_message(held: &v1::HeldMessage, vbuckets: u16) -> Option<Held> {
    let vbucket = u16::try_from(held.vbucket).ok().filter(|vbucket| *vbucket < vbuckets)?;
    let (offset, token) = (Offset(held.offset), Token(held.token));
    Some(Held { vbucket: VBucketId(vbucket), offset, token, attempt: held.attempt })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn join() -> v1::Join {
        v1::Join { group: "g".into(), patterns: vec!["a.*".into()], member_id: 1, credit: 1, ..v1::Join::default() }
    }

    fn refused(change: impl FnOnce(&mut v1::Join)) -> (ErrorCode, String) {
        let mut join = join();
        change(&mut join);
        let created = Joining::parse(join, 16).and_then(|it| define(&it.group, &Options::default(), &it.join.options));
        let refusal = created.unwrap_err();
        (refusal.code, refusal.reason)
    }

    fn option(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn invalid_requests_are_refused_with_the_field() {
        assert!(Joining::parse(join(), 16).is_ok());
        let cases = [
            (refused(|join| join.group = "n".repeat(129)), ErrorCode::LimitExceeded, "1 to 128 bytes"),
            (refused(|join| join.group = "a/b".into()), ErrorCode::Malformed, "'/'"),
            (refused(|join| join.member_id = 0), ErrorCode::Malformed, "member_id"),
            (refused(|join| join.credit = 0), ErrorCode::Malformed, "credit"),
            (refused(|join| join.weight = Some(0)), ErrorCode::Malformed, "weight"),
            (refused(|join| join.weight = Some(WEIGHT_MAX + 1)), ErrorCode::Malformed, "weight"),
            (
                refused(|join| join.options.extend([option("dead_letter_key", "!system/group/g/roster")])),
                ErrorCode::Malformed,
                "reserved",
            ),
            (refused(|join| join.patterns.clear()), ErrorCode::BadPattern, "at least one pattern"),
            (refused(|join| join.patterns = vec!["\\".into()]), ErrorCode::BadPattern, "escape"),
            (refused(|join| join.patterns = vec!["x".into(); 4_097]), ErrorCode::LimitExceeded, "4097 patterns"),
            (
                refused(|join| join.key_partitions = vec![vec![0; 70_000].into()]),
                ErrorCode::LimitExceeded,
                "bytes of patterns",
            ),
            (refused(|join| join.options.extend([option("speed", "9")])), ErrorCode::Malformed, "`speed`"),
            (refused(|join| join.options.extend([option("mode", "x")])), ErrorCode::Malformed, "`mode`"),
            (
                refused(|join| join.options.extend([option("dead_letter_key", "a.dead")])),
                ErrorCode::Malformed,
                "`dead_letter_key`",
            ),
        ];
        for ((code, reason), expected, words) in cases {
            assert_eq!(code, expected, "{reason}");
            assert!(reason.contains(words), "{words:?} is not in {reason:?}");
        }
    }

    #[test]
    fn patterns_that_match_records_of_groups_are_refused() {
        for pattern in ["!system*", "!system/group/*", "!system/group/g/roster", "!system/gr*p/*"] {
            assert_eq!(refused(|join| join.patterns = vec![pattern.into()]).0, ErrorCode::BadPattern, "{pattern}");
        }
        for pattern in ["*", "!system", "!system/events/*", "!system/events*"] {
            let join = v1::Join { patterns: vec![pattern.into()], ..join() };
            assert!(Joining::parse(join, 16).is_ok(), "{pattern}");
        }
    }

    #[test]
    fn reason_with_a_long_value_is_cut() {
        let (_, reason) = refused(|join| join.options.extend([option(&"ü".repeat(1 << 20), "")]));
        assert!(reason.len() < REASON_BYTES_MAX + 100);
    }

    #[test]
    fn held_messages_of_impossible_vbuckets_are_ignored() {
        let held = [15, 16, u32::MAX].map(|vbucket| v1::HeldMessage { vbucket, ..v1::HeldMessage::default() });
        let joining = Joining::parse(v1::Join { held: held.to_vec(), ..join() }, 16).unwrap();
        assert_eq!(joining.join.held.len(), 1);
    }
}
