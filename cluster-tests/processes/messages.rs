//! Tests of `/messages`, which shows messages to operators.

use serde_json::Value;

use crate::admin::http;
use crate::cluster::Cluster;
use crate::node::ServedNode;
use crate::process::{Process, command, until};
use crate::tls::Folder;

const OWN_HOST: &str = "host: localhost\r\n";

/// The status and the body of an answer.
fn ask(admin: &str, query: &str, headers: &str) -> (u16, String) {
    let answer = http(admin, &format!("GET /messages?{query} HTTP/1.0\r\n{headers}\r\n"));
    (answer[9..12].parse().unwrap(), answer.split_once("\r\n\r\n").unwrap().1.to_owned())
}

/// Waits for a complete search, and returns its messages.
fn found(admin: &str, query: &str) -> Vec<Value> {
    until("the search is complete", || {
        let (status, body) = ask(admin, query, OWN_HOST);
        assert_eq!(status, 200, "{body}");
        let answer: Value = serde_json::from_str(&body).unwrap();
        (answer["is_complete"] == true).then(|| answer["messages"].as_array().unwrap().clone())
    })
}

fn payloads(admin: &str, query: &str) -> Vec<String> {
    found(admin, query).iter().map(|message| message["payload"]["text"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn any_node_finds_the_newest_messages_of_all_nodes_once() {
    let cluster = Cluster::start_with(&["a", "b", "c"], &["--replicas", "2"]);
    let server = cluster.nodes[0].address.clone();
    let push = |key: &str, lines: &str| {
        Process::start(&mut command(&["push", key, "--server", &server])).finish(lines.as_bytes()).with_code(0);
    };
    (0..12).for_each(|number| push(&format!("job.{number}"), &format!("{number}a\n{number}b\n")));
    // A search must pass these 4 MB in many steps. The lines are long, because a node searches for only one second, and
    // a debug build on a busy machine needs longer for many short lines.
    push("other", &(format!("{}\n", "x".repeat(999)).repeat(4_000) + "newer\nnewer\n"));
    for ServedNode { admin, .. } in &cluster.nodes {
        assert_eq!(payloads(admin, "pattern=job.*&limit=5"), ["11b", "11a", "10b", "10a", "9b"]);
        assert_eq!(payloads(admin, "pattern=job.*&limit=100").len(), 24);
        assert_eq!(payloads(admin, "pattern=*&limit=2"), ["newer", "newer"]);
    }
}

#[test]
fn retained_values_are_found_after_their_messages_are_evicted() {
    let node = ServedNode::start_with(&["--memory", "16MiB", "--vbuckets", "16"]);
    for line in ["price.tea=1\n", "price.milk=2\n", "price.tea=3\n", "other=4\n"] {
        node.run(&["push", "--keyed==", "--retain"]).finish(line.as_bytes()).with_code(0);
    }
    node.run(&["push", "price.old", "--retain", "--ttl", "1ms"]).finish(b"5\n").with_code(0);
    node.run(&["push", "--keyed=="]).finish(&flood()).with_code(0);
    assert_eq!(payloads(&node.admin, "pattern=price.*"), [""; 0]);
    assert_eq!(payloads(&node.admin, "pattern=price.*&from=retained"), ["3", "2"]);
    assert_eq!(payloads(&node.admin, "pattern=price.*&from=retained&limit=1"), ["3"]);
    node.stop();
}

/// Lines of about 25 MB with many keys.
fn flood() -> Vec<u8> {
    (0..1_000).flat_map(|number| format!("flood.{number}={}\n", "x".repeat(25_000)).into_bytes()).collect()
}

#[test]
fn huge_and_binary_payloads_are_cut() {
    let node = ServedNode::start();
    for byte in [b'x', 0xff] {
        node.run(&["push", "big", "--chunk", "whole"]).finish(&vec![byte; 500_000]).with_code(0);
    }
    let messages = found(&node.admin, "pattern=big");
    for (message, start) in messages.iter().zip(["ff ff", "xx"]) {
        let (payload, text) = (&message["payload"], message["payload"]["text"].as_str().unwrap());
        assert!(payload["bytes"] == 500_000 && payload["is_cut"] == true, "{payload}");
        assert!(text.starts_with(start) && text.len() <= 4_096, "{text}");
    }
    assert_eq!(messages.len(), 2);
    node.stop();
}

#[test]
fn wrong_parameters_and_foreign_pages_are_rejected() {
    let node = ServedNode::start();
    for (query, headers, status, words) in [
        ("", OWN_HOST, 400, "pattern"),
        ("pattern=a%5C", OWN_HOST, 400, "pattern"),
        ("pattern=a&from=oldest", OWN_HOST, 400, "from"),
        ("pattern=a&limit=0", OWN_HOST, 400, "limit"),
        ("pattern=a&limit=101", OWN_HOST, 400, "limit"),
        ("pattern=a", "host: foreign.example\r\n", 403, "Host"),
        ("pattern=a", "host: localhost\r\norigin: http://foreign.example\r\n", 403, "Origin"),
        ("pattern=a", "host: localhost\r\nsec-fetch-site: cross-site\r\n", 403, "another site"),
    ] {
        let answer = ask(&node.admin, query, headers);
        assert!(answer.0 == status && answer.1.contains(words), "{query} with {headers}: {answer:?}");
    }
    node.stop();
}

#[test]
fn viewer_on_loopback_needs_an_identity_at_a_node_with_tls() {
    let folder = Folder::new();
    let node = folder.serve(&[]);
    assert_eq!(ask(&node.admin, "pattern=*", OWN_HOST).0, 401, "with TLS, clients need a certificate");
    node.stop();
}
