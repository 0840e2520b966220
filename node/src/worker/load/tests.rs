use std::sync::Arc;

use broky_ring::state::ClusterState;
use futures_util::FutureExt as _;

use super::heavy::{Amount, ENTRIES_MAX, Heavy};
use super::*;
use crate::access::Access;
use crate::worker::Connection;
use crate::worker::testing::found;

#[test]
fn late_heavy_key_is_found_among_a_million_others() {
    let mut heavy = Heavy::default();
    for number in 0..1_000_000_u32 {
        let key = if number >= 800_000 && number % 10 == 0 { *b"late" } else { number.to_be_bytes() };
        heavy.add("user", Some(&key), Amount { messages: 1, bytes: 100 });
        assert!(heavy.len() <= ENTRIES_MAX);
    }
    let first = heavy.heaviest(1.0).remove(0);
    assert_eq!(first.key.unwrap().text, "late");
    assert!((19_000.0..=20_000.0).contains(&first.messages), "{}", first.messages);
}

#[test]
fn few_samples_estimate_alternating_keys_and_miss_no_large_message() {
    let mut pushes = Pushes::default();
    let samples = std::cell::Cell::new(0);
    let batch = ["a", "b"].repeat(50);
    for _ in 0..10_000 {
        pushes.count("user", 1_000, &batch, |key| {
            samples.set(samples.get() + 1);
            (key.as_bytes(), 10)
        });
    }
    pushes.count("user", 1 << 20, &["large"], |key| (key.as_bytes(), 1 << 20));
    let counts: Vec<_> = pushes.keys.heaviest(1.0).iter().map(|row| row.messages).collect();
    assert!(matches!(counts[..], [3e5..7e5, 3e5..7e5, 1.0]), "{counts:?}");
    assert!(samples.get() < 4_000, "{samples:?}");
}

#[test]
fn first_word_omits_the_numbers_of_keys() {
    for (key, word) in [("cart.7", "cart."), ("user17", "user"), ("/größe/a", "/größe/"), ("a", "a"), ("", "")] {
        assert_eq!(values::first_word(key.as_bytes()), word.as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn pushes_count_only_during_a_measurement() {
    let worker = found(&mut ClusterState::new(), Access::open());
    let gauge = Connection::open(&worker, None).gauge();
    let report = || worker.clone().report_load(Arc::new(Selection { limit: 1, ..Selection::default() }));
    for _ in 0..2 {
        gauge.note_pushed("user", || panic!("no measurement runs"), &["k"], |key| (key.as_bytes(), 1));
        assert!(report().await.keys.is_empty());
        gauge.note_pushed("user", || 8, &["k"; 8], |key| (key.as_bytes(), 1));
        tokio::time::sleep(Duration::from_secs(4)).await;
        let seen = report().await;
        assert_eq!(seen.keys[0].messages.round(), 2.0);
        assert_eq!(seen.connections[0].pushed_messages_per_second.round(), 2.0);
        tokio::time::sleep(LINGER + 2 * WINDOW).await;
    }
}

/// With `--release` and `--nocapture`, this test also measures the table and its report.
#[tokio::test]
async fn list_of_many_connections_is_bounded_and_takes_many_steps() {
    let resident = || memory_stats::memory_stats().map_or(0, |stats| stats.physical_mem);
    let worker = found(&mut ClusterState::new(), Access::open());
    worker.clients.load.begin();
    let before = resident();
    for count in [10_000, 100_000] {
        // This is the worst order, because each connection displaces an earlier one.
        for number in worker.clients.connections()..count {
            let connection = Connection::open(&worker, None);
            connection.note_mqtt(&number.to_string());
            connection.gauge().note_sent(number);
        }
        let selection = Selection { limit: 100, ..Selection::default() };
        let mut listing = std::pin::pin!(listing::list(&worker.clients, &selection));
        let mut steps = Vec::new();
        let report = loop {
            let begun = Instant::now();
            let report = listing.as_mut().now_or_never();
            steps.push(begun.elapsed());
            if let Some(report) = report {
                break report;
            }
        };
        assert_eq!((report.selected, report.connections.len()), (count, 100));
        assert_eq!(report.connections[0].name, (count - 1).to_string());
        assert!(steps.len() > count / 200, "{} steps", steps.len());
        println!(
            "{count} connections: {:?} in all, {:?} for the longest step, {} KiB",
            steps.iter().sum::<Duration>(),
            steps.iter().max().unwrap(),
            resident().saturating_sub(before) >> 10,
        );
    }
}
