//! Gives quiet readers their cursors as a shared [checkpoint](broky_proto::checkpoint).
//!
//! A checkpoint is the end of each vbucket of this shard at one moment. The shard packs it once. Of the readers of one client,
//! the first, second, fourth and so on get the cursors, because a program may not read each subscription. The other readers get
//! only the name.
//!
//! **Invariant:** a reader gets a checkpoint only when it has read the whole feed, and has begun before that checkpoint.
//! So the reader has received each wanted message below these cursors, or a gap.

use std::collections::BTreeMap;

use broky_proto::frame;
use broky_proto::v1::{self, PackedCursors};
use bytes::Bytes;

use crate::feed::Feed;
use crate::node_info::DeliveryConfig;
use crate::subscription::Heartbeats;

/// The shard counts the readers of at most this many clients. Then it begins again, and so repeats some cursors.
const CLIENTS_MAX: usize = 1 << 14;

/// The latest checkpoint of a shard.
#[derive(Default, Debug)]
pub(crate) struct Checkpoint {
    /// 0 before the first checkpoint.
    pub(crate) number: u64,
    /// The value of `Blocks::bytes_total` at the checkpoint.
    at_bytes: u64,
    /// Whether a flood has followed the checkpoint. One at another leader adds no block here.
    pub(crate) is_outdated: bool,
    /// Framed deliveries, with and without the cursors.
    whole: Bytes,
    name: Bytes,
    /// By `Open.client_id`: the number of readers that have got the checkpoint.
    readers: BTreeMap<u64, u64>,
}

impl Checkpoint {
    /// The frame for a reader of this client that has read the whole feed.
    pub(crate) fn frame_for(
        &mut self,
        client: u64,
        reader: &mut Heartbeats,
        feed: &Feed,
        config: &DeliveryConfig,
    ) -> Bytes {
        let is_old = feed.blocks.bytes_total - self.at_bytes > config.cursor_interval_bytes / 4;
        let may_repeat = reader.has_asked && reader.has_checkpoint;
        if is_old || self.is_outdated || self.number <= reader.checkpoint && !may_repeat {
            self.renew(feed, config.shard);
        }
        if self.readers.len() >= CLIENTS_MAX {
            self.readers.clear();
        }
        let readers = self.readers.entry(client).or_default();
        *readers += 1;
        let frame = if reader.has_asked || readers.is_power_of_two() { &self.whole } else { &self.name };
        *reader = Heartbeats {
            cursors_at_bytes: self.at_bytes,
            checkpoint: self.number,
            has_checkpoint: true,
            ..Heartbeats::default()
        };
        frame.clone()
    }

    fn renew(&mut self, feed: &Feed, shard: u16) {
        let cursors: Vec<_> = feed.views().map(|(vbucket, view)| view.cursor(vbucket, view.seen().end())).collect();
        let Some(packed) = PackedCursors::new(&cursors) else { unreachable!("the vbuckets of a feed ascend") };
        let number = self.number + 1;
        let crc32 = packed.crc32();
        let encode = |cursors| {
            let checkpoint = v1::Checkpoint { shard: shard.into(), number, crc32, cursors };
            frame::encode(&v1::Delivery { checkpoint: Some(Box::new(checkpoint)), ..v1::Delivery::default() })
        };
        let at_bytes = feed.blocks.bytes_total;
        *self = Self { number, at_bytes, whole: encode(Some(packed)), name: encode(None), ..Self::default() };
    }
}
