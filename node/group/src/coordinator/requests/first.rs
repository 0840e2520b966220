//! Validates the first request of a call: a join, a change, or a request for jobs.

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::job::ENQUEUED;
use broky_proto::limits::NAME_BYTES_MAX;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{self, ConsumeRequest, ErrorCode, GroupAction, GroupChange, JobsRequest, Rights};
use broky_proto::wire::Shape;
use bytes::Bytes;
use prost::Message as _;

use super::access::check_author;
use super::definition::{define, group_name, of_options, stated};
use super::jobs::JobsAsked;
use crate::coordinator::driver::{Context, Host, refusal};
use crate::coordinator::limits::{check_backlog_max, check_share};
use crate::coordinator::storage::Batch;
use crate::members::{Held, Join, JoinError, MemberId, WEIGHT_MAX};
use crate::options::{GroupName, Options, Stated};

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
pub(crate) enum Asked {
    Join(Joining),
    Change(Change),
    Jobs(JobsAsked),
}

/// A valid change of a group.
pub(crate) struct Change {
    pub(crate) kind: ChangeKind,
    pub(crate) stated: Stated,
    pub(crate) rights: Option<Rights>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    Create,
    Update,
    Delete,
    /// See [`Seek::keeps_from`](crate::Seek::keeps_from).
    Seek {
        keeps_from: Option<i64>,
    },
}

/// A member's valid request to join a group.
pub(crate) struct Joining {
    pub(crate) join: Join,
    pub(crate) takes_recalls: bool,
    pub(crate) is_taker: bool,
    /// When the member connects again: the number of seeks that it has seen.
    pub(crate) rejoin: Option<u64>,
    /// The permissions of the member's user. `None` for an MQTT session, whose broker has checked the stated patterns.
    pub(crate) rights: Option<Rights>,
    pub(crate) subscription: Option<v1::SharedSubscription>,
    /// The batch that stores the subscription, once the group has applied it.
    pub(crate) subscribed_in: Option<Batch>,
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

    pub(crate) fn decode(self) -> Result<Option<Request>, Refusal> {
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
    pub(crate) fn parse(first: First, host: &dyn Host) -> Result<(GroupName, Self), Refusal> {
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

    pub(crate) fn is_rejoin(&self) -> bool {
        matches!(self, Self::Join(Joining { rejoin: Some(_), .. }))
    }

    /// Whether this request would create its group if there were none.
    pub(crate) fn may_create(&self) -> bool {
        match self {
            Self::Join(joining) => !joining.is_taker,
            Self::Jobs(jobs) => jobs.stated.has_patterns() || jobs.stated.is_queue,
            Self::Change(change) => change.kind == ChangeKind::Create,
        }
    }

    /// The options with which this request creates its group.
    pub(crate) fn define(&self, cx: &Context<'_>) -> Result<Options, Refusal> {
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
            GroupAction::Create => ChangeKind::Create,
            GroupAction::Update => ChangeKind::Update,
            _ if stated != Stated::default() => {
                return refuse(ErrorCode::Malformed, "a seek or a deletion has neither patterns nor options");
            }
            GroupAction::Delete => ChangeKind::Delete,
            GroupAction::SeekLive => ChangeKind::Seek { keeps_from: None },
            GroupAction::SeekEarliest => ChangeKind::Seek { keeps_from: Some(0) },
            GroupAction::SeekTime if change.time > host.clock().unix_ns.saturating_add(CLOCK_TOLERANCE_NS) => {
                let reason = "the time of the seek is in the future; seek to `live` to skip all messages";
                return refuse(ErrorCode::PositionAhead, reason);
            }
            GroupAction::SeekTime => ChangeKind::Seek { keeps_from: Some(change.time.max(1)) },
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

/// Converts the error of a failed join to the refusal that the member receives.
pub(crate) fn of_join(group: &GroupName, error: &JoinError) -> Refusal {
    let code = match error {
        JoinError::Options(error) => return of_options(group, error),
        JoinError::Weight(_) => ErrorCode::Malformed,
        JoinError::InUse { .. } => ErrorCode::GroupMismatch,
        JoinError::Full => ErrorCode::LimitExceeded,
    };
    refusal(code, group, error.to_string())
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
