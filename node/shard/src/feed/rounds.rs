//! Decides when the consumer groups of a node get their cursors, and so store their positions.
//!
//! A stored position must not lie behind evicted messages. Any shard's traffic evicts the blocks of all shards, so the node's
//! [`Budget`](crate::Budget) counts the *turnover* of the whole log. A *round* of cursors begins in four cases:
//!
//! - New blocks would fill a quarter of the smallest node's log. The node also reports that to the nodes that it relays to.
//! - Another node reports this.
//! - A replica has joined an ISR. Its node evicts blocks in the order of their copying, so it can lack recent ones.
//! - News has waited for long.
//!
//! All shards take part in each round, so that a group stores one record for all of them.
//! In the first two cases, all other readers get their cursors too. Otherwise their next resume could report a false gap.

use broky_proto::data_v1::News;

use super::Feeder;
use crate::outbox::Outbox;

/// A shard reports its turnover to the budget in this many steps per share of the memory, and with each heartbeat.
const STEPS: usize = 64;

impl Feeder<'_> {
    /// Requests a round when news has waited for long.
    pub(crate) fn handle_heartbeat(&mut self, out: &mut Outbox) {
        // A round that another shard has begun may satisfy this one.
        let is_current = self.turnover.rounds == self.config.memory.rounds();
        if self.delivery.handle_heartbeat(&mut out.woken_parts) && is_current {
            self.config.memory.request_round();
        }
        self.follow_rounds(out);
    }

    /// Call this after a new block. A flood can replace the whole log between two heartbeats.
    #[inline]
    pub(super) fn count_turnover(&mut self, out: &mut Outbox) {
        if self.report_turnover(self.config.memory.share_bytes() / STEPS) {
            self.follow_rounds(out);
        }
    }

    /// Handles a leader's report on the offsets that it has skipped in relayed vbuckets.
    pub(crate) fn handle_news(&mut self, news: News, out: &mut Outbox) {
        match news {
            News::Unspecified | News::None => {}
            News::Some => self.delivery.note_news(),
            News::Urgent => {
                self.delivery.note_flood();
                self.config.memory.request_round();
                self.follow_rounds(out);
            }
        }
    }

    /// Begins the rounds that any shard has caused, and continues the present one.
    pub(crate) fn follow_rounds(&mut self, out: &mut Outbox) {
        self.report_turnover(1);
        let rounds = self.config.memory.rounds();
        let before = std::mem::replace(&mut self.turnover.rounds, rounds);
        if rounds.quarters != before.quarters {
            self.delivery.note_flood();
            self.delivery.relays().pass_news(News::Urgent);
            out.collect_woken_relays(self.delivery);
            self.turnover.copied.expire(self.config, &self.memory.arenas, self.delivery);
        }
        self.delivery.step_round(rounds != before, &mut out.woken_parts);
    }

    /// Adds the new blocks to the node's turnover, if they have at least `bytes_min`. Returns whether they had.
    #[inline]
    fn report_turnover(&mut self, bytes_min: usize) -> bool {
        let Some(bytes) = self.delivery.take_turnover(bytes_min) else { return false };
        let kept_bytes = self.memory.unevictable_bytes(self.config, self.delivery.retained());
        self.config.memory.add_turnover(bytes, kept_bytes, self.memory.order.spared_bytes());
        true
    }
}
