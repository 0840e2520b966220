//! Tests of nodes whose wall clocks differ or jump, with default settings. libfaketime shifts the wall clock of a node.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use broky_cluster_tests::launch::NodeSpec;

use crate::admin::{metric, report};
use crate::cluster::{Cluster, founders};
use crate::folder::{folder, replace};
use crate::node::{ServedNode, lone_node, serve};
use crate::process::{Process, command, run, until};

const WARNING: &str = "the wall clock of a node differs";

/// A wall clock that a test can set.
struct WallClock(PathBuf);

impl WallClock {
    fn new(name: &str, offset: &str) -> Self {
        let clock = Self(folder(name).join("offset"));
        clock.set(offset);
        clock
    }

    /// Sets the clock to the true time plus `offset`, such as `+30` or `-365d`.
    fn set(&self, offset: &str) {
        replace(self.0.to_str().unwrap(), format!("{offset}\n"));
    }

    /// The command of a node with this clock.
    fn serve(&self, spec: &NodeSpec) -> Command {
        let mut command = serve(spec);
        command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1").env("FAKETIME_TIMESTAMP_FILE", &self.0);
        command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command
    }

    fn spawn(&self, spec: &NodeSpec) -> ServedNode {
        ServedNode::of(spec, Process::start(&mut self.serve(spec)))
    }
}

fn retain(node: &ServedNode, key: &str, ttl: &str) {
    node.run(&["push", key, "--quiet", "--retain", "--ttl", ttl]).finish(format!("{key}\n").as_bytes()).with_code(0);
}

/// The number of messages that a new subscription gets.
fn count(node: &ServedNode, pattern: &str, from: &str) -> usize {
    let ended = node.run(&["sub", pattern, "--quiet", "--from", from, "--until-end"]).wait().with_code(0);
    ended.text().lines().count()
}

#[test]
#[ignore = "needs Debian's package faketime"]
fn requests_succeed_and_nodes_warn_when_one_clock_is_ahead() {
    let clock = WallClock::new("ahead", "+30");
    let spawn =
        |spec: &NodeSpec| if spec.name.as_deref() == Some("c") { clock.spawn(spec) } else { ServedNode::spawn(spec) };
    let cluster = Cluster::start_from(&founders(&["a", "b", "c"], &[]), spawn);
    for (at, node) in cluster.nodes.iter().enumerate() {
        let pattern = format!("k{at}.*");
        let responder = Process::start(&mut command(&["reply", &pattern, "--server", &node.address, "--", "cat"]));
        responder.until_said("subscribed to");
        for (number, asked) in cluster.nodes.iter().cycle().take(12).enumerate() {
            // The timeout is shorter than the difference of the clocks.
            let request = asked.run(&["request", &format!("k{at}.{number}"), "x", "--timeout", "20"]);
            assert_eq!(request.wait().with_code(0).stdout, b"x");
        }
    }
    for (node, skew) in cluster.nodes.iter().zip([0.0, 0.0, 30.0]) {
        node.process.until_said(WARNING);
        assert_eq!(node.stderr().matches(WARNING).count(), 1, "{}", node.stderr());
        assert!((metric(&node.admin, "broky_clock_skew_seconds ") - skew).abs() < 0.5);
        let status = run(&["status", "--admin", &node.admin]).with_code(0).text();
        assert!(status.contains("c is 30 s ahead of the other nodes"), "{status}");
    }
}

#[test]
#[ignore = "needs Debian's package faketime"]
fn node_that_restarts_with_a_wrong_clock_expires_nothing() {
    let specs = founders(&["a", "b", "c"], &[]);
    let mut cluster = Cluster::start_from(&specs, ServedNode::spawn);
    (0..8).for_each(|number| retain(&cluster.nodes[0], &format!("k{number}"), "1h"));
    cluster.kill(0);
    let clock = WallClock::new("restart", "+365d");
    cluster.nodes.push(clock.spawn(&specs[0]));
    cluster.until_ready();
    for node in &cluster.nodes {
        assert_eq!((count(node, "k*", "earliest"), count(node, "k*", "latest")), (8, 8));
    }
}

#[test]
#[ignore = "needs Debian's package faketime"]
fn jump_of_the_wall_clock_changes_no_time_to_live() {
    for (name, jump) in [("forward", "+365d"), ("back", "-365d")] {
        let clock = WallClock::new(name, "+0");
        let node = ServedNode::start_as(&mut clock.serve(&lone_node(&[])));
        node.groups(&["create", "g", "k*"]).with_code(0);
        retain(&node, "k.long", "1h");
        let pushed_at = Instant::now();
        retain(&node, "k.short", "3s");
        clock.set(jump);
        retain(&node, "k.later", "1h");
        until("the short message has expired", || (count(&node, "k.short", "earliest") == 0).then_some(()));
        assert!(pushed_at.elapsed() >= Duration::from_secs(3), "{jump}");
        assert_eq!((count(&node, "k*", "earliest"), count(&node, "k*", "latest")), (2, 2), "{jump}");
        let jobs = node.run(&["sub", "k*", "--group", "g", "--count", "2"]).wait().with_code(0).text();
        assert!(jobs.contains("k.long") && jobs.contains("k.later"), "{jump}: {jobs}");
    }
}

#[test]
#[ignore = "needs Debian's package faketime"]
fn jump_of_the_wall_clock_deletes_no_group() {
    let clock = WallClock::new("idle", "+0");
    let node = ServedNode::start_as(&mut clock.serve(&lone_node(&[])));
    node.groups(&["create", "g", "job", "--idle", "60s"]).with_code(0);
    node.push_lines("job", "x\n".repeat(100).as_bytes());
    node.until_group("backlog_messages", 100);
    clock.set("+365d");
    // Each turn of the group asks for its time without members.
    until("the clock has been a year ahead for 9 s", || {
        let age = report(&node.admin, "/groups")?["groups"][0]["oldest_seconds"].as_f64();
        (age.expect("the group exists") > 365.0 * 86_400.0 + 9.0).then_some(())
    });
    node.until_group("backlog_messages", 100);
}

#[test]
#[ignore = "needs Debian's package faketime"]
fn group_reads_new_jobs_after_a_seek_and_a_jump_back() {
    let clock = WallClock::new("seek", "+0");
    let node = ServedNode::start_as(&mut clock.serve(&lone_node(&[])));
    node.groups(&["create", "g", "job", "--backlog-max", "64KiB", "--when-full", "drop-oldest"]).with_code(0);
    node.groups(&["seek", "g", "--to", "10m"]).with_code(0);
    node.push_lines("job", b"before\n");
    node.until_group("backlog_messages", 1);
    node.until_group("is_stored", true);
    clock.set("-365d");
    // The group neither skips these jobs, nor stops at its limit as it does for history.
    (0..10).for_each(|_| node.push_lines("job", "x\n".repeat(100).as_bytes()));
    node.until_group("received_messages", 1_001);
}

#[test]
#[ignore = "needs Debian's package faketime"]
fn cron_time_follows_most_wall_clocks() {
    let names = ["a", "b", "c"];
    let clocks = names.map(|name| WallClock::new(&format!("cron-{name}"), "+0"));
    let spawn =
        |spec: &NodeSpec| clocks[names.iter().position(|it| spec.name.as_deref() == Some(it)).unwrap()].spawn(spec);
    let cluster = Cluster::start_from(&founders(&names, &[]), spawn);
    let output = |words: &[&str]| cluster.nodes[0].run(words).wait().with_code(0).text();
    // With this many queues, each node is likely to coordinate one.
    let queues = ["q1", "q2", "q3", "q4", "q5", "q6", "q7", "q8"];
    let is_scheduled = |queue: &str| output(&["jobs", queue, "--name", "n"]).contains(" scheduled ");
    for queue in queues {
        output(&["enqueue", queue, "x", "--create", "--name", "n", "--cron", "@daily", "--delay", "3h"]);
    }
    clocks[0].set("+8h");
    cluster.nodes[0].process.until_said(WARNING);
    assert!(queues.into_iter().all(is_scheduled));
    clocks[1].set("+8h");
    until("the runs are due", || (!queues.into_iter().any(is_scheduled)).then_some(()));
}
