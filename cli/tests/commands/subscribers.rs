//! Tests of `broky subscribers`, of `broky explain`, and of a cluster's metrics.

use std::fmt::Write as _;

use serde_json::Value;

use crate::admin::{get, json, metric, until_metric};
use crate::cluster::Cluster;
use crate::node::ServedNode;
use crate::process::{Process, Signal, command, run, until};

#[test]
fn reader_that_stands_still_is_listed_with_its_lag() {
    const BEHIND: u64 = 20_000;
    let node = ServedNode::start();
    let mut reader = node.subscribe(&["lag.*", "--name", "sleeper", "--quiet"]);
    node.push_lines("lag.a", b"first\n");
    let subscriber = || json(&["subscribers"], &node.admin)["subscribers"][0].clone();
    until("the first message is taken", || (subscriber()["delivered_messages"] == 1).then_some(()));
    reader.stop();
    let mut lines = String::new();
    (0..BEHIND).for_each(|number| writeln!(lines, "{number}").unwrap());
    node.push_lines("lag.a", lines.as_bytes());
    node.push_lines("other", b"not for it\n");
    let near = |lag: f64| (BEHIND as f64 * 0.99..=BEHIND as f64 * 1.01).contains(&lag);
    let listed = subscriber();
    assert!(near(listed["lag_messages"].as_f64().unwrap()), "{listed}");
    assert_eq!((&listed["name"], &listed["patterns"][0]), (&"sleeper".into(), &"lag.*".into()), "{listed}");
    assert!(listed["lag_seconds"].as_f64().unwrap() > 0.0 && listed["address"].is_string(), "{listed}");
    assert!(near(metric(&node.admin, "broky_delivery_lag_messages ")));
    assert!(metric(&node.admin, "broky_delivery_lag_seconds ") > 0.0);
    let overview = get(&node.admin, "/overview");
    let overview: Value = serde_json::from_str(overview.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert!(near(overview["slowest"][0]["lag_messages"].as_f64().unwrap()), "{overview}");
    let top = run(&["top", "--once", "--admin", &node.admin]).with_code(0).text();
    let row = top.lines().find(|line| line.starts_with("sleeper")).unwrap();
    let lag = row.split_whitespace().nth(2).unwrap().parse().unwrap();
    assert!(near(lag) && top.lines().any(|line| line.ends_with(" turn")), "{top}");
    reader.signal(Signal::CONT);
    assert!(reader.read(b"first\n".len() + lines.len()).ends_with(lines.as_bytes()));
    until("it catches up", || (subscriber()["lag_messages"] == 0).then_some(()));
    reader.signal(Signal::TERM);
    node.stop();
}

#[test]
fn any_node_lists_the_subscribers_of_all() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    let server = cluster.nodes[1].address.clone();
    let _reader = Process::start(&mut command(&["sub", "k", "--name", "reader", "--server", &server]));
    until("another node lists it", || {
        let list = json(&["subscribers"], cluster.admin(0));
        let subscriber = &list["subscribers"][0];
        (subscriber["name"] == "reader" && subscriber["node"] == "b").then_some(())
    });
    let text = run(&["subscribers", "--admin", cluster.admin(2)]).with_code(0).stdout;
    assert!(String::from_utf8(text).unwrap().contains("reader"));
}

#[test]
fn name_of_the_client_is_the_default_for_subscriptions_and_members() {
    let node = ServedNode::start();
    let start = |args: &[&str]| Process::start(node.command(args).env("BROKY_CLIENT_NAME", "büro\n100%"));
    let _readers = [start(&["sub", "k"]), start(&["sub", "k", "--group", "g"])];
    until("the subscriber has the name", || {
        (json(&["subscribers"], &node.admin)["subscribers"][0]["name"] == "büro\n100%").then_some(())
    });
    node.until_members(1);
    assert_eq!(json(&["groups"], &node.admin)["groups"][0]["members"][0]["name"], "büro\n100%");
}

#[test]
fn explain_shows_who_gets_a_message() {
    let node = ServedNode::start();
    let _readers = [node.subscribe(&["log.*", "--name", "logs"]), node.subscribe(&["other", "--name", "others"])];
    node.push_lines("log.a", b"one\ntwo\n");
    let explain = |key: &str| {
        let out = run(&["explain", key, "--admin", &node.admin]).with_code(0).stdout;
        String::from_utf8(out).unwrap()
    };
    let first = node.run(&["sub", "log.a", "--from", "earliest", "--count", "1", "--format", "%o"]).wait();
    let first: u64 = first.with_code(0).text().trim().parse().unwrap();
    let both = format!("offsets {first} to {}", first + 1);
    let text = until("the log has both", || Some(explain("log.a")).filter(|text| text.contains(&both)));
    assert!(text.contains("leader") && text.contains("logs: ") && !text.contains("others"), "{text}");
    assert!(explain("nothing").contains("none matches this key"), "{text}");
    let offset = || json(&["explain", "log.a"], &node.admin)["subscribers"][0]["offset"].take();
    until("the subscriber has both", || (offset() == first + 2).then_some(()));
    node.stop();
}

#[test]
fn metrics_tell_of_the_cluster() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    let admin = cluster.admin(0).to_owned();
    let under_replicated = "broky_cluster_vbuckets{fault=\"under_replicated\"}";
    until_metric(&admin, under_replicated, 0.0);
    until_metric(&admin, "broky_cluster_nodes{state=\"alive\"}", 3.0);
    until_metric(&admin, "broky_cluster_replicas_in_sync ", 48.0);
    until_metric(&admin, "broky_ready ", 1.0);
    cluster.kill(2);
    until_metric(&admin, "broky_cluster_nodes{state=\"dead\"}", 1.0);
    until_metric(&admin, under_replicated, 16.0);
    until_metric(&admin, "broky_raft_has_leader ", 1.0);
}
