//! Tests of cluster events, which broky publishes as messages with `!system` keys.

use serde_json::Value;

use crate::admin::json;
use crate::cluster::Cluster;
use crate::process::{Process, command};

/// The dead node is the leader of the vbucket that events belong to. So no node can publish its death at once.
#[test]
fn death_of_the_node_that_publishes_events_is_a_message() {
    let names = ["a", "b", "c"];
    let mut cluster = Cluster::start(&names);
    cluster.until_replicated();
    let explained = json(&["explain", "!system/events/node-died", "--partition", "!system/events"], cluster.admin(0));
    let leader = names.iter().position(|name| explained["leader"] == *name).unwrap();
    let server = cluster.nodes[(leader + 1) % names.len()].address.clone();
    let sub = ["sub", "!system/events/node-died", "--count", "1", "--server", &server];
    let reader = Process::start(&mut command(&sub));
    reader.until_said("subscribed to");
    cluster.kill(leader);
    let event: Value = serde_json::from_slice(&reader.wait().with_code(0).stdout).unwrap();
    assert_eq!((&event["event"], &event["node"]), (&"node-died".into(), &names[leader].into()), "{event}");
}
