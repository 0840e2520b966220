//! Tests of nodes that find each other by host names, as in Kubernetes: names that do not resolve yet, names with several
//! addresses, and load balancers.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;

use broky_cluster_tests::launch::NodeSpec;

use crate::admin::{get, is_ok, report, until_nodes, until_ready};
use crate::balancer::checking_service;
use crate::folder::folder;
use crate::node::{ServedNode, small_node};
use crate::process::{Process, until};

/// Describes nodes on hosts that only this test process uses. All hosts of one test have the same ports.
fn hosts(count: u8) -> Vec<NodeSpec> {
    let first = small_node("a");
    let host = |at| {
        let moved = |address: SocketAddr| SocketAddr::from(([127, 77, 0, at], address.port()));
        NodeSpec {
            client: NodeSpec::default().client,
            peer: moved(first.peer),
            admin: moved(first.admin),
            ..first.clone()
        }
    };
    (1..=count).map(host).collect()
}

fn named(name: &str, host: &NodeSpec, flags: &[&str]) -> NodeSpec {
    NodeSpec { name: Some(name.to_owned()), ..host.with(flags) }
}

#[test]
fn nodes_whose_names_do_not_resolve_form_a_cluster_and_return_at_other_addresses() {
    restart_at_other_addresses(|_| None);
}

#[test]
fn nodes_with_data_directories_return_at_other_addresses() {
    let data = folder("names");
    restart_at_other_addresses(|name| Some(data.join(name)));
}

/// Starts five nodes behind a load balancer, and restarts one after the other. `data_of` gives the data directory of a node.
fn restart_at_other_addresses(data_of: impl Fn(&str) -> Option<PathBuf>) {
    let (hosts, names) = (hosts(10), ["a", "b", "c", "d", "e"]);
    let service = checking_service(hosts.iter().map(|host| host.peer.to_string()).collect());
    let start = |name: &str, host: &NodeSpec| {
        // A part of a host name has 63 bytes at most. So this name fails without a request to a name server.
        let flags = ["--advertise", &name.repeat(64), "--join", &service, "--expect", "3"];
        ServedNode::spawn(&NodeSpec { data_dir: data_of(name), ..named(name, host, &flags) })
    };
    let mut nodes: Vec<_> = names.iter().zip(&hosts).map(|(name, host)| start(name, host)).collect();
    hosts[..5].iter().for_each(|host| until_ready(host.admin));
    for (at, name) in names.iter().enumerate() {
        until("the node may stop", || is_ok(hosts[at].admin, &format!("/nodes/{name}/can-stop")).then_some(()));
        drop(nodes.remove(0));
        nodes.push(start(name, &hosts[5 + at]));
        until_ready(hosts[5 + at].admin);
    }
    until_nodes(hosts[5].admin, &names.map(|name| (name, "alive")));
}

#[test]
fn waiting_node_names_a_published_address_that_cannot_be_reached() {
    let hosts = hosts(3);
    let nowhere = &hosts[2].peer.ip().to_string();
    let join = hosts[0].peer.to_string();
    let founding = ["--join", &join, "--expect", "2"];
    let first = ServedNode::spawn(&named("a", &hosts[0], &founding));
    let second = ServedNode::spawn(&named("b", &hosts[1], &[&founding[..], &["--advertise", nowhere]].concat()));
    let cause =
        format!("node b publishes {}, which refuses connections (if it runs, check its --advertise)", hosts[2].peer);
    until("a says why it waits", || {
        (first.stderr().contains(&cause) && get(hosts[0].admin, "/readyz").contains(&cause)).then_some(())
    });
    drop((first, second));

    let _first = ServedNode::spawn(&named("a", &hosts[0], &[]));
    let second = ServedNode::spawn(&named("b", &hosts[1], &["--join", &join, "--advertise", nowhere]));
    let cause = format!("a connection from the raft leader to {}", hosts[2].peer);
    until("b says why it waits", || {
        (second.stderr().contains(&cause) && get(hosts[1].admin, "/readyz").contains(&cause)).then_some(())
    });
}

#[test]
fn node_that_publishes_the_name_of_another_node_does_not_take_its_place() {
    let (hosts, names) = (hosts(4), ["a", "b", "c"]);
    let join = hosts[0].peer.to_string();
    let flags = ["--join", &join, "--expect", "3", "--advertise"];
    let start = |name, host, published: &str| {
        ServedNode::spawn(&named(name, host, &[&flags[..], &[&published.repeat(64)]].concat()))
    };
    let _nodes: Vec<_> = names.iter().zip(&hosts).map(|(name, host)| start(name, host, name)).collect();
    hosts[..3].iter().for_each(|host| until_ready(host.admin));
    let leader = until("a node leads", || {
        Some(report(hosts[0].admin, "/status")?["cluster"]["raft"]["leader"].as_str()?.to_owned())
    });
    let copy = start("d", &hosts[3], &leader);
    copy.process.until_said("a connection from the raft leader");
    // Raft does not reach d, so d never gets a vote. The other nodes still reach the leader.
    for host in &hosts[..3] {
        let cluster = until("the node knows d", || {
            Some(report(host.admin, "/status")?["cluster"].take())
                .filter(|it| it["raft"]["learners"] == serde_json::json!(["d"]))
        });
        assert!(cluster["nodes"].as_array().unwrap().iter().all(|it| it["name"] == "d" || it["liveness"] == "alive"));
    }
}

#[test]
#[ignore = "needs root, to give the nodes their own /etc/hosts"]
fn join_uses_every_address_of_a_name() {
    let hosts = hosts(4);
    // The first address of the name is stale: the system accepts connections there, but no node answers.
    let _stale = TcpListener::bind(hosts[0].peer).unwrap();
    let ips: Vec<_> = hosts.iter().map(|host| host.peer.ip().to_string()).collect();
    let file = folder("names").join("hosts").to_str().unwrap().to_owned();
    std::fs::write(&file, ips.join(" nodes\n") + " nodes\n").unwrap();
    let (join, names) = (format!("nodes:{}", hosts[0].peer.port()), ["a", "b", "c"]);
    let start = |(name, host)| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\"", &file]);
        command
            .arg(env!("CARGO_BIN_EXE_broky"))
            .args(named(name, host, &["--join", &join, "--expect", "3"]).arguments());
        Process::start(command.env("RESOLV_MULTI", "on"))
    };
    let _nodes: Vec<_> = names.into_iter().zip(&hosts[1..]).map(start).collect();
    until_nodes(hosts[1].admin, &names.map(|name| (name, "alive")));
}
