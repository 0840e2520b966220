//! Finds out who holds the retained values. Each shard scans the vbuckets that it leads, so each value counts once.
//!
//! Stored messages name no user. So the scan sorts them by the first word of their key, and by the users that may push it.

use std::ops::Range;
use std::time::{Duration, Instant};

use broky_delivery::Retained;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::system::is_record_key;
use broky_proto::wire::{Fields, stored_messages};
use broky_shard::Shard;

use super::Load;
use super::heavy::{Amount, Heavy};
use crate::access::{Access, Writers};
use crate::threads::{TURN_TIME, give_way, lock};
use crate::worker::OwnShard;

/// The pause after a scan is at least this long, and this many times as long as its steps together.
const PAUSE_MIN: Duration = Duration::from_secs(3);
const PAUSE_FACTOR: u32 = 100;

struct Scan {
    writers: Writers,
    /// The offsets that are not scanned yet. A vbucket gets its end when its scan begins.
    open: Vec<(VBucketId, Option<Range<Offset>>)>,
    found: Heavy,
}

impl Load {
    pub(super) async fn keep_scanning_values(&self, shard: &OwnShard, access: &Access) {
        loop {
            let open = shard.read().config().vbuckets.iter().map(|vbucket| (vbucket, None)).collect();
            let mut scan = Scan { writers: access.writers(), open, found: Heavy::default() };
            let mut worked = Duration::ZERO;
            while !scan.open.is_empty() {
                give_way().await;
                let begun = Instant::now();
                while scan.advance(&shard.read()) && begun.elapsed() < TURN_TIME / 2 {}
                // A longer step means that the system has interrupted the thread.
                worked += begun.elapsed().min(TURN_TIME);
            }
            *lock(&self.values) = Some(scan.found.heaviest(1.0));
            tokio::time::sleep(PAUSE_MIN.max(worked * PAUSE_FACTOR)).await;
        }
    }
}

impl Scan {
    /// Counts one value, or finishes one vbucket. Returns false when the scan has ended.
    fn advance(&mut self, shard: &Shard) -> bool {
        let Some((vbucket, offsets)) = self.open.last_mut() else { return false };
        let is_led = shard.replica(*vbucket).is_some_and(|replica| replica.leader().is_some());
        let next = shard.log(*vbucket).filter(|_| is_led).and_then(|log| {
            let offsets = offsets.get_or_insert(Offset::ZERO..log.end());
            let (offset, stored) = shard.delivery().retained().from(*vbucket, offsets.start).next()?;
            offsets.start = offset.plus(1);
            (offset < offsets.end).then_some(stored)
        });
        let Some(stored) = next else { return self.open.pop().is_some() };
        for (_, message) in stored_messages(stored).flatten() {
            let key = Fields::scan(message).ok().map(|fields| fields.key.of(message));
            if let Some(key) = key.filter(|key| !is_record_key(key)) {
                let amount = Amount { messages: 1, bytes: Retained::memory_of(stored) as u64 };
                self.found.add(&self.writers.of(key), Some(first_word(key)), amount);
            }
        }
        true
    }
}

/// The start of a key: up to its first digit, or with its first punctuation mark. The first byte always belongs to it.
pub(super) fn first_word(key: &[u8]) -> &[u8] {
    let mut ends = key.iter().enumerate().skip(1).filter(|(_, byte)| byte.is_ascii() && !byte.is_ascii_alphabetic());
    ends.next().map_or(key, |(at, byte)| key.split_at(at + usize::from(!byte.is_ascii_digit())).0)
}
