//! Nodes form exactly one cluster, in whichever way they start.

use broky_ring::level::Level;

use super::*;

#[test]
fn lone_node_is_a_cluster_at_once() {
    let started = now();
    let node = Spec::lone("a").start();
    until_formed(std::slice::from_ref(&node));
    assert_within(Duration::from_millis(500), started);
    until("everything is led", || node.map().vbuckets().all(|(_, vb)| vb.leader == node.control().me()).then_some(()));
    until("ready", || node.not_ready().is_none().then_some(()));
}

#[test]
fn lone_nodes_found_clusters_of_their_own() {
    let (a, b) = (Spec::lone("a").start(), Spec::lone("a").start());
    assert_ne!(until_formed(&[a]), until_formed(&[b]));
}

#[test]
fn three_started_together_are_one_cluster_of_three_voters() {
    let (_, instances, _) = three();
    assert_eq!(instances[0].map().nodes().count(), 3);
}

#[test]
fn five_started_in_reverse_are_one_cluster_of_five_voters() {
    let specs = Spec::many(5);
    let mut instances: Vec<Instance> = specs.iter().rev().map(Spec::start).collect();
    until_formed(&instances);
    until_settled(&instances);
    instances.reverse();
    assert_eq!(instances[0].map().nodes().count(), 5);
}

#[test]
fn join_lists_may_differ() {
    let mut specs = Spec::many(3);
    let next: Vec<String> = specs.iter().cycle().skip(1).take(3).map(|spec| spec.address.to_string()).collect();
    for (spec, next) in specs.iter_mut().zip(next) {
        spec.config.join = vec![next];
    }
    until_formed(&start_all(&specs));
    // Two nodes know only the address of the third, and the third knows no other address.
    let mut specs = Spec::many(3);
    let hub = specs[2].address.to_string();
    for spec in &mut specs {
        spec.config.join = vec![hub.clone()];
    }
    until_formed(&start_all(&specs));
}

#[test]
fn no_cluster_forms_before_all_expected_nodes_have_met() {
    let specs = Spec::many(3);
    let early: Vec<Instance> = specs[..2].iter().map(Spec::start).collect();
    for node in &early {
        until("two have met", || node.not_ready().filter(|reason| reason.starts_with("2 of 3")));
        assert_eq!(node.control().me(), None);
    }
    let mut all = early;
    all.push(specs[2].start());
    until_formed(&all);
}

#[test]
fn founders_that_crash_while_forming_do_no_harm() {
    let specs = Spec::many(3);
    for round in 0..6 {
        let instances = start_all(&specs);
        // Each round kills a node a little later, to hit every phase of the cluster's founding.
        pass(Duration::from_millis(40 * round));
        let mut instances = instances;
        drop(instances.remove(usize::try_from(round).unwrap() % 3));
        instances.push(specs[usize::try_from(round).unwrap() % 3].start());
        until_formed(&instances);
    }
}

#[test]
fn later_nodes_join_and_the_fourth_does_not_vote() {
    let (specs, mut instances, _) = three();
    let before = until_formed(&instances);
    let late = Spec::joining("late", &specs[1]).start();
    instances.push(late);
    assert_eq!(until_formed(&instances), before);
    let raft = until("it follows", || {
        let raft = instances[3].raft_status();
        (raft.learners == ["late"]).then_some(raft)
    });
    assert_eq!(raft.voters.len(), 3);
}

#[test]
fn lone_node_grows_into_a_cluster_of_three_voters() {
    let first = Spec::lone("a");
    let mut instances = vec![first.start()];
    let before = until_formed(&instances);
    for name in ["b", "c"] {
        instances.push(Spec::joining(name, &first).start());
        assert_eq!(until_formed(&instances), before);
    }
    until_settled(&instances);
}

#[test]
fn node_that_finds_a_cluster_joins_it_although_it_could_found_one() {
    let first = Spec::lone("a");
    let lone = first.start();
    let before = until_formed(std::slice::from_ref(&lone));
    let mut specs = Spec::many(2);
    for spec in &mut specs {
        spec.config.join.push(first.address.to_string());
    }
    let mut instances = start_all(&specs);
    instances.push(lone);
    assert_eq!(until_formed(&instances), before);
}

#[test]
fn six_nodes_found_a_cluster_and_five_remain_voters() {
    let instances = start_all(&Spec::many(6));
    until_formed(&instances);
    until("one is a learner", || {
        let raft = instances[0].raft_status();
        (raft.voters.len() == 5 && raft.learners.len() == 1).then_some(())
    });
}

/// Waits until every node reports that it is not ready, with a reason that contains all of `words`.
#[track_caller]
fn until_waiting(instances: &[Instance], words: &[&str]) {
    for node in instances {
        until("the node says why it waits", || {
            let reason = node.not_ready()?;
            words.iter().all(|word| reason.contains(word)).then_some(())
        });
    }
}

#[test]
fn nodes_with_different_settings_found_no_cluster_and_name_the_difference() {
    let mut specs = Spec::many(2);
    specs[1].config.copies = Copies { replicas: 2, min_isr: 1 };
    let mut instances = start_all(&specs);
    until_waiting(&instances[..1], &["the same settings", "--replicas is 3 here and 2 at n1", "--min-isr is 2 here"]);
    until_waiting(&instances[1..], &["the same settings", "--replicas is 2 here and 3 at n0"]);
    assert!(instances.iter().all(|node| node.control().me().is_none()));
    // After a restart with equal settings, the nodes form a cluster.
    drop(instances.pop());
    specs[1].config.copies = specs[0].config.copies;
    instances.push(specs[1].start());
    until_formed(&instances);
}

#[test]
fn node_that_joins_takes_over_the_settings_of_the_cluster() {
    let first = Spec::lone("a");
    let mut late = Spec::joining("b", &first);
    late.config.copies = Copies { replicas: 1, min_isr: 1 };
    let instances = [first.start(), late.start()];
    until_formed(&instances);
    assert_eq!(instances[1].map().copies(), Copies::DEFAULT);
    let overruled = crate::settings::overruled(&late.config, &instances[1].map());
    assert_eq!(overruled, ["--replicas 3 (not 1)", "--min-isr 2 (not 1)"]);
}

#[test]
fn waiting_node_names_the_reason_for_each_address() {
    let mut spec = Spec::many(2).remove(0);
    let namesake = Spec::lone(&spec.config.name);
    // `namesake` is a second node with the same name. Neither node forms a cluster, because both expect nodes that
    // never start.
    let mut namesake = Spec { config: ControlConfig { expect: Some(2), ..namesake.config }, ..namesake };
    namesake.config.join = vec![namesake.address.to_string()];
    let (refusing, silent) = (free_address().to_string(), std::net::TcpListener::bind(free_address()).unwrap());
    let http = std::net::TcpListener::bind(free_address()).unwrap();
    let [silent_address, http_address] = [&silent, &http].map(|port| port.local_addr().unwrap().to_string());
    // This thread ends with the test's process.
    std::thread::spawn(move || {
        for stream in http.incoming().map_while(Result::ok) {
            let _ = std::io::Write::write_all(&mut &stream, b"HTTP/1.1 400 Bad Request\r\n\r\n");
            let _ = std::io::Read::read(&mut &stream, &mut [0; 64]);
        }
    });
    // Each part of a host name has 63 bytes at most. So this name is rejected without a request to a name server.
    let unresolvable = format!("{}:7401", "x".repeat(64));
    spec.config.join = vec![
        namesake.address.to_string(),
        refusing.clone(),
        silent_address.clone(),
        http_address.clone(),
        unresolvable.clone(),
    ];
    let namesake = namesake.start();
    let node = spec.start();
    let expected = [
        "1 of 2 nodes have met",
        &format!("{} is another node named \"n0\"", namesake.spec.address),
        &format!("{refusing} refuses connections"),
        &format!("{silent_address} does not answer"),
        &format!("{http_address} is not the peer port"),
        &format!("{unresolvable} cannot be reached"),
    ];
    until_waiting(&[node], &expected);
    drop(silent);
}

#[test]
fn node_joins_only_a_cluster_whose_name_fits() {
    let named = |mut spec: Spec, name: &str| {
        spec.config.cluster_name = name.to_owned();
        spec
    };
    let first = named(Spec::lone("a"), "production");
    let instances =
        [first.start(), Spec::joining("b", &first).start(), named(Spec::joining("c", &first), "production").start()];
    until_formed(&instances);
    let stranger = [named(Spec::joining("a", &first), "staging").start()];
    until_waiting(&stranger, &["belongs to the cluster \"production\""]);
    pass(Duration::from_secs(1));
    assert_eq!((stranger[0].control().me(), instances[0].ended()), (None, None));
}

#[test]
fn node_whose_join_names_only_itself_returns_when_its_cluster_calls() {
    let mut specs = Spec::many(3);
    let hub = specs[0].address.to_string();
    specs.iter_mut().for_each(|spec| spec.config.join = vec![hub.clone()]);
    let mut instances = start_all(&specs);
    let cluster = until_formed(&instances);
    until_settled(&instances);
    assert_eq!(obstacle_to_return(&instances[1], "n0"), None);
    drop(instances.remove(0));
    instances.push(specs[0].start());
    assert_eq!(until_formed(&instances), cluster);
}

fn obstacle_to_return(asked: &Instance, name: &str) -> Option<String> {
    let verdict = until("a verdict", || asked.run(asked.control().may_stop(name)).ok());
    verdict.obstacles.iter().find(|it| matches!(it, Obstacle::NoReturn { .. })).map(ToString::to_string)
}

#[test]
fn node_that_would_not_find_its_cluster_again_may_not_stop() {
    let first = Spec::lone("a");
    let second = Spec::joining("b", &first);
    let mut instances = vec![first.start(), second.start(), Spec::joining("c", &second).start()];
    until_formed(&instances);
    until_settled(&instances);
    for asked in &instances {
        assert!(obstacle_to_return(asked, "a").unwrap().contains("neither --join nor --data-dir"));
        assert_eq!(obstacle_to_return(asked, "b"), None);
    }
    let node = instances.remove(0).me().node;
    until("it is forgotten", || {
        matches!(instances[0].propose(Command::Forget { node }), Ok(Outcome::Node(Ok(_)))).then_some(())
    });
    assert!(obstacle_to_return(&instances[1], "b").unwrap().contains("--join names no other node"));
}

#[test]
fn level_rises_with_the_last_node_and_then_keeps_lower_ones_out() {
    let higher = Level(Level::CURRENT.0 + 1);
    let upgraded =
        |spec: &Spec| Spec { config: ControlConfig { level: higher, ..spec.config.clone() }, ..spec.clone() };
    let (specs, mut instances, _) = three();
    for spec in &specs {
        pass(Duration::from_secs(1));
        assert_eq!(instances[0].map().level(), Level::CURRENT);
        drop(instances.remove(0));
        instances.push(upgraded(spec).start());
        until_formed(&instances);
        until_settled(&instances);
    }
    until("the level rises", || instances.iter().all(|instance| instance.map().level() == higher).then_some(()));
    let older = Spec::joining("n0", &specs[1]).start();
    assert!(until("it is refused", || older.ended()).to_string().contains("too old"));
    assert_eq!(instances[0].ended(), None);
}

fn awaiting_call(name: &str) -> Spec {
    let mut spec = Spec::lone(name);
    spec.config.awaits_call = true;
    spec
}

#[test]
fn first_node_without_join_and_directory_returns_to_its_cluster() {
    let first = awaiting_call("a");
    let mut instances = vec![first.start()];
    instances.extend(["b", "c"].map(|name| Spec::joining(name, &first).start()));
    let cluster = until_formed(&instances);
    for absence in [Duration::ZERO, Duration::from_secs(3)] {
        until_settled(&instances);
        instances.retain(|instance| instance.spec.config.name != "a");
        pass(absence);
        instances.push(first.start());
        assert_eq!(until_formed(&instances), cluster);
    }
}

#[test]
fn first_start_waits_for_a_call_for_less_than_a_second() {
    let started = now();
    until_formed(&[awaiting_call("a").start()]);
    assert_within(Duration::from_secs(1), started);
}

#[test]
fn namesake_of_a_node_with_the_only_copies_is_refused() {
    let first = Spec::lone("a");
    let instances = [first.start()];
    until_formed(&instances);
    let second = Spec::joining("a", &first).start();
    let end = until("it is refused", || second.ended()).to_string();
    assert!(end.contains("the only copy") && end.contains("another --name"), "{end}");
    assert_eq!(instances[0].ended(), None);
}
