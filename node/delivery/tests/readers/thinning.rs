//! Tests readers while evictions take any vbuckets out of shared blocks.

use broky_delivery::{ArenaId, Block, Delivery, DeliveryConfig, Kind, Poll, Run, SubscriptionId};
use broky_proto::frame::{self, PREFIX_LEN};
use broky_proto::id::{Epoch, Incarnation, Lineage, Offset, VBucketCount, VBucketId};
use broky_proto::v1;
use broky_proto::wire::{Stored, append_stored};
use bytes::BytesMut;
use proptest::prelude::*;
use prost::Message as _;

use crate::feed::{CLUSTER, earliest, live};

const VBUCKETS: u16 = 4;

#[derive(Clone, Debug)]
enum Step {
    /// A block with a message for each of these vbuckets.
    Append(Vec<u16>),
    /// Evicts the vbuckets of a mask from the block that lies so many entries before the oldest recent one.
    Thin(usize, u16),
    Open {
        is_live: bool,
    },
    /// Polls a reader once, with this credit.
    Read(usize, u64),
}

/// A subscription, and its next offset in each vbucket.
struct Reader(SubscriptionId, [u64; VBUCKETS as usize]);

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => prop::collection::vec(0..VBUCKETS, 1..8).prop_map(Step::Append),
        5 => (prop_oneof![Just(0), 0..8_usize], 0..1_u16 << VBUCKETS).prop_map(|(back, mask)| Step::Thin(back, mask)),
        1 => any::<bool>().prop_map(|is_live| Step::Open { is_live }),
        6 => (0..3_usize, 0..4_u64).prop_map(|(reader, credit)| Step::Read(reader, credit)),
    ]
}

fn new_delivery() -> Delivery {
    let mut delivery = Delivery::new(DeliveryConfig {
        cluster: CLUSTER,
        first_offset: Offset::ZERO,
        incarnation: Incarnation(1),
        vbuckets: VBucketCount::new(VBUCKETS.into()).unwrap(),
        shard: 0,
        shards: 1,
        cursor_interval_bytes: 1 << 20,
    });
    for vbucket in (0..VBUCKETS).map(VBucketId) {
        delivery.set_view(vbucket, (Lineage(1), Epoch(1)), Offset::ZERO, &mut Vec::new());
        delivery.enter_sync(vbucket, &mut Vec::new());
    }
    delivery
}

fn append(delivery: &mut Delivery, vbuckets: &[u16]) {
    let empty = |vbucket| Run { vbucket, count: 0, first: delivery.feed().view(vbucket).log().end() };
    let mut runs: Vec<Run> = (0..VBUCKETS).map(VBucketId).map(empty).collect();
    let mut encoded = BytesMut::new();
    for vbucket in vbuckets {
        let run = &mut runs[usize::from(*vbucket)];
        let stored = Stored {
            crc32: 0,
            ts_broker: 1,
            ts_cluster: None,
            epoch: Epoch(1),
            vbucket: run.vbucket,
            offset: run.end(),
        };
        append_stored(&mut encoded, b"", &stored);
        run.count += 1;
    }
    let block = Block {
        framed: [&frame::prefix(encoded.len())[..], &encoded].concat().into(),
        runs: runs.into_iter().filter(|run| run.count > 0).collect(),
        messages: u32::try_from(vbuckets.len()).unwrap(),
        has_system: false,
        has_retained: false,
        has_ttl: false,
        arena: ArenaId::default(),
    };
    delivery.handle_block(Kind::Log, block, &[], &mut Vec::new());
}

impl Reader {
    /// Returns false when the reader must wait.
    fn read(&mut self, delivery: &mut Delivery, credit: u64) -> bool {
        delivery.set_credit(self.0, credit);
        let Poll::Frame(frame) = delivery.poll(self.0) else { return false };
        let received = v1::Delivery::decode(&frame.bytes[PREFIX_LEN..]).unwrap();
        for gap in received.gaps {
            let start = delivery.feed().view(VBucketId(gap.vbucket.try_into().unwrap())).log().start();
            assert_eq!((gap.from, gap.to), (self.1[gap.vbucket as usize], start.0));
            self.1[gap.vbucket as usize] = gap.to;
        }
        for message in received.messages {
            assert_eq!(message.offset, self.1[message.vbucket as usize]);
            self.1[message.vbucket as usize] += 1;
        }
        received.cursors.iter().for_each(|cursor| self.1[cursor.vbucket as usize] = cursor.offset);
        true
    }
}

proptest! {
    #[test]
    fn reader_gets_each_kept_message_and_an_exact_gap_for_the_others(steps in prop::collection::vec(step(), 0..150)) {
        let mut delivery = new_delivery();
        let mut readers = Vec::new();
        for step in steps {
            match step {
                Step::Append(vbuckets) => append(&mut delivery, &vbuckets),
                Step::Thin(back, mask) => {
                    let feed = delivery.feed();
                    let seq = feed.entries(feed.oldest()..feed.oldest_recent()).rev().take(back).last();
                    delivery.thin(seq.unwrap_or(feed.oldest_recent()), |vbucket, _, _| mask >> vbucket.0 & 1 == 1);
                }
                Step::Open { is_live } => {
                    let start = Some(v1::Start { start: Some(if is_live { live() } else { earliest() }) });
                    let id = delivery.open(&v1::Open { patterns: vec!["*".into()], start, ..v1::Open::default() });
                    readers.insert(0, Reader(id.unwrap(), Default::default()));
                }
                Step::Read(at, credit) => _ = readers.get_mut(at).map(|reader| reader.read(&mut delivery, credit)),
            }
        }
        for mut reader in readers {
            while reader.read(&mut delivery, 100) {}
            prop_assert_eq!(reader.1, [0, 1, 2, 3].map(|id| delivery.feed().view(VBucketId(id)).log().end().0));
        }
        while delivery.thin(delivery.feed().oldest(), |_, _, _| true).is_some() {}
        prop_assert_eq!((delivery.feed().holdings().count(), delivery.feed().spared_bytes()), (0, 0));
    }
}
