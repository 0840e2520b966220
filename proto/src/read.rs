//! The requests with which a node reads at the leaders of vbuckets.
//!
//! A read has the form of a push with [`Push::is_read`]. So it takes the path of a push: to its shard, to the leader, and
//! to the next leader after a failover. Each message names one key, or one vbucket.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use crate::data_v1::Selection;
use crate::error::Refusal;
use crate::id::{Token, VBucketCount, VBucketId};
use crate::v1::{Message, Open, PushRequest, start::Start};
use crate::wire::{Push, scan_push};

/// A short list has at most this many bytes of values: 128 KiB.
pub const LIST_BYTES_MAX: u32 = 128 << 10;
/// Each shard of each leader compiles the patterns of a short list. So they have at most this size.
const SELECTION_BYTES_MAX: usize = 1 << 10;

/// The polynomial of CRC-32, with its bits reversed.
const POLYNOMIAL: u32 = 0xedb8_8320;

/// The request for the retained value of one key.
///
/// # Errors
/// The key or the key_partition is too long.
pub fn value(key_partition: Bytes, key: Bytes) -> Result<(Bytes, Push), Refusal> {
    let messages = vec![Message { key_partition, key, ..Message::default() }];
    let (request, mut push) = scan(&PushRequest { messages, ..PushRequest::default() })?;
    match push.rejected.pop() {
        Some(rejected) => Err(Refusal::new(rejected.code, rejected.reason)),
        None => Ok((request, push)),
    }
}

/// The request for the offsets below which the vbuckets `wanted` hold all acknowledged messages. Name each vbucket once.
#[must_use]
pub fn ends(count: VBucketCount, wanted: &[VBucketId]) -> (Bytes, Push) {
    let message = |vbucket: &VBucketId| Message { key: key_in(count, *vbucket), ..Message::default() };
    let messages = wanted.iter().map(message).collect();
    scan(&PushRequest { messages, want_positions: true, ..PushRequest::default() })
        .unwrap_or_else(|refusal| unreachable!("one message for each vbucket fits into a request: {refusal}"))
}

/// Turns a request of [`ends`] into one for the values of a *short list*.
#[must_use]
pub fn list((request, ends): (Bytes, Push), selection: Selection) -> (Bytes, Push) {
    (request, Push { selection: Some(Arc::new(selection)), ..ends })
}

impl Open {
    /// The values that this subscription wants from so many vbuckets. `None` when a short list cannot replace it.
    #[must_use]
    pub fn selection(&self, vbuckets: usize) -> Option<Selection> {
        let start = self.start.as_ref()?.start.as_ref()?;
        if !matches!(start, Start::Latest(latest) if latest.all_keys && latest.only_values) || !self.until.is_empty() {
            return None;
        }
        let selection = Selection {
            patterns: self.patterns.clone(),
            key_partitions: self.key_partitions.clone(),
            bytes_per_vbucket: LIST_BYTES_MAX.checked_div(vbuckets.try_into().ok()?)?,
        };
        (selection.encoded_len() <= SELECTION_BYTES_MAX).then_some(selection)
    }

    /// The vbuckets whose acknowledged messages the node must have before this subscription begins, ascending. `None` when
    /// the subscription begins at once.
    #[must_use]
    pub fn current_vbuckets(&self, count: VBucketCount) -> Option<Vec<VBucketId>> {
        let start = self.start.as_ref().and_then(|start| start.start.as_ref());
        let is_current = self.current || matches!(start, Some(Start::Latest(latest)) if latest.all_keys);
        if self.stale || !is_current {
            return None;
        }
        let mut named: Vec<_> = self.key_partitions.iter().map(|it| count.vbucket_of(Token::of(it, it))).collect();
        named.sort_unstable();
        named.dedup();
        Some(if named.is_empty() { count.iter().collect() } else { named })
    }
}

fn scan(request: &PushRequest) -> Result<(Bytes, Push), Refusal> {
    let request = Bytes::from(request.encode_to_vec());
    let push = scan_push(&request, usize::MAX).map_err(|(code, reason)| Refusal::new(code, reason))?;
    Ok((request, Push { is_read: true, ..push }))
}

/// A key whose CRC-32 is the first token of a vbucket. Runs the CRC's register backwards over four bytes.
fn key_in(count: VBucketCount, vbucket: VBucketId) -> Bytes {
    let token = u32::from(vbucket.0).checked_shl(32 - count.get().trailing_zeros()).unwrap_or(0);
    let step_back = |register: u32, _| match register >> 31 {
        1 => (register ^ POLYNOMIAL) << 1 | 1,
        _ => register << 1,
    };
    Bytes::copy_from_slice(&(!(0..32).fold(!token, step_back)).to_le_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_for_ends_reaches_each_vbucket() {
        for count in [1, 2, 1_024, 32_768].map(|count| VBucketCount::new(count).unwrap()) {
            let all: Vec<_> = count.iter().collect();
            let (_, push) = ends(count, &all);
            assert_eq!(push.entries.iter().map(|entry| count.vbucket_of(entry.token)).collect::<Vec<_>>(), all);
        }
    }
}
