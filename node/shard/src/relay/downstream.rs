//! The leader's side of a relay. The leader sends a vbucket's messages to nodes that have subscribers for them, but no
//! in-sync replica.
//!
//! Each link to a subscribing node is one reader of the leader's feed ([`broky_delivery::RelayId`]). The link gets the
//! next frame when its transport has room.
//!
//! A subscribing node can also request older messages (*history*). For each such request, the leader opens a temporary
//! subscription, which ends after the requested offsets.

use broky_delivery::{Delivery, InterestKey, Range, RelayId, Relayed};
use broky_proto::data_v1::{
    History, HistoryRange, Left, Passed, RelayedBlock, RelayedGap, Spans, Wanted, Watching, to_owner, to_relay,
};
use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Lineage, Offset, VBucketCount, VBucketId};
use broky_proto::relay::{Span, encode_relayed, encode_to_relay};
use broky_proto::replicate::{PeerError, vbucket as vbucket_of};

use crate::outbox::Frame;
use crate::post::Opening;

/// Changes the interests or the watched vbuckets of a relay. The interests of all relays may take `room_bytes`.
pub(crate) fn handle_request(
    delivery: &mut Delivery,
    vbuckets: VBucketCount,
    room_bytes: usize,
    id: RelayId,
    frame: to_owner::Frame,
) -> Result<(), PeerError> {
    match frame {
        to_owner::Frame::Want(want) => {
            let key = InterestKey::parse(&want.patterns, &want.key_partitions)
                .map_err(|refusal| PeerError::Malformed(refusal.reason))?;
            if want.may_refuse && !delivery.relays().has_room_for(&key, room_bytes) {
                delivery.relays().refuse_interest(id, want.interest);
            } else {
                delivery.relays().add_interest(id, want.interest, key);
            }
        }
        to_owner::Frame::Unwant(unwant) => delivery.relays().remove_interest(id, unwant.interest),
        to_owner::Frame::Watch(watch) => {
            for asked in watch.vbuckets {
                let vbucket = vbucket_of(asked.vbucket, vbuckets)?;
                let from = asked.has_position.then_some((Lineage(asked.lineage), Offset(asked.offset)));
                delivery.relays().watch(id, vbucket, asked.watch, from);
            }
        }
        to_owner::Frame::Unwatch(unwatch) => {
            for number in unwatch.vbuckets {
                delivery.relays().unwatch(id, vbucket_of(number, vbuckets)?);
            }
        }
    }
    Ok(())
}

/// The subscription that serves a request for history, and its vbuckets.
pub(crate) fn opening_of(history: &History, count: VBucketCount) -> Result<(Opening, Vec<VBucketId>), Refusal> {
    let key = InterestKey::parse(&history.patterns, &history.key_partitions)?;
    let range = |it: &HistoryRange| {
        let vbucket = vbucket_of(it.vbucket, count).ok()?;
        let from = it.has_from.then_some(Offset(it.from));
        Some((vbucket, Range { lineage: Lineage(it.lineage), from, to: Offset(it.to), is_latest: it.is_latest }))
    };
    let ranges: Vec<_> = history.ranges.iter().filter_map(range).collect();
    let vbuckets = ranges.iter().map(|(vbucket, _)| *vbucket).collect();
    Ok((Opening::History(key, ranges), vbuckets))
}

fn spans_of(spans: &[Span]) -> Spans {
    let mut all = Spans::default();
    spans.iter().for_each(|span| all.push(*span));
    all
}

pub(crate) fn frame_of(relayed: Relayed) -> Frame {
    let frame = match relayed {
        Relayed::Block { framed, messages, has_system, has_ttl, spans } => {
            let body = framed.slice(PREFIX_LEN.min(framed.len())..);
            let meta = RelayedBlock {
                spans: Some(spans_of(&spans)),
                count: messages,
                has_system,
                has_ttl,
                crc32: crc32fast::hash(&body),
                messages: bytes::Bytes::new(),
            };
            return Frame { head: encode_relayed(&meta, body.len()), body };
        }
        Relayed::Wanted(interest, passed) => {
            to_relay::Frame::Wanted(Wanted { interest, passed: Some(spans_of(&passed)), is_refused: false })
        }
        Relayed::Refused(interest) => to_relay::Frame::Wanted(Wanted { interest, passed: None, is_refused: true }),
        Relayed::Passed(spans, news) => {
            to_relay::Frame::Passed(Passed { spans: Some(spans_of(&spans)), news: news.into() })
        }
        Relayed::Watching { vbucket, watch, history, next, gaps } => {
            let gap = |gap: broky_proto::v1::Gap| RelayedGap {
                lineage: gap.lineage,
                from: gap.from,
                to: gap.to,
                reason: gap.reason,
            };
            to_relay::Frame::Watching(Watching {
                vbucket: u32::from(vbucket.0),
                watch,
                lineage: history.lineage.0,
                epoch: history.epoch.0,
                base: history.base.0,
                next: next.0,
                gaps: gaps.into_iter().map(gap).collect(),
            })
        }
        Relayed::Left(vbucket, watch) => to_relay::Frame::Left(Left { vbucket: u32::from(vbucket.0), watch }),
    };
    encode_to_relay(frame).into()
}
