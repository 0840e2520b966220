//! Tells whether a request may have a responder at this worker.
//!
//! A responder can take a request, end its subscription, and reply later. So the worker remembers its latest ended
//! subscriptions. In doubt, the answer is yes: the requester then waits for its timeout.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use atomic_refcell::AtomicRefCell;
use broky_group::has_stored_reader;
use broky_host::group::NodePatterns;
use broky_host::shard_view::MappedShard;
use broky_proto::request::INBOX_PREFIX;
use broky_ring::map::ClusterMap;
use broky_shard::Shard;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

const DEPARTED_MAX: usize = 256;
const PREFIX_BYTES_MAX: usize = 64;
/// When the node has ended a subscription, its client opens it again within this time.
const RETURN_MAX: Duration = Duration::from_secs(5);

/// The request whose responders a client asks for.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct Sought {
    pub(crate) key: Vec<u8>,
    pub(crate) key_partition: Vec<u8>,
    /// Whether to search the records of groups too. That takes long, and finds only groups that do not run.
    pub(crate) in_records: bool,
    /// Whether subscriptions do not count.
    #[serde(default)]
    pub(crate) groups_only: bool,
}

/// The latest ended subscriptions. Each has the time until which it counts, and the text with which all its keys begin.
#[derive(Default)]
pub(super) struct Departed(AtomicRefCell<VecDeque<(Instant, Box<[u8]>)>>);

impl Departed {
    pub(super) fn note(&self, prefix: Box<[u8]>, may_return: bool) {
        if prefix.starts_with(INBOX_PREFIX.as_bytes()) {
            return;
        }
        let mut all = self.0.borrow_mut();
        all.push_back((Instant::now() + if may_return { RETURN_MAX } else { Duration::ZERO }, prefix));
        // The oldest entry stands for all forgotten ones, and matches each key.
        if all.len() > DEPARTED_MAX
            && let Some((forgotten, _)) = all.pop_front()
            && let Some(oldest) = all.front_mut()
        {
            *oldest = (oldest.0.max(forgotten), Box::default());
        }
    }
}

/// A text with which all keys of these patterns begin.
pub(crate) fn common_prefix(patterns: &[Bytes]) -> Box<[u8]> {
    let first = patterns.first().into_iter().flatten().take(PREFIX_BYTES_MAX).enumerate();
    let common =
        first.take_while(|(at, byte)| !b"*?\\".contains(byte) && patterns.iter().all(|it| it.get(*at) == Some(byte)));
    common.map(|(_, byte)| *byte).collect()
}

impl Sought {
    /// For how long the worker with this shard has had no responder. Zero while it has one.
    pub(super) fn time_without_responder(&self, shard: &Shard, map: &ClusterMap, departed: &Departed) -> Duration {
        let Self { key, key_partition, in_records, groups_only } = self;
        let is_stored = || has_stored_reader(&MappedShard(shard, map), &NodePatterns, key, key_partition);
        if *groups_only {
            return if *in_records && is_stored() { Duration::ZERO } else { Duration::MAX };
        }
        if shard.delivery().is_wanted(key, key_partition) || *in_records && is_stored() {
            return Duration::ZERO;
        }
        let departed = departed.0.borrow();
        departed
            .iter()
            .filter(|(_, prefix)| key.starts_with(prefix))
            .map(|(at, _)| at.elapsed())
            .min()
            .unwrap_or(Duration::MAX)
    }
}
