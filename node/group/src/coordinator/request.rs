//! Validates the first request of a call, which is a join or a change, and the definition of a group.

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::job::ENQUEUED;
use broky_proto::limits::{KEY_PARTITIONS_MAX, NAME_BYTES_MAX, PATTERNS_MAX};
use broky_proto::system::GROUP_RECORDS;
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{self, ConsumeRequest, ErrorCode, GroupAction, GroupChange, JobsRequest, Rights};
use broky_proto::wire::Shape;
use bytes::Bytes;
use prost::Message as _;

use super::action::CallId;
use super::context::Context;
use super::current::Currency;
use super::jobs_request::JobsAsked;
use super::room::{check_backlog_max, check_share};
use super::store::Batch;
use super::{Host, Patterns};
use crate::group::Group;
use crate::members::{Held, Join, JoinError, MemberId, WEIGHT_MAX};
use crate::options::{GroupName, NameError, OptionError, Options, Stated, WhenFull};

/// The limit for the total size of a group's patterns and key_partitions. It is low, because the group stores them
/// again whenever a member joins or leaves.
pub(super) const INTEREST_BYTES_MAX: usize = 64 << 10;
/// Error texts are cut at this length. They can quote long values from the request, and must fit into an HTTP/2 header.
const REASON_BYTES_MAX: usize = 2_000;
/// The time of a seek may be this far in the future, because clocks differ: one second.
const CLOCK_TOLERANCE_NS: i64 = 1_000_000_000;

/// The first request of a `Consume` call.
#[derive(Clone, PartialEq, Debug)]
pub enum First {
    /// A client becomes a member.
    Join(v1::Join),
    /// A client or an operator changes a group.
    Change(GroupChange),
    /// A client or an operator takes, settles, lists, retries or deletes jobs.
    Jobs(JobsRequest),
}

/// A valid first request.
pub(super) enum Asked {
    Join(Joining),
    Change(Change),
    Jobs(JobsAsked),
}

/// A call that the coordinator has not served yet.
pub(super) struct Waiting {
    pub(super) call: CallId,
    pub(super) since: Timestamp,
    pub(super) asked: Asked,
    pub(super) currency: Currency,
}

/// A valid change of a group.
pub(super) struct Change {
    pub(super) kind: Kind,
    pub(super) stated: Stated,
    pub(super) rights: Option<Rights>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Create,
    Update,
    Delete,
    /// See [`Seek::keeps_from`](crate::Seek::keeps_from).
    Seek {
        keeps_from: Option<i64>,
    },
}

/// A member's valid request to join a group.
pub(super) struct Joining {
    pub(super) join: Join,
    pub(super) takes_recalls: bool,
    pub(super) is_taker: bool,
    /// When the member connects again: the number of seeks that it has seen.
    pub(super) rejoin: Option<u64>,
    /// The permissions of the member's user. `None` for an MQTT session, whose broker has checked the stated patterns.
    pub(super) rights: Option<Rights>,
    pub(super) subscription: Option<v1::SharedSubscription>,
    /// The batch that stores the subscription, once the group has applied it.
    pub(super) subscribed_in: Option<Batch>,
}

/// An encoded `ConsumeRequest` whose lists are within their limits. Only such a request may be decoded.
#[derive(Debug)]
pub struct Weighed {
    request: Bytes,
    decoded_bytes: usize,
}

impl Weighed {
    /// Counts the lists of a request.
    ///
    /// # Errors
    /// A list is too long, or the bytes are no protobuf.
    pub fn new(request: Bytes) -> Result<Self, Refusal> {
        Ok(Self { decoded_bytes: Shape::CONSUME.weigh(&request)?, request })
    }

    /// About the memory that the request takes when decoded.
    #[must_use]
    pub fn decoded_bytes(&self) -> usize {
        self.decoded_bytes
    }

    pub(super) fn decode(self) -> Result<Option<Request>, Refusal> {
        let request = ConsumeRequest::decode(self.request);
        request.map(|request| request.request).map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))
    }
}

impl First {
    /// Decodes a `ConsumeRequest`.
    ///
    /// # Errors
    /// The bytes are no request, or the request cannot open a call.
    pub fn decode(request: Weighed) -> Result<Self, Refusal> {
        match request.decode()? {
            Some(Request::Join(join)) => Ok(Self::Join(join)),
            Some(Request::Change(change)) => Ok(Self::Change(change)),
            Some(Request::Jobs(jobs)) => Ok(Self::Jobs(jobs)),
            Some(Request::Settle(_) | Request::Credit(_)) | None => {
                Err(Refusal::new(ErrorCode::ProtocolViolation, "the first request must be `join`, `change` or `jobs`"))
            }
        }
    }
}

impl Asked {
    pub(super) fn parse(first: First, host: &dyn Host) -> Result<(GroupName, Self), Refusal> {
        let (First::Join(v1::Join { group, .. })
        | First::Change(GroupChange { group, .. })
        | First::Jobs(JobsRequest { group, .. })) = &first;
        let group = group_name(group)?;
        let asked = match first {
            First::Join(join) => Self::Join(Joining::parse(&group, join, host)?),
            First::Change(change) => Self::Change(Change::parse(&group, change, host)?),
            First::Jobs(jobs) => Self::Jobs(JobsAsked::parse(&group, jobs, host)?),
        };
        Ok((group, asked))
    }

    pub(super) fn is_rejoin(&self) -> bool {
        matches!(self, Self::Join(Joining { rejoin: Some(_), .. }))
    }

    /// Whether this request would create its group if there were none.
    pub(super) fn may_create(&self) -> bool {
        match self {
            Self::Join(joining) => !joining.is_taker,
            Self::Jobs(jobs) => jobs.stated.has_patterns() || jobs.stated.is_queue,
            Self::Change(change) => change.kind == Kind::Create,
        }
    }

    /// The options with which this request creates its group.
    pub(super) fn define(&self, cx: &Context<'_>) -> Result<Options, Refusal> {
        if !self.may_create() {
            return Err(cx.no_such_group());
        }
        let (stated, rights) = match self {
            Self::Join(joining) => (&joining.join.options, &joining.rights),
            Self::Jobs(jobs) => (&jobs.stated, &jobs.rights),
            Self::Change(change) => (&change.stated, &change.rights),
        };
        // A rejoin restores a group that has lost its records, and may omit `drop_oldest`.
        let defaults = if self.is_rejoin() { Options::default() } else { Options::of_new_group(&cx.site.name, stated) };
        let options = define(cx, &defaults, stated)?;
        check_author(cx, rights.as_ref(), &options)?;
        if matches!(self, Self::Change(_)) {
            check_share(cx, &options)?;
        }
        check_backlog_max(cx, &options)?;
        Ok(options)
    }
}

impl Change {
    fn parse(group: &GroupName, change: GroupChange, host: &dyn Host) -> Result<Self, Refusal> {
        let mut stated = stated(group, host.patterns(), &change.options, &change.patterns, &change.key_partitions)?;
        stated.is_queue = change.is_queue;
        let refuse = |code, reason: &str| Err(refusal(code, group, reason.to_owned()));
        let kind = match change.action() {
            GroupAction::Unspecified => return refuse(ErrorCode::Malformed, "the change has no known action"),
            GroupAction::Create => Kind::Create,
            GroupAction::Update => Kind::Update,
            _ if stated != Stated::default() => {
                return refuse(ErrorCode::Malformed, "a seek or a deletion has neither patterns nor options");
            }
            GroupAction::Delete => Kind::Delete,
            GroupAction::SeekLive => Kind::Seek { keeps_from: None },
            GroupAction::SeekEarliest => Kind::Seek { keeps_from: Some(0) },
            GroupAction::SeekTime if change.time > host.clock().unix_ns.saturating_add(CLOCK_TOLERANCE_NS) => {
                let reason = "the time of the seek is in the future; seek to `live` to skip all messages";
                return refuse(ErrorCode::PositionAhead, reason);
            }
            GroupAction::SeekTime => Kind::Seek { keeps_from: Some(change.time.max(1)) },
        };
        Ok(Self { kind, stated, rights: change.rights })
    }
}

impl Joining {
    /// Validates a request to join.
    ///
    /// A rejoining member lists its unsettled messages in `join.held`. Entries for vbuckets that do not exist are
    /// ignored.
    ///
    /// # Errors
    /// The refusal names the invalid field.
    fn parse(group: &GroupName, join: v1::Join, host: &dyn Host) -> Result<Self, Refusal> {
        let vbuckets = host.shard().vbuckets().get();
        let refuse = |code, reason: String| Err(refusal(code, group, reason));
        if join.member_id == 0 {
            return refuse(ErrorCode::Malformed, "`member_id` is 0; draw a random number".to_owned());
        }
        if join.credit == 0 && !join.is_taker && join.subscription.as_ref().is_none_or(|it| !it.has_ended) {
            return refuse(ErrorCode::Malformed, "`credit` is 0; a member needs at least 1".to_owned());
        }
        let weight = join.weight.unwrap_or(1);
        if !(1..=WEIGHT_MAX).contains(&weight) {
            return Err(of_join(group, &JoinError::Weight(weight)));
        }
        let mut options = stated(group, host.patterns(), &join.options, &join.patterns, &join.key_partitions)?;
        // A member that returns states the whole definition of its group.
        options.is_queue = join.is_queue && !join.is_rejoin;
        let (rejoin, rights) = (join.is_rejoin.then_some(join.seeks), join.rights);
        let is_taker = join.is_taker;
        let takes_recalls = join.takes_recalls && !is_taker;
        let subscription = join.subscription;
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
        Ok(Self { join, takes_recalls, is_taker, rejoin, rights, subscription, subscribed_in: None })
    }
}

/// Validates the options and patterns that a request states.
pub(super) fn stated<'a>(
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
pub(super) fn define(cx: &Context<'_>, base: &Options, stated: &Stated) -> Result<Options, Refusal> {
    let group = &cx.site.name;
    let options = base.with(stated).map_err(|error| of_options(group, &error))?;
    if options.patterns().is_empty() {
        let reason = "the group does not exist, and a new group needs at least one pattern".to_owned();
        return Err(refusal(ErrorCode::BadPattern, group, reason));
    }
    check_dead_letter_key(cx, options.dead_letter_key(), options.patterns())?;
    Ok(options)
}

/// Checks that a user with these rights may read a group with these options, and may push its dead letters.
pub(super) fn check_access(cx: &Context<'_>, rights: Option<&Rights>, options: &Options) -> Result<(), Refusal> {
    let Some(rights) = rights else { return Ok(()) };
    let checked = cx.host.patterns().check_rights(rights, options.patterns(), options.dead_letter_key());
    checked.map_err(|reason| cx.refusal(ErrorCode::Denied, reason))
}

/// Like [`check_access`], for a group that exists. The user also needs the group's earlier patterns, until their jobs are gone.
pub(super) fn check_group_access(cx: &Context<'_>, rights: Option<&Rights>, group: &mut Group) -> Result<(), Refusal> {
    check_access(cx, rights, group.options())?;
    let Some(rights) = rights.filter(|_| !group.options().earlier_patterns.is_empty()) else { return Ok(()) };
    let rules = cx.host.patterns();
    if rules.check_rights(rights, &group.options().earlier_patterns, "").is_err() {
        group.forget_patterns(|pattern, key| rules.matches(pattern, key));
    }
    rules.check_rights(rights, &group.options().earlier_patterns, "").map_err(|reason| {
        cx.refusal(ErrorCode::Denied, format!("{reason}; the group may still have jobs of that earlier pattern"))
    })
}

/// Checks that a user with these rights may define a group with these options. A group with `reject` can stop the
/// producers of its keys, so only a user that may push to them can define it.
pub(super) fn check_author(cx: &Context<'_>, rights: Option<&Rights>, options: &Options) -> Result<(), Refusal> {
    check_access(cx, rights, options)?;
    let Some(Rights { push, .. }) = rights.filter(|_| options.when_full() == WhenFull::Reject) else { return Ok(()) };
    let as_reader = Rights { subscribe: push.clone(), push: Vec::new() };
    cx.host.patterns().check_rights(&as_reader, options.patterns(), "").map_err(|_| {
        let reason = "`when_full` = `reject`, the default, can stop producers, so it needs the permission to push to the \
                      group's patterns; let a user with that permission create or update the group, or state \
                      `when_full` = `drop_oldest`";
        cx.refusal(ErrorCode::Denied, reason)
    })
}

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
        OptionError::Unknown(_) | OptionError::Value { .. } => ErrorCode::Malformed,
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
    if key.starts_with(GROUP_RECORDS) {
        let reason =
            format!("group option `dead_letter_key` cannot begin with {GROUP_RECORDS:?}: these keys are reserved");
        return Err(refusal(ErrorCode::Malformed, group, reason));
    }
    let matches = |pattern: &&Bytes| cx.host.patterns().matches(pattern, key.as_bytes());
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
    let vbucket = u16::try_from(held.vbucket).ok().filter(|vbucket| *vbucket < vbuckets || *vbucket == ENQUEUED.0)?;
    let (offset, token) = (Offset(held.offset), Token(held.token));
    Some(Held { vbucket: VBucketId(vbucket), offset, token, attempt: held.attempt })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_messages_of_impossible_vbuckets_are_ignored() {
        let held = |vbucket| held_message(&v1::HeldMessage { vbucket, ..v1::HeldMessage::default() }, 16).is_some();
        assert_eq!([15, 16, u32::MAX].map(held), [true, false, false]);
    }
}
