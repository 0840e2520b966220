//! Tests of nodes that find each other by host names, as in Kubernetes: names that do not resolve yet, names with several
//! addresses, and load balancers.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use crate::cluster::{free, http, status, until_nodes};
use crate::process::{Process, command, until};
use crate::secure::Folder;

/// The addresses of a host that only this test process uses. All hosts of one test have the same ports.
struct Host {
    peer: String,
    admin: String,
}

fn hosts(count: u8) -> Vec<Host> {
    let ports: Vec<u16> = free(2).iter().map(|address| address.parse::<SocketAddr>().unwrap().port()).collect();
    let host = |at| Host { peer: format!("127.77.0.{at}:{}", ports[0]), admin: format!("127.77.0.{at}:{}", ports[1]) };
    (1..=count).map(host).collect()
}

fn arguments<'a>(name: &'a str, host: &'a Host, flags: &[&'a str]) -> Vec<&'a str> {
    let node = ["serve", "--name", name, "--workers", "4", "--memory", "64MiB", "--vbuckets", "16"];
    let ports = ["--listen", "127.0.0.1:0", "--peer-listen", &host.peer, "--admin-listen", &host.admin];
    [&node[..], &ports, flags].concat()
}

fn serve(name: &str, host: &Host, flags: &[&str]) -> Process {
    Process::start(&mut command(&arguments(name, host, flags)))
}

fn readiness(host: &Host) -> String {
    http(&host.admin, "GET /readyz HTTP/1.0\r\n\r\n")
}

fn until_ready(host: &Host) {
    until("the node is ready", || readiness(host).contains(" 200 ").then_some(()));
}

/// Forwards each connection to the next of `backends` that listens. Its threads end with the test process.
fn load_balancer(backends: Vec<String>) -> String {
    let address = free(1).remove(0);
    let listener = TcpListener::bind(&address).unwrap();
    std::thread::spawn(move || {
        let mut turns = backends.iter().cycle();
        for near in listener.incoming().map_while(Result::ok) {
            let Some(far) = turns.by_ref().take(backends.len()).find_map(|to| TcpStream::connect(to).ok()) else {
                continue;
            };
            for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(std::net::Shutdown::Both);
                });
            }
        }
    });
    address
}

#[test]
fn nodes_whose_names_do_not_resolve_form_a_cluster_and_return_at_other_addresses() {
    restart_at_other_addresses(|_| Vec::new());
}

#[test]
fn nodes_with_data_directories_return_at_other_addresses() {
    let folder = Folder::new();
    restart_at_other_addresses(|name| vec![format!("--data-dir={}", folder.file(name))]);
}

/// Starts five nodes behind a load balancer, and restarts one after the other. `flags_of` gives further flags of a node.
fn restart_at_other_addresses(flags_of: impl Fn(&str) -> Vec<String>) {
    let (hosts, names) = (hosts(10), ["a", "b", "c", "d", "e"]);
    let service = load_balancer(hosts.iter().map(|host| host.peer.clone()).collect());
    let start = |name: &str, host: &Host| {
        // A part of a host name has 63 bytes at most. So this name fails without a request to a name server.
        let flags = ["--advertise", &name.repeat(64), "--join", &service, "--expect", "3"];
        Process::start(command(&arguments(name, host, &flags)).args(flags_of(name)))
    };
    let mut nodes: Vec<Process> = names.iter().zip(&hosts).map(|(name, host)| start(name, host)).collect();
    hosts[..5].iter().for_each(until_ready);
    for (at, name) in names.iter().enumerate() {
        let may_stop = format!("GET /nodes/{name}/can-stop HTTP/1.0\r\n\r\n");
        until("the node may stop", || http(&hosts[at].admin, &may_stop).contains(" 200 ").then_some(()));
        drop(nodes.remove(0));
        nodes.push(start(name, &hosts[5 + at]));
        until_ready(&hosts[5 + at]);
    }
    until_nodes(&hosts[5].admin, &names.map(|name| (name, "alive")));
}

#[test]
fn waiting_node_names_a_published_address_that_cannot_be_reached() {
    let hosts = hosts(3);
    let (nowhere, _) = hosts[2].peer.split_once(':').unwrap();
    let founding = ["--join", &hosts[0].peer, "--expect", "2"];
    let first = serve("a", &hosts[0], &founding);
    let second = serve("b", &hosts[1], &[&founding[..], &["--advertise", nowhere]].concat());
    let cause =
        format!("node b publishes {}, which refuses connections (if it runs, check its --advertise)", hosts[2].peer);
    until("a says why it waits", || {
        (first.stderr().contains(&cause) && readiness(&hosts[0]).contains(&cause)).then_some(())
    });
    drop((first, second));

    let _first = serve("a", &hosts[0], &[]);
    let second = serve("b", &hosts[1], &["--join", &hosts[0].peer, "--advertise", nowhere]);
    let cause = format!("a connection from the raft leader to {}", hosts[2].peer);
    until("b says why it waits", || {
        (second.stderr().contains(&cause) && readiness(&hosts[1]).contains(&cause)).then_some(())
    });
}

#[test]
fn node_that_publishes_the_name_of_another_node_does_not_take_its_place() {
    let (hosts, names) = (hosts(4), ["a", "b", "c"]);
    let flags = ["--join", &hosts[0].peer, "--expect", "3", "--advertise"];
    let start = |name, host, published: &str| serve(name, host, &[&flags[..], &[&published.repeat(64)]].concat());
    let _nodes: Vec<Process> = names.iter().zip(&hosts).map(|(name, host)| start(name, host, name)).collect();
    hosts[..3].iter().for_each(until_ready);
    let leader =
        until("a node leads", || Some(status(&hosts[0].admin)?["cluster"]["raft"]["leader"].as_str()?.to_owned()));
    let copy = start("d", &hosts[3], &leader);
    until("d waits", || copy.stderr().contains("a connection from the raft leader").then_some(()));
    // Raft does not reach d, so d never gets a vote. The other nodes still reach the leader.
    for host in &hosts[..3] {
        let cluster = until("the node knows d", || {
            Some(status(&host.admin)?["cluster"].take()).filter(|it| it["raft"]["learners"] == serde_json::json!(["d"]))
        });
        assert!(cluster["nodes"].as_array().unwrap().iter().all(|it| it["name"] == "d" || it["liveness"] == "alive"));
    }
}

#[test]
#[ignore = "needs root, to give the nodes their own /etc/hosts"]
fn join_uses_every_address_of_a_name() {
    let hosts = hosts(4);
    // The first address of the name is stale: the system accepts connections there, but no node answers.
    let _stale = TcpListener::bind(&hosts[0].peer).unwrap();
    let (ips, ports): (Vec<_>, Vec<_>) = hosts.iter().map(|host| host.peer.split_once(':').unwrap()).unzip();
    let file = format!("{}/hosts-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::write(&file, ips.join(" nodes\n") + " nodes\n").unwrap();
    let (join, names) = (format!("nodes:{}", ports[0]), ["a", "b", "c"]);
    let start = |(name, host)| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\"", &file]);
        command.arg(env!("CARGO_BIN_EXE_broky")).args(arguments(name, host, &["--join", &join, "--expect", "3"]));
        Process::start(command.env("RESOLV_MULTI", "on"))
    };
    let _nodes: Vec<Process> = names.into_iter().zip(&hosts[1..]).map(start).collect();
    until_nodes(&hosts[1].admin, &names.map(|name| (name, "alive")));
    std::fs::remove_file(file).unwrap();
}
