//! Tests of the shares of users.

use broky_cluster_tests::launch::NodeSpec;

use crate::admin::{ADMIN_TOKEN, get, metric, report, until_metric};
use crate::backups::new_file;
use crate::cluster::Cluster;
use crate::folder::{folder, replace};
use crate::node::{ServedNode, lone_node, refused_node};
use crate::process::{Ended, Process, command, run, until};
use crate::tls::{Folder, assert_says};

const USED: &str = r#"broky_share_bytes{user="shop"} "#;
const MAX: &str = r#"broky_share_max_bytes{user="shop"} "#;
/// A share applies to every writer of its keys and groups, so most tests need no token.
const ANYONE: &str = "[anonymous]\npush = ['*']\nsubscribe = ['*']\ngroups = ['*']\n";

fn access_with(share: &str) -> String {
    format!("{ANYONE}[users.shop]\ncertificate = 'shop'\npush = ['shop.*']\ngroups = ['shop.*']\nshare = '{share}'\n")
}

/// Enqueues jobs of 100 KB.
fn enqueue(node: &ServedNode, queue: &str, jobs: usize) -> Ended {
    let lines = format!("{}\n", "x".repeat(100_000)).repeat(jobs);
    node.run(&["enqueue", queue, "--create"]).finish(lines.as_bytes())
}

/// Enqueues jobs until the queue rejects one. Returns that rejection.
fn fill(node: &ServedNode, queue: &str) -> Ended {
    until("the queue is full", || Some(enqueue(node, queue, 1)).filter(|it| it.stderr.contains("backlog is full")))
}

/// Writes a value of 200 KB.
fn retain(node: &ServedNode, key: &str, flags: &[&str]) -> Ended {
    node.run(&[&["push", key, "--retain"], flags].concat()).finish(&vec![b'x'; 200_000])
}

#[test]
fn share_keeps_its_room_beside_full_queues_and_loses_nothing_by_a_change() {
    let files = Folder::new();
    let access = files.file("access.toml");
    replace(&access, access_with("4MiB"));
    let flags = ["--access", &access, "--memory", "16MiB", "--save-on-stop"];
    let spec = NodeSpec { data_dir: Some(folder("shares")), ..lone_node(&flags) };
    let start = || ServedNode::start_from(&spec);
    let node = start();
    retain(&node, "shop.result", &["--evictable"]).with_code(0);
    enqueue(&node, "games.0", 35).with_code(0);
    (1..4).for_each(|number| drop(fill(&node, &format!("games.{number}"))));
    (0..17).for_each(|number| drop(retain(&node, &format!("result.{number}"), &["--evictable"]).with_code(0)));
    let create = node.groups(&["create", "shop.mail", "--queue", "--backlog-max", "5MiB"]);
    assert_says(&create, "the share of shop has 4194304 bytes");
    enqueue(&node, "shop.mail", 35).with_code(0);
    retain(&node, "shop.value", &[]).with_code(0);
    node.stop();

    let node = start();
    assert!(metric(&node.admin, USED) > 3_700_000.0);
    replace(&access, access_with("5MiB"));
    node.process.until_said("the shares add up to");
    assert_eq!(metric(&node.admin, MAX), 4_194_304.0);
    replace(&access, access_with("1MiB"));
    until_metric(&node.admin, MAX, 1_048_576.0);
    until("the worker has the new share", || (metric(&node.admin, USED) > 3_700_000.0).then_some(()));
    assert_says(&enqueue(&node, "shop.mail", 1), "the share of shop (1048576 bytes) is full");
    assert_says(&retain(&node, "shop.more", &[]), "the share of shop (1048576 bytes) is full");
    replace(&access, ANYONE);
    until("the value is in the common room", || (metric(&node.admin, "broky_retained_bytes ") > 0.0).then_some(()));
    assert_eq!(node.values("shop.*", "%k"), ["shop.result", "shop.value"]);
    assert!(get(&node.address, "/v1/groups/shop.mail/counts").contains(r#""waiting":35"#));
}

#[test]
fn full_share_stays_full_after_the_death_of_its_coordinator() {
    let files = Folder::new();
    let access = files.file("access.toml");
    replace(&access, access_with("1MiB"));
    let mut cluster =
        Cluster::start_with(&["a", "b", "c"], &["--access", &access, "--workers", "4", "--memory", "64MiB"]);
    cluster.until_replicated();
    retain(&cluster.nodes[0], "shop.value", &[]).with_code(0);
    let used = |node: &ServedNode| metric(&node.admin, USED);
    until("all nodes count the value", || cluster.nodes.iter().all(|it| used(it) > 200_000.0).then_some(()));
    enqueue(&cluster.nodes[0], "shop.mail", 8).with_code(0);
    until("all nodes count the jobs", || cluster.nodes.iter().all(|it| used(it) > 1_000_000.0).then_some(()));
    let path = "/explain?key=x&partition=!system/group/shop.mail";
    let coordinator = until("the node names the leader", || report(cluster.admin(0), path))["leader"].take();
    cluster.kill(["a", "b", "c"].iter().position(|name| coordinator == *name).unwrap());
    let node = &cluster.nodes[0];
    for rejected in [fill(node, "shop.mail"), retain(node, "shop.more", &[])] {
        assert_says(&rejected, "the share of shop (1048576 bytes) is full");
    }
    assert!(cluster.nodes.iter().all(|it| used(it) <= 1_048_576.0));
    enqueue(node, "games", 1).with_code(0);
    let mut delete = command(&["groups", "delete", "shop.mail", "--admin", &node.admin]);
    Process::start(delete.env("BROKY_ADMIN_TOKEN", ADMIN_TOKEN)).wait().with_code(0);
    until("the room is free again", || cluster.nodes.iter().all(|it| used(it) < 202_000.0).then_some(()));
    retain(node, "shop.more", &[]).with_code(0);
}

#[test]
fn backup_of_a_full_share_restores_whole() {
    let files = Folder::new();
    let access = files.file("access.toml");
    replace(&access, access_with("256KiB").replace("subscribe = [", "subscribe = ['!system*', "));
    let start = || ServedNode::start_with(&["--access", &access, "--memory", "16MiB"]);
    let lines =
        |count: usize| (0..count).map(|it| format!("{{\"key\":\"shop.{it}\",\"payload\":\"v\",\"retain\":true}}\n"));
    let push_values =
        |node: &ServedNode, count| node.run(&["push", "--json"]).finish(lines(count).collect::<String>().as_bytes());
    let enqueue =
        |node: &ServedNode, queue, jobs| node.run(&["enqueue", queue, "--create"]).finish(&b"j\n".repeat(jobs));
    let [of_values, of_queues] = [start(), start()];
    assert_says(&push_values(&of_values, 1_000), "is full");
    push_values(&of_queues, 100).with_code(0);
    enqueue(&of_queues, "shop.a", 950).with_code(0);
    assert_says(&enqueue(&of_queues, "shop.b", 800), "is full");
    for source in [of_values, of_queues] {
        let file = new_file();
        source.run(&["backup", file.to_str().unwrap()]).finish(b"").with_code(0);
        start().run(&["restore", file.to_str().unwrap()]).finish(b"").with_code(0);
    }
}

#[test]
fn subjects_of_signed_tokens_have_one_share() {
    let files = Folder::new();
    let [access, secret, token] = ["access.toml", "secret", "token"].map(|name| files.file(name));
    replace(&secret, "0123456789abcdef".repeat(4));
    replace(&access, format!("[signed.app]\nsecret_file = '{secret}'\npush = ['app.{{sub}}.*']\nshare = '300KiB'\n"));
    let node = ServedNode::start_with(&["--access", &access]);
    let write_as = |subject: &str| {
        replace(&token, run(&["token", "--access", &access, "--subject", subject]).with_code(0).stdout);
        retain(&node, &format!("app.{subject}.value"), &["--token-file", &token])
    };
    write_as("ann").with_code(0);
    assert_says(&write_as("bob"), "the share of [signed.app] (307200 bytes) is full");
}

#[test]
fn node_does_not_start_with_shares_that_it_cannot_honour() {
    let files = Folder::new();
    let access = files.file("access.toml");
    for (table, words) in [
        ("share = '4MiB'", "add up to 5242880 bytes, but this node can reserve 4194304"),
        ("share = 4", "devices.other: share must be a size"),
        ("share = '1MiB'\npush = ['shop.a']", "keys in common with the share of shop"),
        ("share = '1MiB'\nwrite = ['+/state']", "keys in common with the share of shop"),
        ("share = '1MiB'\ngroups = ['{name}.*']", "groups in common with the share of shop"),
    ] {
        replace(&access, format!("{}[devices.other]\ncertificates = true\n{table}\n", access_with("1MiB")));
        assert_says(&refused_node(&["--access", &access, "--memory", "16MiB"]), words);
    }
}

#[test]
fn share_that_is_added_during_a_stop_keeps_the_saved_results() {
    let files = Folder::new();
    let access = files.file("access.toml");
    replace(&access, ANYONE);
    let flags = ["--access", &access, "--memory", "16MiB", "--save-on-stop"];
    let spec = NodeSpec { data_dir: Some(folder("new-share")), ..lone_node(&flags) };
    let node = ServedNode::start_from(&spec);
    (0..9).for_each(|number| drop(retain(&node, &format!("shop.{number}"), &["--evictable"]).with_code(0)));
    node.stop();

    replace(&access, access_with("1MiB"));
    let node = ServedNode::start_from(&spec);
    retain(&node, "shop.9", &["--evictable"]).with_code(0);
    let left =
        until("the write displaces results", || Some(node.values("shop.*", "%k")).filter(|keys| keys[0] != "shop.0"));
    assert!(left.len() >= 7, "{left:?}");
    assert_eq!(metric(&node.admin, "broky_backlogs_max_bytes "), 5_242_880.0);
    node.groups(&["create", "games", "--queue", "--backlog-max", "5200KiB"]).with_code(0);
}
