//! Microseconds to read retained values among 1,000 and among many, at one shard with 1,024 vbuckets.
//!
//! A read opens a subscription, polls it to the end of the values, and closes it. Each read asks for other keys, so
//! that the large shard does not profit from warm caches. The two shards take turns, so that a busy host slows both.

use std::hint::black_box;
use std::time::{Duration, Instant};

use broky_delivery::{Delivery, DeliveryConfig, Poll};
use broky_proto::id::{ClusterId, Epoch, Incarnation, Lineage, Offset, Token, VBucketCount};
use broky_proto::v1::{self, start::Start};
use broky_proto::wire::{Stored, append_stored};
use bytes::{Bytes, BytesMut};
use prost::Message as _;

use crate::Random;

const FEW: u64 = 1_000;
const VBUCKETS: VBucketCount = VBucketCount::DEFAULT;
/// A case ends after this many reads of each shard, or after `CASE_TIME_MAX`.
const READS_MAX: usize = 501;
const CASE_TIME_MAX: Duration = Duration::from_millis(500);

/// Makes the patterns of a read from the number of an existing key.
type Patterns = fn(u64) -> Vec<String>;

#[expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
pub(crate) fn compare(many: u64) {
    let mut small = filled(FEW);
    let started = Instant::now();
    let mut large = filled(many);
    println!(
        "{:<40}{:>9.0} ns",
        "encode and store a retained value",
        started.elapsed().as_secs_f64() * 1e9 / many as f64
    );
    println!("median read among {FEW} and {many} retained values, their ratio, and the values in the large read");
    let cases: [(&str, Patterns); 8] = [
        ("exact key", |n| vec![key(n)]),
        ("ten exact keys", |n| (0..10).map(|digit| key(n / 10 * 10 + digit)).collect()),
        ("prefix", |n| vec![format!("price.{:05}*", n / 10)]),
        ("glob with a prefix", |n| vec![format!("price.{:04}?7", n / 100)]),
        ("wide prefix", |n| vec![format!("price.{:02}*", n / 10_000)]),
        ("wider prefix", |n| vec![format!("price.{}*", n / 100_000)]),
        ("prefix of all values", |_| vec!["price.*".to_owned()]),
        ("glob without a prefix", |n| vec![format!("*.{n:06}")]),
    ];
    let mut random = Random(42);
    for (name, patterns) in cases {
        let mut among_few = Vec::new();
        let mut among_many = Vec::new();
        let started = Instant::now();
        while among_few.len() < READS_MAX && started.elapsed() < CASE_TIME_MAX {
            among_few.push(read(&mut small, patterns(random.below(FEW))));
            among_many.push(read(&mut large, patterns(random.below(many))));
        }
        let (few_us, _) = median_us(among_few);
        let (many_us, values) = median_us(among_many);
        println!("{name:<40}{few_us:>9.0} us{many_us:>9.0} us{:>9.2}{values:>9}", many_us / few_us);
    }
}

fn key(number: u64) -> String {
    format!("price.{number:06}")
}

fn filled(values: u64) -> Delivery {
    let mut delivery = Delivery::new(DeliveryConfig {
        cluster: ClusterId([1; 16]),
        first_offset: Offset::ZERO,
        incarnation: Incarnation(1),
        vbuckets: VBUCKETS,
        shard: 0,
        shards: 1,
        cursor_interval_bytes: 1 << 20,
    });
    // Both shards start at the same offset, so that their confirmations have the same size.
    for vbucket in VBUCKETS.iter() {
        delivery.set_view(vbucket, (Lineage(1), Epoch(1)), Offset(1 << 30), &mut Vec::new());
        delivery.enter_sync(vbucket, &mut Vec::new());
    }
    let mut stored = BytesMut::new();
    for offset in 0..values {
        // The factor is a prime, so each key comes once, and the order of the keys differs from that of the offsets.
        let key = Bytes::from(key(offset * 611_953 % values));
        let vbucket = VBUCKETS.vbucket_of(Token::of(b"", &key));
        let message = v1::Message { key, payload: "101.5".into(), retain: true, ..v1::Message::default() };
        let assigned =
            Stored { crc32: 0, ts_broker: 1, ts_cluster: None, epoch: Epoch(1), vbucket, offset: Offset(offset) };
        stored.clear();
        append_stored(&mut stored, &message.encode_to_vec(), &assigned);
        delivery.retained_mut().take(vbucket, &Bytes::copy_from_slice(&stored));
    }
    delivery
}

/// Reads as `GET /v1/values` does. Returns the time and the number of values.
#[expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#[expect(clippy::expect_used, reason = "the requests are this file's own")]
fn read(delivery: &mut Delivery, patterns: Vec<String>) -> (Duration, u32) {
    let start = Some(v1::Start { start: Some(Start::Latest(v1::Latest { all_keys: true, only_values: false })) });
    let open = v1::Open { patterns: patterns.into_iter().map(Bytes::from).collect(), start, ..v1::Open::default() };
    let started = Instant::now();
    let id = delivery.open(&open).expect("the benchmark's patterns are valid");
    let mut values = 0;
    loop {
        match delivery.poll(id) {
            Poll::Frame(frame) => values += black_box(frame).messages,
            Poll::Yield => {}
            Poll::Pending | Poll::Done | Poll::Ended(_) => break,
        }
    }
    delivery.close(id);
    delivery.take_wants();
    (started.elapsed(), values)
}

fn median_us(mut reads: Vec<(Duration, u32)>) -> (f64, u32) {
    reads.sort_unstable();
    let (time, values) = reads.get(reads.len() / 2).copied().unwrap_or_default();
    (time.as_secs_f64() * 1e6, values)
}
