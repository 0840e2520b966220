//! The work to read a few retained values among many. It is counted in polls, because each poll does bounded work.

use broky_delivery::{Delivery, DeliveryConfig, InterestKey, Poll, Range, SubscriptionId, short_list};
use broky_proto::data_v1::Selection;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Epoch, Incarnation, Lineage, Offset, Token, VBucketCount};
use broky_proto::v1::{self, start::Start};
use broky_proto::wire::{Stored, append_stored};
use bytes::{Bytes, BytesMut};
use prost::Message as _;

use crate::feed::CLUSTER;

const VBUCKETS: VBucketCount = VBucketCount::DEFAULT;
/// A scan of this many values takes 157 polls.
const VALUES: u64 = 20_000;

/// A shard with the values `price.0`, `price.1` and so on, all with this key_partition.
fn prices(key_partition: &'static str) -> Delivery {
    let mut delivery = Delivery::new(DeliveryConfig {
        cluster: CLUSTER,
        first_offset: Offset::ZERO,
        incarnation: Incarnation(1),
        vbuckets: VBUCKETS,
        shard: 0,
        shards: 1,
        cursor_interval_bytes: 1 << 20,
    });
    for vbucket in VBUCKETS.iter() {
        delivery.set_view(vbucket, (Lineage(2), Epoch(1)), Offset(VALUES), &mut Vec::new());
        delivery.enter_sync(vbucket, &mut Vec::new());
    }
    for number in 0..VALUES {
        let key = Bytes::from(format!("price.{number}"));
        let vbucket = VBUCKETS.vbucket_of(Token::of(key_partition.as_bytes(), &key));
        let message =
            v1::Message { key, key_partition: key_partition.into(), payload: "1".into(), ..v1::Message::default() };
        let assigned =
            Stored { crc32: 0, ts_broker: 1, ts_cluster: None, epoch: Epoch(1), vbucket, offset: Offset(number) };
        let mut stored = BytesMut::new();
        append_stored(&mut stored, &message.encode_to_vec(), &assigned);
        delivery.retained_mut().take(vbucket, &stored.freeze());
    }
    delivery
}

fn texts(texts: &[&'static str]) -> Vec<Bytes> {
    texts.iter().copied().map(Bytes::from).collect()
}

fn open(delivery: &mut Delivery, patterns: &[&'static str], key_partitions: &[&'static str], all_keys: bool) -> Work {
    let start = Some(v1::Start { start: Some(Start::Latest(v1::Latest { all_keys, only_values: false })) });
    let open =
        v1::Open { patterns: texts(patterns), key_partitions: texts(key_partitions), start, ..v1::Open::default() };
    let id = delivery.open(&open).unwrap();
    read(delivery, id)
}

#[derive(PartialEq, Eq, Debug)]
struct Work {
    values: usize,
    /// The polls that have searched for values: those that returned some, and those that yielded.
    polls: usize,
}

fn read(delivery: &mut Delivery, id: SubscriptionId) -> Work {
    let mut work = Work { values: 0, polls: 0 };
    loop {
        match delivery.poll(id) {
            Poll::Frame(frame) => {
                let values = v1::Delivery::decode(&frame.bytes[PREFIX_LEN..]).unwrap().retained.len();
                work.values += values;
                work.polls += usize::from(values > 0);
            }
            Poll::Yield => work.polls += 1,
            Poll::Pending | Poll::Done => return work,
            Poll::Ended(refusal) => panic!("{refusal:?}"),
        }
    }
}

/// The number of values in a short list of the vbuckets with this remainder of their number.
fn listed(delivery: &Delivery, pattern: &'static str, bytes_per_vbucket: u32, remainder: u16) -> Option<usize> {
    let selection = Selection { patterns: texts(&[pattern]), key_partitions: Vec::new(), bytes_per_vbucket };
    let wanted: Vec<_> = VBUCKETS.iter().filter(|vbucket| vbucket.0 % 2 == remainder).collect();
    let list = short_list(delivery.retained(), &selection, (VBUCKETS, &wanted), 2_000_000)?;
    Some(v1::Delivery::decode(list).unwrap().retained.len())
}

#[test]
fn short_list_has_all_values_of_its_vbuckets_or_is_refused() {
    let delivery = prices("");
    let [even, odd] = [0, 1].map(|remainder| listed(&delivery, "price.77*", 128, remainder).unwrap());
    assert!(even > 0 && odd > 0 && even + odd == 111, "{even} and {odd}");
    assert_eq!(listed(&delivery, "volume.*", 128, 0), Some(0));
    assert_eq!(listed(&delivery, "price.77*", 1, 0), None, "too large");
    assert_eq!(listed(&delivery, "price.7*", 128, 0), None, "too many");
    assert_eq!(listed(&delivery, "*.19999", 128, 0), None, "too long a search");
}

#[test]
fn short_list_omits_expired_values() {
    let mut delivery = prices("");
    for (key, ttl_ms) in [("lock.1", 1), ("lock.2", 3)] {
        let message = v1::Message { key: key.into(), payload: "1".into(), ttl_ms, ..v1::Message::default() };
        let vbucket = VBUCKETS.iter().next().unwrap();
        let offset = Offset(VALUES + u64::from(ttl_ms));
        let assigned = Stored { crc32: 0, ts_broker: 1, ts_cluster: Some(1), epoch: Epoch(1), vbucket, offset };
        let mut stored = BytesMut::new();
        append_stored(&mut stored, &message.encode_to_vec(), &assigned);
        delivery.retained_mut().take(vbucket, &stored);
    }
    assert_eq!(listed(&delivery, "lock.*", 128, 0), Some(1));
}

#[test]
fn keys_and_literal_prefixes_among_many_values_take_one_poll() {
    let mut delivery = prices("");
    let cases: [(&[&str], usize); 5] = [
        (&["price.7"], 1),
        (&["price.1"], 1),
        (&["price.777*"], 11),
        (&["price.777*5"], 1),
        (&["price.7", "price.77", "price.777*", "price.777?", "price.888*", "volume.*"], 24),
    ];
    for (patterns, values) in cases {
        for all_keys in [false, true] {
            assert_eq!(open(&mut delivery, patterns, &[], all_keys), Work { values, polls: 1 }, "{patterns:?}");
        }
    }
}

#[test]
fn missing_key_among_many_values_never_yields() {
    assert_eq!(open(&mut prices(""), &["price."], &[], true), Work { values: 0, polls: 0 });
}

#[test]
fn key_in_a_large_key_partition_takes_one_poll() {
    let mut delivery = prices("metals");
    assert_eq!(open(&mut delivery, &["price.7"], &[], true), Work { values: 1, polls: 1 });
    assert_eq!(open(&mut delivery, &["price.777*"], &["metals", "oil"], true), Work { values: 11, polls: 1 });
}

#[test]
fn key_partition_does_not_pay_for_its_neighbour_in_the_vbucket() {
    let vbucket = |partition: &str| VBUCKETS.vbucket_of(Token::of(partition.as_bytes(), b""));
    let neighbour = (0..u32::MAX).map(|number| number.to_string()).find(|it| vbucket(it) == vbucket("metals")).unwrap();
    assert_eq!(open(&mut prices("metals"), &["*"], &[neighbour.leak()], true), Work { values: 0, polls: 0 });
}

#[test]
fn leader_finds_a_key_for_another_node_in_one_poll() {
    let mut leader = prices("");
    let range = Range { lineage: Lineage(2), from: Some(Offset(VALUES)), to: Offset(u64::MAX), is_latest: true };
    let ranges: Vec<_> = VBUCKETS.iter().map(|vbucket| (vbucket, range)).collect();
    let part = leader.open_part(InterestKey::parse(&texts(&["price.7"]), &[]).unwrap(), &ranges).unwrap();
    assert_eq!(read(&mut leader, part), Work { values: 1, polls: 1 });
}
