//! Tests of the simulator in small worlds, which are cheap without optimization. `seeds.rs` has the large worlds.

use std::collections::BTreeSet;

use broky_sim::sim::{self, Accident, Coverage, How, Options};

/// Three nodes with a light load, which have their faults within a few seconds. The seed still selects the kinds of faults.
fn small(seed: u64) -> Options {
    let usual = Options::plain(seed);
    Options {
        nodes: 3,
        shards: usual.shards.min(2),
        spare_workers: usual.spare_workers.min(1),
        vbuckets: usual.vbuckets.min(2),
        seconds: 4,
        producers: 1,
        readers: usual.readers.min(2),
        push_every_ms: 100,
        batch_max: usual.batch_max.min(3),
        payload_bytes: 10,
        link_bytes_per_ms: 0,
        groups: 0,
        idle_groups: 0,
        kill_every_ms: 2_000,
        pause_every_ms: usual.pause_every_ms / 4,
        cut_every_ms: usual.cut_every_ms / 4,
        isolate_every_ms: usual.isolate_every_ms / 4,
        ..usual
    }
}

/// Runs each world, and fails at a broken rule. Returns the sum of their counts.
fn run_all(worlds: impl IntoIterator<Item = Options>) -> Coverage {
    let mut all = Coverage::default();
    for options in worlds {
        let report = sim::run(&options, How::default());
        assert_eq!(report.failure, None, "{options}");
        all.add(&report.coverage);
    }
    assert!(all.deaths > 0 && all.elections > 0, "{all}");
    all
}

#[test]
fn one_seed_is_one_run_with_or_without_words_and_records() {
    let mut hashes = BTreeSet::new();
    for seed in 0..3 {
        let silent = sim::run_once(&small(seed), How::default());
        let told = sim::run_once(&small(seed), How { words: 50, is_recorded: true, is_ruled: false });
        assert_eq!((silent.hash, silent.events), (told.hash, told.events), "seed {seed}");
        assert!(hashes.insert(silent.hash), "seed {seed} repeats an earlier run");
    }
}

#[test]
fn pushes_and_subscribers_satisfy_the_rules_and_the_history_checker() {
    let mut all = Coverage::default();
    for seed in 0..8 {
        // The checker knows no times to live.
        let options = Options { ttl_ms: 0, overload_per_mille: seed % 2 * 100, ..small(seed) };
        let report = sim::run(&options, How { is_recorded: true, ..How::default() });
        assert_eq!(report.failure, None, "{options}");
        assert_eq!(sim::judge(&report.history), None, "{options}");
        all.add(&report.coverage);
    }
    let counts = [all.acked, all.shown, all.forwarded, all.overloads, all.deaths, all.elections];
    assert!(counts.into_iter().all(|count| count > 0), "{all}");
}

#[test]
fn groups_keep_their_rules_through_failovers() {
    let all = run_all((0..4).map(|seed| Options { groups: 1, ..small(seed) }));
    assert!(all.groups.processed > 0 && all.groups.redelivered > 0, "{all}");
}

#[test]
fn jobs_and_values_keep_their_rules_through_failovers_and_planned_stops() {
    let all = run_all((0..3).map(|seed| Options {
        shop_every_ms: 100,
        stop_every_ms: 1_500,
        step_every_ms: 0,
        ..small(seed)
    }));
    assert!(all.taken > 0 && all.loaded > 0 && all.evicted_values > 0, "{all}");
}

#[test]
fn enqueued_jobs_leave_only_for_allowed_reasons() {
    let all = run_all((0..2).map(|seed| small(seed).with_desk()));
    assert!(all.desk.missing().len() < Coverage::default().desk.missing().len(), "{}", all.desk);
}

#[test]
fn mqtt_sessions_keep_their_rules_through_failovers() {
    let all = run_all((0..2).map(|seed| Options { mqtt_clients: 3, ..small(seed) }));
    assert!(all.mqtt.received() > 0, "{all}");
}

#[test]
fn small_worlds_reach_many_situations() {
    let all = run_all((0..8).map(Options::small));
    assert!(all.refoundings > 0 && all.situations.count() > 20, "{:#?}", all.situations.lines());
}

#[test]
fn survivor_of_a_lost_majority_founds_the_cluster_again() {
    let name = "3/memory/killed,killed/in-turn";
    let row = Accident::all().into_iter().find(|row| row.to_string() == name).unwrap();
    let (report, _) = row.run(&row.options(0), How::default());
    assert_eq!(report.failure, None, "sim --accidents {name}");
    assert_eq!(report.coverage.refoundings, 1);
}
