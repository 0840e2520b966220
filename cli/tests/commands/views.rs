//! Tests that all views for operators agree about groups, and about a node's memory.

use serde_json::Value;

use crate::admin::{get, json, metric};
use crate::node::ServedNode;
use crate::process::{Process, until};

fn text(node: &ServedNode, args: &[&str]) -> String {
    node.operate(args).with_code(0).text()
}

fn failing_worker(node: &ServedNode, flags: &[&str]) -> Process {
    Process::start(node.command(&["work", "mail"]).args(flags).args(["--", "/bin/sh", "-c", "exit 1"]))
}

#[test]
fn all_views_show_the_lag_of_a_group_and_hide_its_subscription() {
    let node = ServedNode::start();
    let _member = node.subscribe(&["job.*", "--group", "mail", "--ack", "manual", "--credit", "3", "--format", "json"]);
    node.until_members(1);
    node.push_lines("job.a", "x\n".repeat(503).as_bytes());
    until("the group has read all", || {
        (json(&["groups"], &node.admin)["groups"][0]["lag_messages"] == 500).then_some(())
    });
    let overview = get(&node.admin, "/overview");
    let overview: Value = serde_json::from_str(overview.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(overview["groups"][0]["lag_messages"], 500);
    assert_eq!(metric(&node.admin, "broky_group_lag_messages{group=\"mail\"}"), 500.0);
    let top = text(&node, &["top", "--once"]);
    let row = top.lines().find(|line| line.starts_with("mail ")).unwrap();
    assert!(row.split_whitespace().nth(1) == Some("500") && !top.contains("no subscriber is behind"), "{top}");
    let explained = text(&node, &["explain", "job.a"]);
    assert!(explained.contains("mail: 500 messages behind") && !explained.contains("group mail"), "{explained}");
    assert_eq!(json(&["subscribers"], &node.admin)["subscribers"], serde_json::json!([]));
    node.stop();
}

#[test]
fn top_counts_only_the_dead_letters_that_a_queue_has() {
    let node = ServedNode::start();
    let _worker = failing_worker(&node, &["--max-attempts", "1"]);
    node.until_members(1);
    node.push_lines("mail", b"a\n");
    node.until_group("dead_messages", 1);
    node.run(&["jobs", "mail", "--state", "dead", "--delete"]).wait().with_code(0);
    node.until_group("dead_messages", 0);
    let top = text(&node, &["top", "--once"]);
    let row = top.lines().find(|line| line.starts_with("mail ")).unwrap();
    assert_eq!(row.split_whitespace().nth(6), Some("0"), "{top}");
}

#[test]
fn query_for_keda_omits_jobs_that_await_a_retry() {
    let node = ServedNode::start();
    let _worker = failing_worker(&node, &["--backoff", "1h", "--backoff-max", "1h"]);
    node.until_members(1);
    node.push_lines("mail", b"a\n");
    node.until_group("delayed_messages", 1);
    let page = include_str!("../../../docs/kubernetes.md");
    let query = page.lines().find_map(|line| line.trim().strip_prefix("query: max(")?.strip_suffix(')')).unwrap();
    let term = |text: &str| match text.strip_prefix('-') {
        Some(name) => -metric(&node.admin, name),
        None => metric(&node.admin, text),
    };
    assert_eq!(query.replace(" - ", " + -").split(" + ").map(term).sum::<f64>(), 0.0);
}

#[test]
fn explain_matches_all_patterns_and_key_partitions_of_a_group() {
    let node = ServedNode::start();
    let (name, patterns) = ("g".repeat(128), (10..40).map(|number| format!("k{number}")).collect::<Vec<_>>());
    let patterns: Vec<_> = patterns.iter().map(String::as_str).collect();
    let _member = node.subscribe(&[&patterns[..], &["--group", &name, "--partition", "p"]].concat());
    node.until_members(1);
    for (key, partition, groups) in [("k39", "p", 1), ("k39", "q", 0), ("k40", "p", 0)] {
        let explained = json(&["explain", key, "--partition", partition], &node.admin);
        assert_eq!(explained["groups"].as_array().unwrap().len(), groups, "{key} in {partition}: {explained}");
    }
    node.stop();
}

#[test]
fn status_and_metrics_show_the_oldest_message_and_the_retained_values() {
    let node = ServedNode::start_with(&["--memory", "96MiB"]);
    node.run(&["push", "k", "--retain", "--chunk", "whole"]).finish(&vec![b'x'; 100_000]).with_code(0);
    let age =
        until("it is a second old", || Some(metric(&node.admin, "broky_log_oldest_seconds ")).filter(|age| *age > 1.0));
    node.push_lines("newer", b"x\n");
    let storage = &node.status()["storage"];
    assert!((age..age + 60.0).contains(&storage["oldest_message_seconds"].as_f64().unwrap()), "{storage}");
    let [used, max] = ["broky_retained_bytes ", "broky_retained_max_bytes "].map(|name| metric(&node.admin, name));
    assert!((100_000.0..101_000.0).contains(&used) && used < max && storage["retained_bytes"] == used, "{storage}");
    let status = text(&node, &["status"]);
    for words in ["backlogs       0 B of 32.0 MiB", "retained       9", "oldest message "] {
        assert!(status.contains(words), "{status}");
    }
    node.stop();
}

#[test]
fn status_names_evicted_and_rejected_values() {
    let node = ServedNode::start_with(&["--memory", "16MiB", "--workers", "1"]);
    let write = |key: &str, flags: &[&str], code| {
        let args = [&["push", key, "--retain", "--chunk", "whole"], flags].concat();
        node.run(&args).finish(&vec![b'x'; 1_000_000]).with_code(code);
    };
    (0..10).for_each(|number| write(&format!("result.{number}"), &["--evictable"], 0));
    until("two are evicted", || (metric(&node.admin, "broky_evicted_values_total ") >= 2.0).then_some(()));
    let status = until("values give way", || Some(text(&node, &["status"])).filter(|it| it.contains("give way")));
    assert!(["well: ", "give way, and now last", "raise --memory"].iter().all(|it| status.contains(it)), "{status}");
    (0..4).for_each(|number| write(&format!("setting.{number}"), &[], 0));
    write("setting.4", &[], 1);
    let outlook =
        until("the node is full", || Some(node.status()["outlook"].take()).filter(|it| it["state"] == "full"));
    assert!(outlook["evicted_after_seconds"].is_number(), "{outlook}");
    assert!(outlook["action"].as_str().unwrap().starts_with("remove values"), "{outlook}");
    node.stop();
}
