//! Tests of consumer groups in a cluster: the members and the coordinator are at different nodes, and nodes are killed.

use std::net::SocketAddr;

use broky_cluster_tests::member::{Member, Received, join};
use broky_proto::error::Refusal;
use broky_proto::id::Token;
use broky_proto::v1::{HeldMessage, Join, SettleKind};

use crate::admin::report;
use crate::cluster::Cluster;
use crate::lines::lines;
use crate::node::ServedNode;
use crate::process::{Process, command, until};

const KEY: &str = "job.x";

/// The index of the node that coordinates the group `workers`.
pub(crate) fn coordinator(cluster: &Cluster) -> usize {
    let path = "/explain?key=x&partition=!system/group/workers";
    let leader = until("the group's vbucket has a leader", || {
        Some(report(cluster.admin(0), path)?["leader"].as_str()?.to_owned())
    });
    ["a", "b", "c"].iter().position(|name| *name == leader).unwrap()
}

fn address(cluster: &Cluster, at: usize) -> SocketAddr {
    cluster.nodes[at].address.parse().unwrap()
}

fn push(server: SocketAddr, numbers: std::ops::Range<u32>) {
    let push = Process::start(&mut command(&["push", KEY, "--quiet", "--server", &server.to_string()]));
    push.finish(&lines(numbers)).with_code(0);
}

/// Waits until the group has stored its progress, and holds this many messages.
fn until_stored(admin: &str, outstanding: u64) {
    until("the progress is stored", || {
        let report = report(admin, "/groups")?;
        let group = &report["groups"][0];
        (group["is_stored"] == true && group["outstanding_messages"] == outstanding).then_some(())
    });
}

/// Joins as soon as the cluster has a coordinator again.
async fn join_again(address: SocketAddr, join: Join) -> Member {
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(40);
    loop {
        match Member::try_join(address, join.clone()).await {
            Ok(member) => return member,
            Err(end) => {
                let is_retryable = end.code.is_retryable() && std::time::Instant::now() < deadline;
                assert!(is_retryable, "{}", Refusal::new(end.code, end.words));
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

fn held(message: &Received) -> HeldMessage {
    let Received { vbucket, offset, attempt, .. } = *message;
    HeldMessage { vbucket, offset, attempt, token: Token::of(b"", KEY.as_bytes()).0 }
}

fn payloads(received: &[Received]) -> Vec<u32> {
    let mut payloads: Vec<u32> = received.iter().map(|message| message.payload.parse().unwrap()).collect();
    payloads.sort_unstable();
    payloads
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_survives_the_death_of_its_coordinator() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    let leader = coordinator(&cluster);
    // Both members are at another node than the coordinator.
    let other = (leader + 1) % 3;
    let (near, admin) = (address(&cluster, other), cluster.admin(other).to_owned());
    let mut a = Member::join(near, join("workers", "job.*", 1)).await;
    let mut b = Member::join(near, join("workers", "job.*", 2)).await;
    push(near, 0..20);
    let (of_a, of_b) = (a.receive(10).await, b.receive(10).await);
    assert_eq!(payloads(&[of_a.clone(), of_b.clone()].concat()), (0..20).collect::<Vec<_>>());
    a.settle(&of_a[..6], SettleKind::Ack);
    until_stored(&admin, 14);

    cluster.kill(leader);
    let end = a.end().await;
    assert!(end.code.is_retryable(), "{end:?}");
    drop(b);
    // Member `a` rejoins and keeps its unsettled messages. The group redelivers those of `b`.
    let held = of_a[6..].iter().map(held).collect();
    let mut a = join_again(near, Join { held, ..join("workers", "job.*", 1) }).await;
    let again = a.receive(10).await;
    assert_eq!(payloads(&again), payloads(&of_b));
    assert!(again.iter().all(|message| message.attempt == 2), "{again:?}");
    a.settle(&[&of_a[6..], &again].concat(), SettleKind::Ack);
    until_stored(&admin, 0);
    push(near, 20..21);
    assert_eq!(payloads(&a.receive(1).await), [20]);
    a.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn death_of_the_node_of_a_member_uses_no_attempt() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    let leader = coordinator(&cluster);
    let relay = (leader + 1) % 3;
    let options = [("max_attempts", "1"), ("dead_letter_key", "dead")].map(|(name, value)| (name.into(), value.into()));
    let strict = |id| Join { options: options.clone().into(), ..join("workers", "job.*", id) };
    let mut member = Member::join(address(&cluster, relay), strict(1)).await;
    push(address(&cluster, leader), 0..1);
    member.receive(1).await;
    let coordinator = address(&cluster, leader);
    cluster.kill(relay);
    let mut next = join_again(coordinator, strict(2)).await;
    assert_eq!(payloads(&next.receive(1).await), [0]);
}

/// A client gives up its connection when the node between it and the coordinator pauses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_call_makes_a_dead_letter_only_when_its_member_stays_away() {
    let node = ServedNode::start();
    let address = node.address.parse().unwrap();
    let options = [("max_attempts", "1"), ("dead_letter_key", "dead")].map(|(name, value)| (name.into(), value.into()));
    let mut strict = Join { options: options.into(), ..join("workers", "job.*", 1) };
    strict.options.insert("mode".into(), "exclusive".into());
    let mut crashed = Member::join(address, Join { member_id: 3, ..strict.clone() }).await;
    push(address, 0..1);
    crashed.receive(1).await;
    drop(crashed);
    until_call_has_ended(&node);
    let mut member = Member::join(address, strict.clone()).await;
    node.until_group("dead_letters", 1);
    push(address, 1..2);
    let running = member.receive(1).await;
    drop(member);
    until_call_has_ended(&node);
    // Neither a standby nor a pause of the coordinator ends the wait.
    let standby = tokio::spawn(Member::try_join(address, join("workers", "job.*", 2)));
    node.process.stop();
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    node.process.signal(rustix::process::Signal::CONT);
    let mut member = Member::join(address, Join { held: running.iter().map(held).collect(), ..strict }).await;
    assert!(standby.await.unwrap().is_err());
    member.settle(&running, SettleKind::Ack);
    assert_eq!(node.until_group("backlog_messages", 0)["dead_letters"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_reconnects_after_a_pause_of_the_coordinator_keeps_its_job() {
    let node = ServedNode::start();
    let address = node.address.parse().unwrap();
    let first = join("workers", "job.*", 1);
    let mut member = Member::join(address, first.clone()).await;
    push(address, 0..1);
    let running = member.receive(1).await;
    node.process.stop();
    drop(member);
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    node.process.signal(rustix::process::Signal::CONT);
    until_call_has_ended(&node);
    let _other = Member::join(address, join("workers", "job.*", 2)).await;
    let mut member = Member::join(address, Join { held: running.iter().map(held).collect(), ..first }).await;
    member.settle(&running, SettleKind::Ack);
    assert_eq!(node.until_group("backlog_messages", 0)["redelivered_messages"], 0);
}

fn until_call_has_ended(node: &ServedNode) {
    until("the member has no credit", || {
        let credit = report(&node.admin, "/groups")?["groups"][0]["members"][0]["credit"].as_u64();
        credit.is_none_or(|credit| credit == 0).then_some(())
    });
}

#[test]
fn member_reports_a_lost_position_and_joins_again() {
    let (names, flags) = (["a", "b", "c"], ["--replicas", "1", "--min-isr", "1"]);
    let mut cluster = Cluster::start_with(&names, &flags);
    let leader = coordinator(&cluster);
    let other = (leader + 1) % 3;
    let near = address(&cluster, other);
    let admin = cluster.admin(other).to_owned();
    let args = ["sub", KEY, "--group", "workers", "--count", "1", "--server", &near.to_string()];
    let member = Process::start(&mut command(&args));
    member.until_said("subscribed to");
    until_stored(&admin, 0);

    cluster.kill(leader);
    cluster.join_with(names[leader], &flags);
    member.until_said("the position of the group is lost");
    until_stored(&admin, 0);
    push(near, 7..8);
    assert_eq!(member.wait().with_code(0).stdout, b"7\n");
}
