//! Removes expired messages from deliveries. A message expires when it is older than its time to live (`ttl_ms`).
//!
//! The node searches only three kinds of deliveries for expired messages:
//! - deliveries from a block that has a message with a time to live;
//! - retained values;
//! - past messages that another node has sent for a subscription.

use std::collections::BTreeMap;

use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1;
use broky_proto::wire::{Part, scan_delivery};
use bytes::Bytes;
use prost::Message as _;

use super::Delivery;
use crate::poll::{Content, Framed};
use crate::subscription::SubscriptionId;

impl Delivery {
    /// Removes the expired messages from a frame of a subscription. Sets the delivery's field `expired` to the count of
    /// removed messages, and refunds their credit. `now` reads the cluster clock.
    pub fn drop_expired(&mut self, id: SubscriptionId, frame: &mut Framed, now: impl FnOnce() -> i64) {
        if !frame.may_expire {
            return;
        }
        let Some(Fresh { mut framed, expired, passed }) = fresh_part(&frame.bytes, now()) else { return };
        // Add cursors, so that the client's resume position moves past the expired messages.
        let cursor = |(vbucket, next): (VBucketId, Offset)| self.feed.view(vbucket).cursor(vbucket, next);
        let mut cursors: Vec<_> = passed.into_iter().map(cursor).collect();
        if let Some(filling) = self.readers.get_mut(id).and_then(|subscription| subscription.filling.as_mut()) {
            cursors.iter_mut().for_each(|cursor| filling.keep_lineage(cursor));
        }
        framed.extend_from_slice(&v1::Delivery { expired, cursors, ..v1::Delivery::default() }.encode_to_vec());
        let header = prefix(framed.len() - PREFIX_LEN);
        if let Some(place) = framed.first_chunk_mut::<PREFIX_LEN>() {
            *place = header;
        }
        self.stats.expired_messages += expired;
        self.stats.delivered_messages = self.stats.delivered_messages.saturating_sub(expired);
        if let Some(credit) = self.readers.get_mut(id).and_then(|subscription| subscription.credit.as_mut()) {
            *credit = credit.saturating_add(expired);
        }
        *frame = Framed { bytes: framed.into(), content: Content::Other, expired, block: None, ..*frame };
    }
}

/// A delivery without its expired messages.
pub(super) struct Fresh {
    /// Placeholder bytes for the gRPC prefix, followed by the encoded delivery.
    pub(super) framed: Vec<u8>,
    expired: u64,
    /// The client's next offset after this delivery, for each vbucket in which a message has expired. Retained values
    /// are ignored here, because they do not advance the client's position.
    passed: BTreeMap<VBucketId, Offset>,
}

/// Removes the expired messages from a framed delivery. `None` when none has expired.
pub(super) fn fresh_part(framed: &Bytes, now: i64) -> Option<Fresh> {
    let delivery = framed.get(PREFIX_LEN..)?;
    let (mut fresh, mut expired) = (vec![0; PREFIX_LEN], 0);
    let mut passed = BTreeMap::<VBucketId, Offset>::new();
    // The node has built the delivery, so the scan does not fail.
    let rest = scan_delivery(delivery, |span, _, fields, part| {
        let vbucket = u16::try_from(fields.vbucket).map(VBucketId).unwrap_or_default();
        let next = Offset(fields.offset).plus(1);
        if fields.is_expired(now) {
            expired += 1;
            if part == Part::Messages {
                passed.insert(vbucket, next);
            }
            return;
        }
        if let Some(passed) = passed.get_mut(&vbucket).filter(|_| part == Part::Messages) {
            *passed = next;
        }
        let (start, len) = (span.start as usize, span.len as usize);
        // Also copy the protobuf tag (one byte) and the length, which precede the message.
        let start = start - prost::length_delimiter_len(len) - 1;
        #[expect(clippy::indexing_slicing, reason = "the scan found the message in these bytes")]
        fresh.extend_from_slice(&delivery[start..span.start as usize + len]);
    });
    let rest = rest.ok().filter(|_| expired > 0)?;
    fresh.extend_from_slice(&rest);
    Some(Fresh { framed: fresh, expired, passed })
}

#[cfg(test)]
mod tests {
    use broky_proto::frame;
    use broky_proto::v1::{Delivery, Message};

    use super::*;

    #[test]
    fn expired_messages_are_removed_and_counted() {
        let message = |ttl_ms, ts_broker| Message { key: "k".into(), ttl_ms, ts_broker, ..Message::default() };
        let messages = vec![message(0, 0), message(5, 10), message(6, 0), message(5, 0)];
        let sent =
            Delivery { messages, retained: vec![message(1, 0), message(0, 0)], has_latest: true, ..Default::default() };
        let framed = frame::encode(&sent);
        let Fresh { framed: rest, expired, passed } = fresh_part(&framed, 5_000_005).unwrap();
        let fresh = Delivery::decode(rest.get(PREFIX_LEN..).unwrap()).unwrap();
        assert_eq!((expired, fresh.has_latest), (2, true));
        assert_eq!(passed, BTreeMap::from([(VBucketId(0), Offset(1))]));
        assert_eq!((fresh.messages, fresh.retained), (sent.messages[..3].to_vec(), sent.retained[1..].to_vec()));
        assert!(fresh_part(&framed, 0).is_none());
    }
}
