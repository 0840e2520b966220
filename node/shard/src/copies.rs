//! Reads a shard's copies in pages, for a backup of a cluster that does not serve.
//!
//! The pages ignore the cluster map, and the role of each replica. They include uncommitted messages, because a follower learns
//! of a commit late. A page ends after the work of one step, so that the worker's other tasks continue.

use broky_delivery::{BlockSeq, Delivery, Work};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{CopiesResponse, Cursor, MessagePlace};
use broky_proto::wire::{Fields, stored_messages};

use crate::logs::Logs;
use crate::logs::block::stored_of;

/// Reads the copies of a shard.
pub(crate) struct Copies<'a> {
    pub(crate) logs: &'a Logs,
    pub(crate) delivery: &'a Delivery,
}

impl Copies<'_> {
    pub(crate) fn summarize(&self) -> CopiesResponse {
        let end = |id: VBucketId| {
            let has_values = self.delivery.retained().from(id, Offset::ZERO).next().is_some();
            let log = self.logs.log(id).filter(|log| has_values || log.messages() > 0)?;
            Some(Cursor { vbucket: id.0.into(), lineage: log.lineage().0, epoch: 0, offset: log.end().0 })
        };
        CopiesResponse {
            ends: self.logs.replicas.iter().filter_map(|(id, _)| end(id)).collect(),
            log_end: Some(MessagePlace { vbucket: 0, offset: self.delivery.feed().tail().0 }),
            ..CopiesResponse::default()
        }
    }

    pub(crate) fn values(
        &self,
        vbuckets: impl Iterator<Item = VBucketId>,
        from: MessagePlace,
        wants: impl Fn(&[u8]) -> bool,
    ) -> CopiesResponse {
        let mut messages = Vec::new();
        let mut work = Work::default();
        for id in vbuckets.filter(|id| u32::from(id.0) >= from.vbucket) {
            let first = if u32::from(id.0) == from.vbucket { Offset(from.offset) } else { Offset::ZERO };
            for (offset, stored) in self.delivery.retained().from(id, first) {
                if work.is_enough() {
                    return page(messages, Some(MessagePlace { vbucket: id.0.into(), offset: offset.0 }));
                }
                work.count_value();
                if key_of(stored).is_some_and(&wants) {
                    messages.extend_from_slice(stored);
                    work.count_copy(stored.len());
                }
            }
        }
        page(messages, None)
    }

    pub(crate) fn messages(&self, from: MessagePlace, wants: impl Fn(&[u8]) -> bool) -> CopiesResponse {
        let feed = self.delivery.feed();
        let first = from.offset.max(feed.oldest().0);
        let committed = feed.entries(BlockSeq(first)..feed.tail()).map(|seq| (seq.0, feed.block(seq)));
        let pending = (feed.tail().0..).zip(self.logs.pending.iter().map(|sealed| Some(&sealed.block)));
        let mut messages = Vec::new();
        let mut work = Work::default();
        for (seq, block) in committed.chain(pending.filter(|(seq, _)| *seq >= first)) {
            if work.is_enough() {
                return page(messages, Some(MessagePlace { vbucket: 0, offset: seq }));
            }
            work.count_entries(1);
            let Some(block) = block else { continue };
            work.count_messages(block.messages);
            for stored in stored_of(block.encoded()) {
                // The feed can hold blocks of a discarded copy.
                let is_held =
                    self.logs.log(stored.vbucket).is_some_and(|it| (it.start()..it.end()).contains(&stored.offset));
                if is_held && key_of(stored.bytes).is_some_and(&wants) {
                    messages.extend_from_slice(stored.bytes);
                    work.count_copy(stored.bytes.len());
                }
            }
        }
        page(messages, None)
    }
}

fn page(messages: Vec<u8>, next: Option<MessagePlace>) -> CopiesResponse {
    CopiesResponse { messages: messages.into(), next, ..CopiesResponse::default() }
}

fn key_of(stored: &[u8]) -> Option<&[u8]> {
    let (_, message) = stored_messages(stored).next()?.ok()?;
    Some(Fields::scan(message).ok()?.key.of(message))
}
