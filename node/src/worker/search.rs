//! Finds the newest messages or retained values of a pattern, for operators.
//!
//! Each shard searches the vbuckets that it leads, so the shards of a cluster together see each message once. A search
//! opens no subscription, and pins no block. It reads the feed from the newest block backwards. Within a vbucket, older
//! offsets have older times. So a vbucket is done when one of its messages is older than all results of a full list.
//!
//! **Invariant:** a search keeps only excerpts, lets the worker's other tasks run after each short step, and ends at its
//! deadline.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use broky_delivery::{BlockSeq, Pattern, Work};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::wire::{Fields, stored_messages, stored_position};
use broky_shard::Shard;
use bytes::Bytes;

use super::OwnShard;
use super::excerpt::FoundMessage;
use crate::threads::give_way;

/// A request to search one shard.
#[derive(Clone)]
pub(crate) struct Search {
    pub(crate) pattern: Pattern,
    /// Whether to search the retained values instead of the logs.
    pub(crate) is_for_retained: bool,
    /// The most messages to find.
    pub(crate) limit: usize,
    pub(crate) deadline: Instant,
}

/// The result of a [`Search`].
pub(crate) struct Searched {
    pub(crate) messages: Vec<FoundMessage>,
    /// The number of vbuckets that the search has finished.
    pub(crate) vbuckets: usize,
}

/// Orders messages by age, oldest first: the time, the vbucket and the offset.
type Rank = (i64, u32, u64);

/// The state of a search.
struct Searching {
    search: Search,
    /// The cluster clock at the start of the search.
    cluster_ns: i64,
    /// The offsets that are not searched yet, for each unfinished vbucket.
    open: BTreeMap<VBucketId, Range<Offset>>,
    /// The blocks before this one are not searched yet.
    block: BlockSeq,
    newest: BTreeMap<Rank, FoundMessage>,
    /// The work of the current step.
    work: Work,
}

impl Search {
    /// Searches the vbuckets that a shard leads.
    pub(super) async fn run(self, shard: &OwnShard, cluster_ns: i64) -> Searched {
        let mut searching = Searching::new(self, cluster_ns, &shard.read());
        let led = searching.open.len();
        while !searching.open.is_empty() && Instant::now() < searching.search.deadline {
            searching.step(&shard.read());
            give_way().await;
        }
        Searched { vbuckets: led - searching.open.len(), messages: searching.newest.into_values().collect() }
    }
}

impl Searching {
    fn new(search: Search, cluster_ns: i64, shard: &Shard) -> Self {
        let feed = shard.delivery().feed();
        let is_led = |vbucket: &VBucketId| shard.replica(*vbucket).is_some_and(|replica| replica.leader().is_some());
        let offsets = |vbucket| {
            let log = feed.view(vbucket).log();
            // A retained value outlives its message in the log.
            (vbucket, if search.is_for_retained { Offset::ZERO } else { log.start() }..log.end())
        };
        let open = shard.config().vbuckets.iter().filter(is_led).map(offsets).collect();
        Self { search, cluster_ns, open, block: feed.tail(), newest: BTreeMap::new(), work: Work::default() }
    }

    fn step(&mut self, shard: &Shard) {
        self.open.retain(|_, offsets| !offsets.is_empty());
        self.work = Work::default();
        while !self.work.is_enough() && !self.open.is_empty() {
            if self.search.is_for_retained { self.read_value(shard) } else { self.read_block(shard) }
        }
    }

    /// Searches the next retained value.
    fn read_value(&mut self, shard: &Shard) {
        self.work.count_value();
        let Some(mut open) = self.open.first_entry() else { return };
        let Some((offset, stored)) = shard.delivery().retained().from(*open.key(), open.get().start).next() else {
            open.remove();
            return;
        };
        open.get_mut().start = offset.plus(1);
        for (_, message) in stored_messages(stored).flatten() {
            if let Ok(fields) = Fields::scan(message) {
                self.offer(stored, message, &fields);
            }
        }
    }

    /// Searches the next older block.
    fn read_block(&mut self, shard: &Shard) {
        self.work.count_entries(1);
        let feed = shard.delivery().feed();
        let Some(older) = feed.entries(BlockSeq(0)..self.block).next_back() else {
            self.open.clear();
            return;
        };
        self.block = older;
        let Some(block) = feed.block(self.block) else { return };
        self.work.count_entries(block.runs.len());
        if !block.runs.iter().any(|run| self.open.contains_key(&run.vbucket)) {
            return;
        }
        self.work.count_messages(block.messages);
        let messages: Vec<_> = stored_messages(block.encoded()).flatten().collect();
        for (_, message) in messages.into_iter().rev() {
            let Some((vbucket, offset)) = stored_position(message) else { continue };
            // The feed can hold blocks of a discarded copy of the log. Their offsets are not open.
            let Some(open) = self.open.get_mut(&vbucket).filter(|open| open.contains(&offset)) else { continue };
            open.end = offset;
            let is_first = open.is_empty();
            let is_new = Fields::scan(message).is_ok_and(|fields| self.offer(&block.framed, message, &fields));
            if is_first || !is_new {
                self.open.remove(&vbucket);
            }
        }
    }

    /// Adds a message to the results if it matches. Returns false when the message is too old for the results. `owner`
    /// is the buffer that holds `message`.
    fn offer(&mut self, owner: &Bytes, message: &[u8], fields: &Fields) -> bool {
        let rank = (fields.ts_broker, fields.vbucket, fields.offset);
        let is_full = self.newest.len() >= self.search.limit;
        if is_full && self.newest.first_key_value().is_none_or(|(oldest, _)| rank < *oldest) {
            return false;
        }
        if self.search.pattern.matches(fields.key.of(message))
            && !fields.is_expired(self.cluster_ns)
            && let Some(found) = FoundMessage::of(owner.slice_ref(message))
        {
            self.work.count_value();
            self.work.count_copy(found.payload.text.len());
            if is_full {
                self.newest.pop_first();
            }
            self.newest.insert(rank, found);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use broky_proto::v1::{Message, PushRequest};
    use broky_ring::state::ClusterState;
    use prost::Message as _;
    use tokio::task::LocalSet;

    use super::*;
    use crate::access::Access;
    use crate::worker::publish::publish;
    use crate::worker::testing::found;

    #[tokio::test]
    async fn search_ends_at_its_deadline_and_reports_no_finished_vbucket() {
        let run = async {
            let worker = found(&mut ClusterState::new(), Access::open());
            let messages = vec![Message { key: "k".into(), ..Message::default() }];
            let request = PushRequest { messages, ..PushRequest::default() }.encode_to_vec();
            publish(request.into(), |request| worker.push(request)).await;
            for (time, expected) in [(Duration::from_secs(60), (1, 16)), (Duration::ZERO, (0, 0))] {
                let (pattern, deadline) = (Pattern::parse(b"*").unwrap(), Instant::now() + time);
                let searched =
                    Search { pattern, is_for_retained: false, limit: 5, deadline }.run(&worker.shard, 0).await;
                assert_eq!((searched.messages.len(), searched.vbuckets), expected);
            }
        };
        LocalSet::new().run_until(run).await;
    }
}
