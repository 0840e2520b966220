//! Tests of dead nodes that leave by themselves, and of their return.

use super::*;
use crate::raft::store::Scratch;

/// Three voters, which evict a node after half a second, and a fourth node without copies.
fn three_and_late(change: impl FnOnce(Spec) -> Spec) -> (Vec<Instance>, Instance) {
    let mut specs = Spec::many(3);
    specs.iter_mut().for_each(|spec| spec.config.dead_after = Duration::from_millis(500));
    let mut instances = start_all(&specs);
    until_formed(&instances);
    until_settled(&instances);
    instances.push(change(Spec::joining("late", &specs[0])).start());
    until_formed(&instances);
    until("the level has risen", || (instances[3].map().level() == specs[0].config.level).then_some(()));
    let late = instances.pop().unwrap();
    (instances, late)
}

fn until_left(instances: &[Instance], member: Member) {
    let knows = |instance: &Instance| instance.map().has_left(member) && instance.raft_status().learners.is_empty();
    until("it has left", || instances.iter().all(knows).then_some(()));
}

/// Pauses a process until its node has left.
fn outsleep(instances: &[Instance], late: &Instance) {
    late.pause(DEADLINE);
    until_left(instances, late.me());
}

fn until_returned(mut instances: Vec<Instance>, late: Instance) -> Member {
    late.pause(Duration::ZERO);
    instances.push(late);
    until_formed(&instances);
    until("it hears the raft leader", || instances[3].has_living_leader().then_some(()));
    assert!(instances.iter().all(|instance| instance.inside(Control::status).split.is_empty()));
    instances[3].me()
}

#[test]
fn process_that_outsleeps_its_departure_joins_again() {
    let (instances, late) = three_and_late(|spec| spec);
    let member = late.me();
    outsleep(&instances, &late);
    assert_eq!(until_returned(instances, late), member);
}

#[test]
fn node_that_has_left_joins_again_with_its_directory() {
    let scratch = Scratch::new();
    let (instances, late) = three_and_late(|spec| spec.with_data(&scratch.0));
    let spec = late.spec.clone();
    let member = late.me();
    drop(late);
    until_left(&instances, member);
    assert_eq!(until_returned(instances, spec.start()).node, member.node);
}

#[test]
fn founder_does_not_await_a_node_that_has_left_and_that_node_follows_later() {
    let (mut instances, late) = three_and_late(|spec| spec);
    let member = late.me();
    outsleep(&instances, &late);
    let dead: Vec<Spec> = instances.drain(1..).map(|instance| instance.spec.clone()).collect();
    instances.extend(start_all(&dead));
    until_formed(&instances);
    assert_ne!(instances[0].map().ancestry().id(), late.map().ancestry().id());
    assert_eq!(until_returned(instances, late), member);
}

#[test]
fn word_removes_a_gone_node_unless_its_replacement_waits() {
    let (specs, mut instances, _) = three();
    instances.truncate(1);
    instances.push(Spec::joining("n1", &specs[0]).start());
    let survivor = &instances[0];
    for name in ["n1", "n2"] {
        until("it takes the word", || survivor.inside(|control| control.note_gone(name)).ok());
    }
    let generation = survivor.map().ancestry().id();
    let first = until("it founds", || Some(survivor.map()).filter(|map| map.ancestry().id() != generation));
    assert_eq!(first.departed().map(|(_, node)| node.name.as_str()).collect::<Vec<_>>(), ["n2"]);
    until_formed(&instances);
}

#[test]
fn lone_survivor_that_was_fenced_counts_as_alive_again() {
    let (_, mut instances, leader) = three();
    let survivor = instances.remove((leader + 1) % 3);
    let member = survivor.me();
    survivor.propose(Command::Fence { member }).unwrap();
    until("it knows", || (survivor.liveness(member.node) == Some(Liveness::Fenced)).then_some(()));
    let gone = names(&instances);
    drop(instances);
    for name in &gone {
        until("it takes the word", || survivor.inside(|control| control.note_gone(name)).ok());
    }
    let first = until("it is alone", || Some(survivor.map()).filter(|map| map.nodes().count() == 1));
    assert!(!first.is_alive(member));
    until("it is alive", || survivor.map().is_alive(member).then_some(()));
}
