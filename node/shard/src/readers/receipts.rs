//! Bounds the copies that are on their way to the homes of new subscriptions.
//!
//! Each answer to a pull can copy a large retained value, and only the home can charge or refuse that copy. So a shard asks the home
//! for a *receipt*, and further pulls wait while too many bytes lack one. The home sends it whether or not the client reads.
//!
//! **Invariant:** while a pull waits, a receipt is on its way, or a chore answers another pull.

use std::collections::VecDeque;

use broky_delivery::SubscriptionId;

use crate::chores::{Chore, Pull};
use crate::ids::ShardId;
use crate::post::{Item, Posts};

/// Pulls wait while this many bytes lack a receipt: 2 MiB.
const WINDOW_BYTES: usize = 2 << 20;
/// The charge of a subscription covers a copy of this size.
const COVERED_BYTES: usize = 4 << 10;

#[derive(Default, Debug)]
pub(super) struct Receipts {
    missing_bytes: usize,
    waiting: VecDeque<(SubscriptionId, Pull)>,
}

impl Receipts {
    pub(super) fn has_room(&self) -> bool {
        self.missing_bytes < WINDOW_BYTES
    }

    pub(super) fn wait(&mut self, id: SubscriptionId, pull: Pull) {
        self.waiting.push_back((id, pull));
    }

    /// Call this after posting the copies.
    pub(super) fn ask(&mut self, home: ShardId, bytes: usize, posts: &mut Posts) {
        if bytes > COVERED_BYTES {
            self.missing_bytes += bytes;
            posts.send(home, Item::AskReceipt(bytes));
        }
    }

    pub(super) fn handle_receipt(&mut self, bytes: usize) {
        self.missing_bytes -= bytes;
    }

    /// The pull that has waited longest, if it may continue. Ask after each receipt, and after each step of an answer.
    pub(super) fn next_chore(&mut self) -> Option<Chore> {
        let has_room = self.has_room();
        self.waiting.pop_front_if(|_| has_room).map(|(id, pull)| Chore::AnswerPull(id, pull))
    }
}
