//! Tests of a process that keeps stalling: the decision, and its effect.

use std::time::Duration;

use broky_proto::time::Timestamp;

use super::*;
use crate::health::Health;

const CALM: [Duration; 2] = [Duration::ZERO; 2];

fn set_aside(cluster: &mut Cluster, node: u32) -> bool {
    cluster.apply(Command::SetAside { member: cluster.member(node) }) == Outcome::Node(Ok(Effect::Changed))
}

/// Runs the first node for an hour. `stall_ms` gives its stall in each second. Returns the seconds at which it leaves or returns.
fn changes(mut cluster: Cluster, stall_ms: fn(u64) -> u64, answers: fn(u64) -> Vec<Duration>) -> Vec<u64> {
    let mut health = Health::default();
    let has_changed = |second: &u64| {
        let due = Timestamp::default().plus(Duration::from_secs(*second));
        let now = due.plus(Duration::from_millis(stall_ms(*second)));
        health.handle_timeout(now, due);
        let command = health.decide(now, cluster.state.map(), cluster.member(1), &answers(*second));
        command.map(|command| cluster.apply(command)).is_some()
    };
    (0..3_600).filter(has_changed).collect()
}

#[test]
fn one_pause_in_each_minute_sets_no_node_aside() {
    let stall_ms = |second| if second % 60 == 0 { 990 } else { 20 };
    assert_eq!(changes(Cluster::three(1), stall_ms, |_| CALM.into()), [0; 0]);
}

#[test]
fn node_that_stalls_for_some_seconds_of_each_minute_ends_up_aside() {
    let stall_ms = |second| if second % 60 < 15 { 500 } else { 0 };
    assert_eq!(changes(Cluster::three(1), stall_ms, |_| CALM.into()), [2, 34, 62, 104, 122]);
}

#[test]
fn node_steps_aside_only_beside_a_healthy_majority() {
    let changes_with = |answers| changes(Cluster::three(1), |_| 500, answers);
    assert_eq!(changes_with(|_| CALM.into()), [2]);
    assert_eq!(changes_with(|_| vec![Duration::ZERO, Duration::from_secs(2)]), [0; 0]);
    assert_eq!(changes_with(|_| vec![Duration::ZERO]), [0; 0]);
}

#[test]
fn stalling_node_returns_when_its_peers_stall_too_but_not_when_they_are_silent() {
    let answers = |second| match second {
        0..10 => CALM.into(),
        10..100 => Vec::new(),
        _ => vec![Duration::from_secs(5); 2],
    };
    assert_eq!(changes(Cluster::three(1), |_| 500, answers), [2, 109]);
}

#[test]
fn process_loses_its_leads_and_only_the_isrs_that_can_spare_it() {
    for (replicas, min_isr, in_sync) in [(3, 2, 2), (3, 3, 3), (2, 1, 2)] {
        let mut cluster = Cluster::of(&["a", "b", "c"], 8, Copies { replicas, min_isr });
        let leads = cluster.leads(1);
        assert!(set_aside(&mut cluster, 1));
        assert!(cluster.state.map().vbuckets().all(|(_, vbucket)| vbucket.isr.len() == in_sync));
        cluster.converge();
        assert_eq!(cluster.leads(1), 0);
        cluster.apply(Command::Reinstate { member: cluster.member(1) });
        cluster.converge();
        assert_eq!(cluster.leads(1), leads);
    }
}

#[test]
fn only_one_process_is_aside_and_its_successor_is_not() {
    let mut cluster = Cluster::three(1);
    assert!(set_aside(&mut cluster, 1));
    cluster.fence(1);
    assert!(!set_aside(&mut cluster, 2));
    cluster.apply(Command::Evict { member: cluster.member(1) });
    assert!(set_aside(&mut cluster, 2));
    cluster.register("b");
    assert_eq!(cluster.state.map().aside(), None);
}
