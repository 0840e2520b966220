//! Decodes and checks the responses of a group's coordinator.

use std::time::Duration;

use broky_proto::id::{ClusterId, Epoch, Lineage, Offset, Token, VBucketId};
use broky_proto::v1;
use broky_proto::wire::scan_delivery;
use bytes::Bytes;
use prost::Message as _;

use super::definition::GroupDefinition;
use super::error::GroupError;
use super::ledger::MessageId;
use crate::subscription::{Gap, Received, checksum};

/// A decoded and checked response of the coordinator.
pub(super) struct Response {
    pub(super) messages: Vec<Arrived>,
    pub(super) gaps: Vec<Gap>,
    /// The messages that the coordinator wants back, or has taken back. They precede `messages`.
    pub(super) recalled: Vec<MessageId>,
    /// The messages whose acknowledgement `broky chaos` has lost.
    pub(super) unacked: Vec<MessageId>,
    /// In the first response of a stream: whether the coordinator sends recalls.
    pub(super) sends_recalls: bool,
    /// Confirms that the member has joined, with the coordinator's epoch and the cluster id. Set only in the first
    /// response of a stream.
    pub(super) joined: Option<(Epoch, ClusterId)>,
    /// The lineage of the vbucket that stores the group's progress. This number changes when that vbucket loses all its
    /// data. Only the first response of a stream has it.
    pub(super) lineage: Option<Lineage>,
    /// The group's patterns and options. Set in the first response of a stream, and after an update.
    pub(super) definition: Option<GroupDefinition>,
}

/// A message from the coordinator.
pub(super) struct Arrived {
    pub(super) id: MessageId,
    pub(super) token: Token,
    pub(super) attempt: u32,
    /// Whether an operator has retried the message.
    pub(super) is_retried: bool,
    /// The rest of the message's time to live. `None` without a time to live.
    pub(super) life: Option<Duration>,
    pub(super) message: Received,
}

impl Response {
    /// Decodes and checks a response.
    ///
    /// # Errors
    /// When the response breaks the protocol, or a message is damaged.
    pub(super) fn decode(bytes: &Bytes) -> Result<Self, GroupError> {
        let fresh = crc32fast::Hasher::new();
        let mut messages = Vec::new();
        let mut damaged = None;
        // `ConsumeResponse` and `Delivery` use the same protobuf field number for their messages, so `scan_delivery`
        // can read both.
        let rest = scan_delivery(bytes, |span, content, fields, _| {
            // A number that is too large for `u16` becomes `u16::MAX`. No such vbucket exists, so the range check after
            // the scan rejects the response.
            let vbucket = VBucketId(u16::try_from(fields.vbucket).unwrap_or(u16::MAX));
            let id = MessageId { vbucket, offset: Offset(fields.offset) };
            if checksum(&fresh, content, &fields) != fields.crc32 {
                damaged.get_or_insert(id);
            }
            let token = Token::of(fields.key_partition.of(content), fields.key.of(content));
            let life = (fields.ttl_ms > 0).then(|| Duration::from_millis(fields.ttl_ms.into()));
            messages.push(Arrived {
                id,
                token,
                attempt: 1,
                is_retried: false,
                life,
                message: Received::new(bytes, span, fields),
            });
        });
        let rest = rest.map_err(invalid)?;
        if let Some(MessageId { vbucket, offset }) = damaged {
            return Err(GroupError::Corrupted { vbucket, offset });
        }
        let rest = v1::ConsumeResponse::decode(&rest[..]).map_err(invalid)?;
        if messages.iter().any(|arrived| arrived.id.vbucket.0 >= 1 << 15) {
            return Err(invalid("a message of a vbucket that does not exist"));
        }
        if !rest.attempts.is_empty() && rest.attempts.len() != messages.len() {
            return Err(invalid("not one number of attempts for each message"));
        }
        for (arrived, attempt) in messages.iter_mut().zip(rest.attempts) {
            arrived.attempt = attempt;
        }
        for (arrived, left_ms) in messages.iter_mut().zip(rest.ttl_left_ms) {
            arrived.life = arrived.life.map(|whole| whole.min(Duration::from_millis(left_ms.into())));
        }
        rest.retried
            .iter()
            .for_each(|at| messages.get_mut(*at as usize).into_iter().for_each(|it| it.is_retried = true));
        let gaps = rest.gaps.iter().map(|gap| Gap::new(gap).ok_or_else(|| invalid("an impossible gap")));
        let definition = rest.definition.map(GroupDefinition::from);
        // The node adds the number of seeks to the lineage, so that clients that read no definitions also drop their settlements at a seek.
        let seeks = definition.as_ref().map_or(0, |definition| definition.seeks);
        let lineage = rest.joined.as_ref().and_then(|joined| joined.lineage);
        let lineage = lineage.map(|lineage| Lineage(lineage.wrapping_sub(seeks)));
        let id = |place: &v1::MessagePlace| {
            Some(MessageId { vbucket: VBucketId(place.vbucket.try_into().ok()?), offset: Offset(place.offset) })
        };
        let recalled = rest.recalled.iter().filter_map(id).collect();
        let sends_recalls = rest.joined.as_ref().is_some_and(|joined| joined.sends_recalls);
        let joined = rest.joined.map(|joined| match ClusterId::from_bytes(&joined.cluster_id) {
            Some(cluster) => Ok((Epoch(joined.epoch), cluster)),
            None => Err(invalid("a cluster id that has not 16 bytes")),
        });
        Ok(Self {
            messages,
            recalled,
            unacked: rest.unacked.iter().filter_map(id).collect(),
            sends_recalls,
            gaps: gaps.collect::<Result<_, _>>()?,
            joined: joined.transpose()?,
            lineage,
            definition,
        })
    }
}

pub(super) fn invalid(reason: impl ToString) -> GroupError {
    GroupError::InvalidResponse(reason.to_string())
}
