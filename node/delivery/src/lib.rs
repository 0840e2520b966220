//! The subscriptions to one shard's vbuckets, without I/O: patterns and their index, cursors, gaps, credit.
//!
//! Committed blocks come in through [`Delivery::handle_block`]. Each reader pulls framed deliveries with
//! [`Delivery::poll`] at its own pace. A block is matched once for all subscriptions with equal patterns and
//! key_partitions, and their readers share its bytes.
//!
//! There is no queue per reader: unread blocks stay in the feed, which all readers share. When the feed evicts a block
//! that a reader has not read, the reader receives a gap with the offsets that it missed.

#![deny(missing_docs)]

mod asked;
mod block_index;
mod blocks;
mod checkpoint;
mod chunked;
mod delivery;
mod digest;
mod evict;
mod evicted;
mod feed;
mod fill;
mod holding;
pub mod index;
mod interest;
mod latest;
mod live;
mod matching;
mod news;
mod node_info;
pub mod pattern;
mod poll;
mod quota;
mod readers;
mod records;
mod relay;
mod retained;
mod search;
mod selector;
mod start;
mod stats;
mod stems;
mod subscription;
mod tally;
mod view;
mod work;

pub use blocks::{ArenaId, Block, BlockSeq, Entry, Run};
pub use delivery::{Delivery, ReaderProgress, Thinned, short_list};
pub use feed::Feed;
pub use fill::{Filling, Range};
pub use holding::Holding;
pub use interest::{InterestKey, Want, WantId, effective_partition};
pub use node_info::DeliveryConfig;
pub use pattern::{Pattern, PatternError, PatternKind, is_system_key};
pub use poll::{Content, Framed, JOINED_BYTES_MAX, Poll, SMALL_BYTES};
pub use quota::Quota;
pub use readers::HEARTBEAT_SLOTS;
pub use records::is_record;
pub use relay::{RelayHandler, RelayId, Relayed};
pub use retained::{Evictable, Pool, Rank, Retained, Taken, displaced_max, is_evictable};
pub use selector::Selector;
pub use stats::DeliveryStats;
pub use subscription::SubscriptionId;
pub use view::{History, Kind, Line, View};
pub use work::Work;
