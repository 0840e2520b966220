//! Tests of the simulator in large worlds: each seed always gives the same run, every kind of event happens, and the seeds
//! that have shown a bug pass.
//!
//! They need an optimized simulator, so `cargo test` runs them only by name. The stage `sim` of the gate does that.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{panic, thread};

use broky_sim::sim::{self, Accident, Coverage, GroupCoverage, How, Options};

/// Runs `work` for each seed, with one thread per core. Returns the results in any order.
fn on_all_cores<T: Send>(seeds: Range<u64>, work: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let next = AtomicU64::new(seeds.start);
    let take = || Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| seeds.contains(seed));
    let work_off = || std::iter::from_fn(take).map(&work).collect::<Vec<_>>();
    thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work_off)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap_or_else(|why| panic::resume_unwind(why))).collect()
    })
}

/// The options of a seed, with a control plane that outlives all nodes.
fn without_voters(seed: u64) -> Options {
    Options { voters: 0, power_every_ms: 0, ..Options::without_desk(seed) }
}

#[test]
fn new_follower_behind_an_overloaded_link_gets_in_sync_when_the_link_widens() {
    let outcome = sim::run_once(&Options { seconds: 1, mqtt_clients: 0, ..without_voters(4_900_683) }, How::default());
    assert!(outcome.failure.is_none(), "{:?}", outcome.failure);
}

#[test]
fn frames_that_overtake_others_on_the_second_path_keep_their_order() {
    let outcome = sim::run_once(&Options { nodes: 3, replicas: 3, zones: 0, ..Options::plain(1) }, How::default());
    assert_eq!(outcome.failure, None);
    assert!(outcome.coverage.overtaking > 0);
}

#[test]
fn one_seed_is_one_run() {
    let hashes = on_all_cores(0..10, |seed| {
        let [one, other] = [(); 2].map(|()| sim::run_once(&Options::of(seed), How::default()));
        assert_eq!((one.hash, one.events, one.coverage), (other.hash, other.events, other.coverage), "seed {seed}");
        one.hash
    });
    assert_eq!(BTreeSet::from_iter(&hashes).len(), hashes.len(), "two seeds give one run: {hashes:?}");
}

#[test]
fn reader_sees_one_map_version_although_its_shards_have_several() {
    assert_eq!(sim::run(&Options::plain(3_200_015), How::default()).failure, None);
}

#[test]
fn member_that_comes_and_goes_during_an_idle_end_keeps_the_group() {
    assert_eq!(sim::run(&Options::of(59_003_652), How::default()).failure, None);
}

#[test]
fn long_catch_up_on_a_narrow_link_counts_as_progress() {
    assert_eq!(sim::run(&Options::without_desk(59_201_857), How::default()).failure, None);
}

#[test]
fn leader_that_has_reached_no_follower_does_not_have_the_best_copy() {
    let options = Options { odd_save_per_mille: 0, ..Options::small(85_002_391) };
    assert_eq!(sim::run(&options, How::default()).failure, None);
}

#[test]
fn cursor_keeps_its_lineage_at_a_node_whose_relay_lags() {
    assert_eq!(sim::run_once(&Options::of(83_010_679), How::default()).failure, None);
}

#[test]
fn group_reports_an_expired_message_as_lost_when_it_has_not_read_it() {
    assert_eq!(sim::run_once(&Options::of(86_001_639), How::default()).failure, None);
}

#[test]
fn cursor_behind_expired_history_keeps_its_lineage() {
    assert_eq!(sim::run(&Options { groups: 2, ..Options::plain(53_000_948) }, How::default()).failure, None);
}

#[test]
fn uncommitted_ack_may_win_after_a_coordinator_that_has_committed_nothing() {
    assert_eq!(sim::run(&Options::of(66_100_086), How::default()).failure, None);
}

#[test]
fn group_whose_recovered_records_lack_the_positions_reports_a_gap() {
    assert_eq!(sim::run(&Options::of(70_000_103), How::default()).failure, None);
}

#[test]
fn job_whose_death_a_failover_undoes_during_a_seek_comes_from_the_log() {
    assert_eq!(sim::run(&Options::of(70_000_706), How::default()).failure, None);
}

#[test]
fn founder_without_any_entry_refounds_with_new_epochs() {
    assert_eq!(sim::run(&Options::of(72_000_976), How::default()).failure, None);
}

#[test]
fn judge_sees_a_record_that_is_evicted_in_the_step_of_its_commit() {
    assert_eq!(sim::run(&Options::of(72_000_503), How::default()).failure, None);
}

#[test]
fn judge_allows_for_a_moved_tail_that_is_evicted_in_the_step_of_its_commit() {
    for seed in [1_011_000_378, 1_011_003_661] {
        assert_eq!(sim::run(&Options::of(seed), How::default()).failure, None);
    }
}

#[test]
fn survivor_that_lacks_the_first_election_begins_a_new_lineage() {
    assert_eq!(sim::run(&Options::of(72_001_653), How::default()).failure, None);
}

#[test]
fn map_from_before_its_registration_does_not_end_a_process() {
    assert_eq!(sim::run(&Options::of(72_001_828), How::default()).failure, None);
}

#[test]
fn learner_of_an_earlier_group_refounds_above_the_maps_that_it_has_heard() {
    assert_eq!(sim::run(&Options::of(72_001_659), How::default()).failure, None);
}

#[test]
fn slow_replay_gets_the_gap_of_a_recovery_with_an_empty_log() {
    assert_eq!(sim::run(&Options::of(920_002_914), How::default()).failure, None);
}

/// Three nodes without faults, whose producers push more than their narrow links carry. `settings` changes options.
#[cfg(test)]
fn overload(settings: &str) -> Coverage {
    let usual = "nodes=3 replicas=3 min_isr=2 shards=1 vbuckets=8 groups=0 idle_groups=0 ttl_ms=0 readers=1 producers=4 \
                 inbox_delay_us=5 delay_min_us=100 delay_mean_us=200 push_every_ms=50 batch_max=1 link_bytes_per_ms=125";
    run_without_other_faults(1, &format!("{usual} {settings}"))
}

#[cfg(test)]
fn run_without_other_faults(seed: u64, settings: &str) -> Coverage {
    let mut options = Options::plain(seed).without_faults();
    settings.split(' ').for_each(|assignment| options.set(assignment).unwrap());
    let report = sim::run(&options, How::default());
    assert_eq!(report.failure, None, "{}", report.options);
    report.coverage
}

#[test]
fn saturated_links_cost_no_copy_although_a_frame_needs_seconds() {
    let coverage = overload("narrow_nodes=3 payload_bytes=300000 push_every_ms=2000 seconds=20");
    assert!(coverage.saturations > 0 && coverage.departures == 0, "{coverage}");
}

#[test]
fn follower_on_the_only_narrow_link_leaves_and_does_not_flap() {
    let coverage = overload("narrow_nodes=1 payload_bytes=20000 seconds=40");
    assert!((1..=6).contains(&coverage.slow_departures), "{coverage}");
    assert_eq!(coverage.departures, coverage.slow_departures);
}

#[test]
fn words_and_records_change_nothing() {
    let options = Options::plain(3);
    let silent = sim::run_once(&options, How::default());
    let told = sim::run_once(&options, How { words: 50, is_recorded: true, is_ruled: false });
    assert_eq!((silent.hash, silent.events), (told.hash, told.events));
    assert!(silent.history.is_empty() && told.history.len() > 1_000);
    assert!(silent.last.is_empty());
    assert_eq!(told.last.len(), 50);
}

#[test]
fn everything_that_can_happen_does_and_breaks_no_rule() {
    let coverages = on_all_cores(122..182, |seed| {
        // The simulator records no events of consumer groups, and the checker knows no times to live.
        let is_recorded = seed % 2 == 0;
        let options = Options::of(seed);
        let options = if is_recorded { Options { groups: 0, ttl_ms: 0, ..Options::plain(seed) } } else { options };
        let report = sim::run(&options, How { is_recorded, ..How::default() });
        assert_eq!(report.failure, None, "{}", report.options);
        if is_recorded {
            assert_eq!(sim::judge(&report.history), None, "{}", report.options);
        }
        report.coverage
    });
    let mut all = Coverage::default();
    coverages.iter().for_each(|coverage| all.add(coverage));
    let Coverage { pushed, acked, rejected, unknown, shown, elections, lineages, .. } = all;
    let Coverage { deaths, faults, stalls, posts, relayed, histories, gaps, missed, .. } = all;
    let counts = [pushed, acked, rejected, unknown, shown, elections, lineages];
    assert!(
        counts
            .into_iter()
            .chain([deaths, faults, stalls, posts, relayed, histories, gaps, missed])
            .all(|count| count > 0),
        "{all}"
    );
    assert!(all.forwarded > pushed / 5, "{all}");
    assert!(all.expired > 0 && all.groups.expired > 0, "{all}");
    let GroupCoverage { processed, redelivered, dead_letters, restored, dropped, rejected, changes, .. } = all.groups;
    let GroupCoverage { returned, pauses, .. } = all.groups;
    let counts = [processed, redelivered, dead_letters, restored, dropped, rejected, changes, returned, pauses];
    assert!(counts.into_iter().all(|count| count > 0), "{all}");
}

#[test]
fn only_temporary_groups_end_and_none_early() {
    let ends = on_all_cores(0..20, |seed| {
        let light =
            Options { readers: 1, producers: 1, payload_bytes: 10, mqtt_clients: 0, ..without_voters(2 * seed) };
        let report = sim::run(&Options { groups: 2, idle_groups: 3, group_idle_ms: 2_000, ..light }, How::default());
        assert_eq!(report.failure, None, "{}", report.options);
        report.coverage.groups.idle_ends
    });
    assert!(ends.iter().sum::<u64>() > 0, "no group has ended");
}

#[test]
fn jobs_leave_only_for_allowed_reasons_and_every_case_occurs() {
    let coverages = on_all_cores(0..12, |seed| {
        let plain = Options { nodes: 3, replicas: 3, kill_every_ms: 4_000, total_every_ms: 0, ..Options::plain(seed) };
        let report = sim::run(&plain.with_desk(), How::default());
        assert_eq!(report.failure, None, "{}", report.options);
        report.coverage
    });
    let mut all = Coverage::default();
    coverages.iter().for_each(|coverage| all.add(coverage));
    assert_eq!(all.desk.missing(), [""; 0], "{}", all.desk);
}

#[cfg(test)]
fn with_shop_and_stops(seed: u64) -> Options {
    Options {
        groups: 0,
        readers: 1,
        payload_bytes: 10,
        producers: 1,
        shop_every_ms: 25,
        total_every_ms: 0,
        replicas: 3,
        step_every_ms: 0,
        stop_every_ms: 2_500,
        ..Options::plain(seed)
    }
}

#[test]
fn retry_is_recognized_after_a_saved_block_was_copied() {
    assert_eq!(sim::run(&with_shop_and_stops(1_022), How::default()).failure, None);
}

#[test]
fn late_attempt_of_a_rejected_write_fails_at_the_next_leader() {
    assert_eq!(sim::run(&with_shop_and_stops(1_150), How::default()).failure, None);
}

#[test]
fn numbered_batches_pass_a_full_group_once_and_in_order() {
    let mut all = Coverage::default();
    let with_batches = |seed| Options { shop_every_ms: 50, shop_batch: 24, ..Options::small(seed) };
    for report in on_all_cores(0..6, |seed| sim::run(&with_batches(seed), How::default())) {
        assert_eq!(report.failure, None, "{}", report.options);
        all.add(&report.coverage);
    }
    assert!(all.full_batches >= 5, "{all}");
}

#[test]
fn teams_keep_their_shares_in_every_case() {
    let mut all = Coverage::default();
    let with_teams = |seed| Options {
        groups: 0,
        shop_every_ms: 0,
        desk_every_ms: 0,
        mqtt_clients: 0,
        teams_every_ms: 50,
        odd_save_per_mille: 0,
        ..Options::small(seed)
    };
    for report in on_all_cores(0..30, |seed| sim::run(&with_teams(seed), How::default())) {
        assert_eq!(report.failure, None, "{}", report.options);
        all.add(&report.coverage);
    }
    assert!(all.teams.missing().is_empty(), "{}", all.teams);
}

#[test]
fn vbuckets_commit_again_under_firewall_rules_and_wrong_mtus() {
    let mut all = Coverage::default();
    for report in on_all_cores(0..60, |seed| sim::run(&Options::small(seed).with_blocks(), How::default())) {
        assert_eq!(report.failure, None, "{}", report.options);
        all.add(&report.coverage);
    }
    assert!(all.served_under_blocks >= 60 && all.stuck_reports > 0 && all.departures > 0, "{all}");
}

#[test]
fn bytes_behind_a_stalled_shared_connection_keep_no_follower_in_the_isr() {
    assert_eq!(sim::run(&Options::small(159).with_blocks(), How::default()).failure, None);
}

/// A world without other faults, whose delays vary, and whose pushes need large packets.
fn blocked_on_unsteady_links(seed: u64) -> Options {
    let settings = "seconds=0 delay_min_us=10000 delay_mean_us=40000 min_isr=2 replicas=3 payload_bytes=700 groups=0 \
                    shop_every_ms=0 mqtt_clients=0 desk_every_ms=0";
    let mut options = Options::small(seed).with_blocks();
    assert!(settings.split(' ').all(|assignment| options.set(assignment).is_ok()));
    options
}

#[test]
fn commits_do_not_wait_for_a_joining_follower_whose_link_is_stuck() {
    for seed in [10_263, 10_323] {
        assert_eq!(sim::run(&blocked_on_unsteady_links(seed), How::default()).failure, None);
    }
}

#[test]
fn commits_are_reported_as_stuck_although_their_link_has_answered_lately() {
    assert_eq!(sim::run(&blocked_on_unsteady_links(1_799_428_714_683_005), How::default()).failure, None);
}

#[test]
fn lead_does_not_keep_returning_to_a_node_that_loses_large_packets() {
    assert_eq!(sim::run(&blocked_on_unsteady_links(10_165), How::default()).failure, None);
}

#[test]
fn coordinator_that_keeps_stalling_costs_no_attempt() {
    let options = Options {
        groups: 1,
        shop_every_ms: 0,
        desk_every_ms: 0,
        mqtt_clients: 0,
        sick_every_ms: 2_000,
        majority_every_ms: 0,
        push_every_ms: 50,
        seconds: 20,
        ..Options::small(4)
    };
    assert_eq!(sim::run(&options, How::default()).failure, None);
}

#[test]
fn coordinator_rests_while_a_seek_delays_a_gap_notice() {
    assert_eq!(sim::run(&Options::small(707_100_707), How::default()).failure, None);
}

#[test]
fn small_node_stays_within_its_memory_in_every_case() {
    let mut all = Coverage::default();
    let with_hoard = |seed| Options { nodes: 3, ..Options::small(seed).with_hoard() };
    for report in on_all_cores(0..30, |seed| sim::run(&with_hoard(seed), How::default())) {
        assert_eq!(report.failure, None, "{}", report.options);
        all.add(&report.coverage);
    }
    assert!(all.hoard.missing().is_empty(), "{}", all.hoard);
}

#[test]
fn workers_with_many_handlers_keep_their_rules_in_every_case() {
    let mut all = Coverage::default();
    let with_crew = |seed| Options {
        groups: 0,
        shop_every_ms: 0,
        desk_every_ms: 0,
        mqtt_clients: 0,
        crew_every_ms: 60,
        crew_fair: u64::from(seed >= 40),
        majority_every_ms: 0,
        seconds: 20,
        odd_save_per_mille: 0,
        ..Options::small(seed)
    };
    for report in on_all_cores(0..60, |seed| sim::run(&with_crew(seed), How::default())) {
        assert_eq!(report.failure, None, "{}", report.options);
        all.add(&report.coverage);
    }
    assert!(all.crew.missing().is_empty(), "{}", all.crew);
}

/// Three nodes with busy MQTT clients, little other load, and only the faults in `settings`.
#[cfg(test)]
fn with_mqtt(seed: u64, settings: &str) -> Coverage {
    let usual = "nodes=3 replicas=3 min_isr=2 shards=2 groups=0 readers=1 producers=1 push_every_ms=500 payload_bytes=10 \
                 link_bytes_per_ms=0 seconds=15 mqtt_clients=6 mqtt_step_ms=50 mqtt_shared=1 mqtt_varied=0 mqtt_room_bytes=0";
    run_without_other_faults(seed, &format!("{usual} {settings}"))
}

#[test]
fn without_faults_mqtt_ends_no_connection_and_sends_only_due_wills() {
    for coverage in on_all_cores(0..2, |seed| with_mqtt(seed, "inbox_delay_us=200")) {
        let missing = coverage.mqtt.missing();
        assert!(missing.contains(&"notices") && !missing.contains(&"wills"), "{coverage}");
    }
}

#[test]
fn mqtt_sessions_survive_failovers_and_report_full_queues() {
    // A delayed will is rare. Three of these seeds have one.
    let settings = "kill_every_ms=5000 pause_every_ms=5000 mqtt_queue_bytes=20000";
    let mut all = Coverage::default();
    on_all_cores(12..16, |seed| with_mqtt(seed, settings)).iter().for_each(|coverage| all.add(coverage));
    assert!(all.deaths > 0 && all.mqtt.missing() == OF_VARIED_MQTT, "{all}");
}

#[cfg(test)]
const OF_VARIED_MQTT: [&str; 4] = ["expired sessions", "expired messages", "lost permissions", "losses by full memory"];

#[test]
fn mqtt_keeps_its_rules_with_expiry_permissions_and_full_memory() {
    let mut all = Coverage::default();
    // A session expires in the first seed, and one loses a permission in the second. Full nodes refuse most sessions.
    for (seed, room_bytes) in [(0, 0), (4, 0), (1, 60_000)] {
        all.add(&with_mqtt(seed, &format!("mqtt_clients=9 mqtt_varied=1 mqtt_room_bytes={room_bytes}")));
    }
    assert!(OF_VARIED_MQTT.iter().all(|name| !all.mqtt.missing().contains(name)), "{all}");
}

#[test]
fn mqtt_clients_learn_of_lost_copies() {
    let coverage = with_mqtt(1, "replicas=1 min_isr=1 vbuckets=8 kill_every_ms=3000");
    assert!(coverage.lineages > 0 && !coverage.mqtt.missing().contains(&"notices"), "{coverage}");
}

#[test]
fn retained_value_follows_the_queued_messages_of_a_removed_filter() {
    let light =
        Options { groups: 0, shop_every_ms: 0, readers: 1, producers: 1, push_every_ms: 500, ..without_voters(31) };
    let light = Options { mqtt_varied: 0, mqtt_room_bytes: 0, ..light };
    let options = Options { payload_bytes: 10, mqtt_clients: 7, mqtt_step_ms: 30, seconds: 5, ..light };
    assert_eq!(sim::run(&options, How::default()).failure, None);
}

/// Runs the rows of the table of accidents with these names. Returns the sum of their counts.
#[cfg(test)]
fn accidents(names: &[&str]) -> Coverage {
    let rows: Vec<Accident> = Accident::all().into_iter().filter(|row| names.contains(&&*row.to_string())).collect();
    assert_eq!(rows.len(), names.len(), "a name is not in the table");
    let coverages = on_all_cores(0..rows.len() as u64, |at| {
        let row = &rows[usize::try_from(at).unwrap()];
        let (report, outage) = row.run(&row.options(0), How::default());
        assert_eq!(report.failure, None, "sim --accidents {row}");
        assert!(outage <= Duration::from_secs(5), "sim --accidents {row}: {outage:?}");
        report.coverage
    });
    let mut all = Coverage::default();
    coverages.iter().for_each(|coverage| all.add(coverage));
    all
}

#[test]
fn survivors_of_a_killed_majority_report_a_possible_loss() {
    let all = accidents(&["3/memory/killed,killed/in-turn", "3/memory/silent,killed/in-turn"]);
    assert!(all.refoundings == 2 && all.lineages > 0, "{all}");
}

#[test]
fn survivors_of_a_silent_majority_continue_in_new_lineages() {
    let all = accidents(&["3/memory/silent,silent/at-once", "5/memory/silent,silent,silent/in-turn"]);
    assert!(all.refoundings == 2 && all.lineages > 0, "{all}");
}

#[test]
fn nodes_that_all_stop_and_save_lose_no_lineage() {
    let all = accidents(&["1/save/stopped/in-turn", "3/save/stopped,stopped,stopped/in-turn"]);
    assert!(all.loaded > 0 && all.lineages == 0, "{all}");
}

#[test]
fn service_returns_after_tails_late_copies_and_second_accidents() {
    accidents(&[
        "3/memory/silent,silent/survivor-killed",
        "3/memory/killed,silent,silent/at-once",
        "3/folder/silent/tails",
        "3/save/killed/better-late",
        "5/memory/silent,silent,silent/better-late",
    ]);
}

#[test]
fn follower_catches_up_past_a_spared_hole_before_evicted_blocks() {
    assert_eq!(sim::run(&Options::of(960_007_846), How::default()).failure, None);
}

#[test]
fn expired_messages_of_a_copy_that_returns_give_way_first() {
    for seed in [1_009_002_600, 1_009_004_122] {
        assert_eq!(sim::run(&Options::of(seed), How::default()).failure, None);
    }
}

#[test]
fn mqtt_session_from_an_older_copy_repeats_no_packet_id_on_its_connection() {
    assert_eq!(sim::run(&Options::of(1_010_007_352), How::default()).failure, None);
}

#[test]
fn recovery_need_not_keep_a_copy_that_was_dropped_before_the_loss() {
    assert_eq!(sim::run(&Options::of(994_003_076), How::default()).failure, None);
}

#[test]
fn expired_copy_may_wait_behind_relayed_messages() {
    assert_eq!(sim::run(&Options::of(996_002_042), How::default()).failure, None);
}

#[test]
fn eligible_follower_keeps_the_first_messages_of_a_lineage() {
    assert_eq!(sim::run(&Options::of(998_000_019), How::default()).failure, None);
}
