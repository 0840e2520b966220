//! Tests of the decision which saved copies a new process loads.

use super::*;
use crate::saved::{Provenance, Standing, Trust, holds_all_its_copies, lineage_sum};

/// Registers a process of the node `a` with the file of the process `saver`. Returns the standing of a copy of the first lineage.
fn start(cluster: &mut Cluster, boot: u8, saver: BootId) -> (Trust, Option<Standing>) {
    let boot = BootId([boot; 16]);
    let resume = Command::register("a".to_owned(), boot, Addresses::default(), Zone::default(), vec![saver]);
    cluster.index += 1;
    let Outcome::Register(Ok(Registration { member })) = cluster.state.apply(LogIndex(cluster.index), resume) else {
        panic!("not registered")
    };
    let map = cluster.state.map();
    let file = Provenance { cluster: map.cluster(), generation: None, boots: &[saver] };
    let trust = Trust::of(file, map, cluster.state.boot_before(member.node, boot));
    (trust, trust.admit(map.vbucket(VB).unwrap(), member, Lineage(0), Epoch(0)))
}

/// A cluster, with the process of its node `a` and the boot id of that process.
fn running() -> (Cluster, Member, BootId) {
    let cluster = Cluster::three(1);
    let (node, _) = cluster.state.map().nodes().find(|(_, node)| node.name == "a").unwrap();
    let member = cluster.state.map().alive(node).unwrap();
    let boot = cluster.state.boots[&node][0];
    (cluster, member, boot)
}

#[test]
fn copy_of_a_holder_is_complete() {
    let (mut cluster, _, saver) = running();
    assert_eq!(start(&mut cluster, 200, saver), (Trust::Recent, Some(Standing::Complete)));
}

#[test]
fn copy_of_a_fenced_process_loads_as_stale() {
    let (mut cluster, member, saver) = running();
    cluster.apply(Command::Fence { member });
    assert!(!holds_all_its_copies(cluster.state.map(), member));
    assert_eq!(start(&mut cluster, 200, saver), (Trust::Recent, Some(Standing::Stale)));
}

#[test]
fn copy_of_an_earlier_lineage_is_stale() {
    let (mut cluster, _, saver) = running();
    cluster.index += 1;
    cluster.state.doubt(LogIndex(cluster.index));
    assert_eq!(start(&mut cluster, 200, saver), (Trust::Recent, Some(Standing::Stale)));
    let map = cluster.state.map();
    assert!(lineage_sum(map, |_| Some(Lineage(0))) < lineage_sum(map, |_| None));
}

#[test]
fn file_loads_only_once() {
    let (mut cluster, _, saver) = running();
    start(&mut cluster, 200, saver);
    assert_eq!(start(&mut cluster, 201, saver), (Trust::Used, None));
}

#[test]
fn file_of_another_cluster_does_not_load() {
    let (cluster, member, saver) = running();
    let map = cluster.state.map();
    let file = Provenance { cluster: ClusterId([9; 16]), generation: None, boots: &[saver] };
    let trust = Trust::of(file, map, Some(saver));
    assert_eq!((trust, trust.admit(map.vbucket(VB).unwrap(), member, Lineage(0), Epoch(0))), (Trust::Foreign, None));
}
