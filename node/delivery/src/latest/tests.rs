//! Compares the search with a full scan. The limits are tiny, so that a few values need many polls and passes.

use std::collections::BTreeMap;

use broky_proto::id::{Epoch, Token, VBucketCount};
use broky_proto::v1::{Delivery, Message};
use broky_proto::wire::{Stored, append_stored};
use bytes::BytesMut;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use prost::Message as _;

use super::*;
use crate::blocks::BlockSeq;
use crate::interest::{InterestKey, Interests};

/// Retained values, and a model of them that has no index.
struct Store {
    retained: Retained,
    model: BTreeMap<Location, Message>,
    ends: VBucketMap<Offset>,
}

fn vbuckets() -> VBucketCount {
    VBucketCount::new(4).unwrap()
}

fn partition_of(message: &Message) -> &Bytes {
    if message.key_partition.is_empty() { &message.key } else { &message.key_partition }
}

impl Store {
    /// A store with `others` values whose keys no literal prefix of a test covers. They make a scan expensive.
    fn new(others: usize) -> Self {
        let ends = VBucketMap::new(vbuckets(), |_| Offset::ZERO);
        let mut store = Self { retained: Retained::new(vbuckets()), model: BTreeMap::new(), ends };
        (0..others).for_each(|number| store.push(&value(&format!("other.{number}"))));
        store
    }

    fn push(&mut self, message: &Message) {
        let vbucket = vbuckets().vbucket_of(Token::of(&message.key_partition, &message.key));
        let offset = *self.ends.at(vbucket);
        *self.ends.at_mut(vbucket) = offset.plus(1);
        let mut stored = BytesMut::new();
        let assigned = Stored { crc32: 0, ts_broker: 0, ts_cluster: None, epoch: Epoch(1), vbucket, offset };
        append_stored(&mut stored, &message.encode_to_vec(), &assigned);
        self.retained.take(vbucket, &stored.freeze());
        self.model.retain(|_, old| old.key != message.key || partition_of(old) != partition_of(message));
        if !message.payload.is_empty() {
            self.model.insert(Location { vbucket, offset }, message.clone());
        }
    }

    /// The wanted values in a range of locations, found by checking each value.
    fn scan(&self, key: &InterestKey, below: &VBucketMap<Offset>, from: Location, to: Location) -> Vec<Location> {
        let is_wanted = |(location, message): &(&Location, &Message)| {
            location.offset < *below.at(location.vbucket)
                && key.patterns.iter().any(|pattern| pattern.matches(&message.key))
                && (key.key_partitions.is_empty() || key.key_partitions.contains(partition_of(message)))
        };
        self.model.range(from..to).filter(is_wanted).map(|(location, _)| *location).collect()
    }
}

fn value(key: &str) -> Message {
    Message { key: key.to_owned().into(), payload: "1".into(), ..Message::default() }
}

fn locations(values: Values) -> Vec<Location> {
    let frame = values.into_frame().map(|frame| Delivery::decode(&frame[PREFIX_LEN..]).unwrap()).unwrap_or_default();
    let location =
        |it: &Message| Location { vbucket: VBucketId(it.vbucket.try_into().unwrap()), offset: Offset(it.offset) };
    frame.retained.iter().map(location).collect()
}

/// Reads all values, and pushes some of `changes` after each poll. Asserts that each poll returns the values that a
/// scan finds at that moment, between the reader's old and new location. Returns the number of values in each poll.
fn read_and_compare(
    store: &mut Store,
    key: &InterestKey,
    below: &VBucketMap<Offset>,
    limits: Limits,
    changes: Vec<(Vec<Message>, u64)>,
) -> Vec<u32> {
    let mut interests = Interests::new(vbuckets());
    let id = interests.acquire(key.clone(), BlockSeq(0));
    let mut latest = Latest::new(below.clone());
    let mut changes = changes.into_iter();
    let mut polls = Vec::new();
    for _ in 0..100_000 {
        let (messages, allowance) = changes.next().unwrap_or((Vec::new(), u64::MAX));
        let from = latest.next;
        let values = latest.read_within(&store.retained, interests.at(id), allowance, limits);
        let is_last = values.is_last;
        assert!(u64::from(values.messages) <= allowance);
        assert_eq!(is_last, below.get(latest.next.vbucket).is_none());
        polls.push(values.messages);
        assert_eq!(locations(values), store.scan(key, below, from, latest.next));
        if is_last {
            return polls;
        }
        messages.iter().for_each(|message| store.push(message));
    }
    panic!("the search does not end");
}

fn text(alphabet: &'static [u8], len: std::ops::Range<usize>) -> impl Strategy<Value = Bytes> {
    vec(select(alphabet), len).prop_map(Bytes::from)
}

fn message() -> impl Strategy<Value = Message> {
    let key = prop_oneof![20 => text(b"aab\0\xff", 0..4), 1 => Just(Bytes::from("!system.a"))];
    let partition = select(&["", "", "p", "p\0", "a"][..]);
    (key, partition, select(&["1", "1", "1", ""][..])).prop_map(|(key, partition, payload)| Message {
        key,
        key_partition: partition.into(),
        payload: payload.into(),
        ..Message::default()
    })
}

fn interest() -> impl Strategy<Value = InterestKey> {
    let ending = select(&["", "", "*", "*", "?", "*b", "?a*"][..]);
    let glob = (text(b"aab\0\xff", 0..3), ending).prop_map(|(prefix, end)| [&prefix, end.as_bytes()].concat().into());
    let pattern = prop_oneof![20 => glob, 1 => select(&["!*", "!system*"][..]).prop_map(Bytes::from)];
    let some = vec(select(&["", "p", "p\0", "a", "ab"][..]).prop_map(Bytes::from), 1..4);
    (vec(pattern, 1..5), prop_oneof![Just(Vec::new()), some])
        .prop_map(|(patterns, key_partitions)| InterestKey::parse(&patterns, &key_partitions).unwrap())
}

proptest! {
    #[test]
    fn search_equals_a_full_scan_while_values_change(
        others in select(&[0, 40, 200][..]),
        messages in vec(message(), 0..80),
        key in interest(),
        all_keys: bool,
        skipped in 0..12_u16,
        limits in (1..40_usize, 1..6_usize).prop_map(|(work, batch_len)| Limits { work, batch_len }),
        changes in vec((vec(message(), 0..4), 0..4_u64), 0..30),
    ) {
        let mut store = Store::new(others);
        messages.iter().for_each(|message| store.push(message));
        let below = VBucketMap::new(vbuckets(), |vbucket| match vbucket {
            _ if vbucket.0 == skipped => Offset::ZERO,
            _ if all_keys => Offset(u64::MAX),
            _ => *store.ends.at(vbucket),
        });
        read_and_compare(&mut store, &key, &below, limits, changes);
    }
}

/// The number of values in each poll of a store with 1,000 `other.` keys and 100 `price.` keys.
fn polls(patterns: &[String], limits: Limits) -> Vec<u32> {
    let mut store = Store::new(1_000);
    (0..100).for_each(|number| store.push(&value(&format!("price.{number}"))));
    let patterns: Vec<Bytes> = patterns.iter().cloned().map(Bytes::from).collect();
    let below = store.ends.clone();
    read_and_compare(&mut store, &InterestKey::parse(&patterns, &[]).unwrap(), &below, limits, Vec::new())
}

const TEN_VALUES: Limits = Limits { work: 10 * VALUE_COST, batch_len: 25 };
/// With [`TEN_VALUES`], a scan of the store of [`polls`] takes this many polls.
const SCAN_POLLS: usize = 110;

#[test]
fn prefix_with_several_batches_costs_less_than_a_scan() {
    let polls = polls(&["price.*".to_owned()], TEN_VALUES);
    assert!(polls.len() < SCAN_POLLS / 5, "{polls:?}");
}

#[test]
fn long_pass_pauses() {
    assert_eq!(polls(&["price.*".to_owned()], TEN_VALUES)[0], 0);
}

#[test]
fn prefix_of_most_values_costs_little_more_than_a_scan() {
    let polls = polls(&["other.*".to_owned()], TEN_VALUES);
    assert!(polls.len() < SCAN_POLLS * 11 / 10, "{polls:?}");
}

#[test]
fn more_patterns_than_values_cost_no_more_than_a_scan() {
    let patterns: Vec<_> = (0..2_000).map(|number| format!("volume.{number}")).collect();
    assert_eq!(polls(&patterns, TEN_VALUES).len(), SCAN_POLLS);
}
