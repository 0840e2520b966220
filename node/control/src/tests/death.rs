//! Members that die, are paused, are replaced or are removed.

use broky_ring::command::Effect;

use crate::peer::links::CallError;

use super::*;

#[test]
fn killed_follower_is_fenced_at_once() {
    let (_, mut instances, leader) = three();
    let node = instances.remove((leader + 1) % 3).me().node;
    let killed = now();
    until("the killed follower is fenced", || {
        instances.iter().all(|other| other.liveness(node) == Some(Liveness::Fenced)).then_some(())
    });
    // The last heartbeat can be one interval old, and the silence counts from there.
    assert_within(timing::SILENCE - timing::PULSE, killed);
}

#[test]
fn killed_raft_leader_is_replaced_and_fenced_before_raft_itself_would_notice() {
    // Raft itself starts an election only after the leader's lease plus the shortest election timeout. The voters must
    // elect sooner, because they see that the leader's port refuses connections.
    let raft = timing::RAFT_ELECTION_MAX + timing::RAFT_ELECTION_MIN;
    for count in [3, 5] {
        let mut instances = start_all(&Spec::many(count));
        until_formed(&instances);
        let first = until_settled(&instances);
        let node = instances[first].me().node;
        let killed = now();
        drop(instances.remove(first));
        leader(&instances);
        until("the killed leader is fenced", || {
            instances.iter().all(|other| other.liveness(node) == Some(Liveness::Fenced)).then_some(())
        });
        assert_within(raft, killed);
    }
}

#[test]
fn process_that_was_started_in_the_raft_leaders_place_is_not_taken_for_it() {
    let (specs, mut instances, first) = three();
    let follower = instances.remove((first + 1) % 3);
    let shared = &follower.control().0;
    let group = shared.groups.joined().unwrap();
    let (_, leader) = group.leader().unwrap();
    drop(instances);
    // Start a new process on the dead leader's address. Its `join` address is unused, so it stays outside the cluster,
    // but it answers connections at once.
    let mut spec = specs[first].clone();
    spec.config.join = vec![free_address().to_string()];
    let _stranger = spec.start();
    let is_closed = || shared.peers.ending(&leader.address).is_none();
    until("the follower notices the end of its connection", || follower.inside(|_| is_closed()).then_some(()));
    let beat = crate::liveness::heartbeat::beat(&shared.monitor, &group, follower.me(), &leader);
    let answer = follower.run(beat);
    assert!(matches!(&answer, Err(CallError::Dial(error)) if error.is_gone()), "{answer:?}");
}

#[test]
fn paused_follower_is_fenced_and_returns_with_the_same_incarnation() {
    let (_, instances, leader) = three();
    let paused = &instances[(leader + 1) % 3];
    let me = paused.me();
    paused.pause(Duration::from_secs(3));
    let other = &instances[leader];
    until("the paused follower is fenced", || (other.liveness(me.node) == Some(Liveness::Fenced)).then_some(()));
    until("it is back", || other.map().is_alive(me).then_some(()));
    assert_eq!(paused.ended(), None);
}

#[test]
fn paused_raft_leader_is_replaced_and_returns_as_a_follower() {
    let (_, mut instances, first) = three();
    let paused = instances.remove(first);
    let me = paused.me();
    paused.pause(Duration::from_secs(5));
    let started = now();
    until("there is another leader", || {
        // This test runs no workers. So report the silent leader to the control plane, as workers would.
        for other in &instances {
            other.inside(|control| control.report_unreachable(me, NoAnswer::Silent));
        }
        instances.iter().any(Instance::is_raft_leader).then_some(())
    });
    let elected = now();
    until("the paused leader is fenced", || {
        instances.iter().all(|other| other.liveness(me.node) == Some(Liveness::Fenced)).then_some(())
    });
    // The new leader does not count the silence anew.
    assert_within(timing::SILENCE, elected);
    assert_within(Duration::from_secs(3), started);
    until("it is back", || paused.map().is_alive(me).then_some(()));
    assert_eq!(paused.ended(), None);
}

#[test]
fn record_of_a_lost_leader_is_deleted_once_a_leader_answers() {
    let (_, mut instances, first) = three();
    let old = instances.remove(first);
    let long_ago = now() - timing::SILENCE * 2;
    for (at, other) in [(0, 1), (1, 0)] {
        let lost = instances[other].me();
        instances[at].inside(|control| control.0.monitor.evidence().note_lost_leader(lost, long_ago));
    }
    let knows_nothing =
        |instance: &Instance| !instance.inside(|control| control.0.monitor.evidence().has_lost_leader());
    until("the leader has answered", || instances.iter().all(knows_nothing).then_some(()));
    let node = old.me().node;
    // The two surviving members must not be fenced (marked as dead). That would change their entries in the map.
    let entries = || {
        let map = instances[0].map();
        instances.iter().map(|other| map.node(other.me().node).cloned()).collect::<Vec<_>>()
    };
    let before = entries();
    drop(old);
    until("the killed leader is fenced", || {
        instances.iter().all(|other| other.liveness(node) == Some(Liveness::Fenced)).then_some(())
    });
    assert_eq!(entries(), before);
}

#[test]
fn member_reported_as_unreachable_is_not_fenced_while_the_leader_reaches_it() {
    let (_, instances, leader) = three();
    let (reporter, about) = (&instances[(leader + 1) % 3], &instances[(leader + 2) % 3]);
    let me = about.me();
    reporter.inside(|control| control.report_unreachable(me, NoAnswer::Refused));
    // This command changes nothing. Waiting for its commit gives the raft leader time to probe the reported node.
    let drained = instances[leader].propose(Command::Undrain { node: me.node }).unwrap();
    assert_eq!(drained, Outcome::Node(Ok(Effect::Unchanged)));
    assert_eq!(instances[leader].liveness(me.node), Some(Liveness::Alive));
}

#[test]
fn answer_to_a_stop_waits_for_a_slow_node_but_not_for_a_dead_one() {
    let (_, instances, leader) = three();
    let [asked, other] = [1, 2].map(|step| &instances[(leader + step) % 3]);
    let dead_after = |pause| {
        other.pause(pause);
        asked.run(asked.control().may_stop(asked.name())).unwrap().dead
    };
    assert_eq!(dead_after(2 * timing::PROBE), [""; 0]);
    assert_eq!(dead_after(DEADLINE), [other.name()]);
}

#[test]
fn node_dead_for_long_is_evicted() {
    let mut specs = Spec::many(3);
    for spec in &mut specs {
        spec.config.dead_after = Duration::from_millis(200);
    }
    let mut instances = start_all(&specs);
    until_formed(&instances);
    let first = until_settled(&instances);
    let victim = (first + 1) % 3;
    let node = instances[victim].me().node;
    drop(instances.remove(victim));
    until("it is evicted", || (instances[0].liveness(node) == Some(Liveness::Evicted)).then_some(()));
}

#[test]
fn restarted_node_is_the_same_node_in_another_lifetime() {
    let (specs, mut instances, leader) = three();
    let victim = (leader + 1) % 3;
    let before = instances[victim].me();
    drop(instances.remove(victim));
    instances.push(specs[victim].start());
    until_formed(&instances);
    let after = instances[2].me();
    assert_eq!(after.node, before.node);
    assert!(after.incarnation > before.incarnation);
    until_settled(&instances);
}

#[test]
fn replaced_process_ends() {
    let (_, instances, leader) = three();
    let old = &instances[(leader + 1) % 3];
    let mut usurper = Spec::joining(old.name(), &instances[leader].spec);
    usurper.config.expect = None;
    let new = usurper.start();
    let end = until("the old process ends", || old.ended());
    assert_eq!(end, End::Replaced { name: old.name().to_owned(), by: new.me().incarnation });
    assert_eq!(new.me().node, old.me().node);
}

#[test]
fn forgotten_node_ends() {
    let (specs, mut instances, _) = three();
    instances.push(Spec::joining("late", &specs[0]).start());
    until_formed(&instances);
    let node = instances[3].me().node;
    // The node holds no replicas yet, so a drain empties it at once.
    for command in [Command::Drain { node, force: true }, Command::Forget { node }] {
        until("it is decided", || {
            matches!(instances[1].propose(command.clone()), Ok(Outcome::Node(Ok(_)))).then_some(())
        });
    }
    let end = until("the forgotten node ends", || instances[3].ended());
    assert_eq!(end, End::Forgotten { name: "late".to_owned() });
    until("it is out of the raft group", || instances[0].raft_status().learners.is_empty().then_some(()));
}

#[test]
fn drained_raft_leader_hands_over_the_lead_and_its_vote() {
    for count in [2, 3, 5] {
        let instances = start_all(&Spec::many(count));
        until_formed(&instances);
        let first = until_settled(&instances);
        let (node, name) = (instances[first].me().node, instances[first].name().to_owned());
        let drained = now();
        until("it is being drained", || {
            instances[first].propose(Command::Drain { node, force: true }).is_ok_and(|_| true).then_some(())
        });
        let others = || instances.iter().filter(|other| other.name() != name);
        until("another one leads", || others().any(Instance::is_raft_leader).then_some(()));
        // The successor does not wait for the end of raft's lease.
        assert_within(timing::RAFT_ELECTION_MAX, drained);
        until("it does not vote", || others().all(|other| !other.voters().contains(&name)).then_some(()));
    }
}

#[test]
fn fenced_raft_leader_declares_itself_alive() {
    let (_, instances, leader) = three();
    let (leader, member) = (&instances[leader], instances[leader].me());
    let before = leader.map().node(member.node).unwrap().version;
    leader.propose(Command::Fence { member }).unwrap();
    until("it is alive again", || {
        let map = leader.map();
        (map.is_alive(member) && map.node(member.node)?.version > before).then_some(())
    });
}
