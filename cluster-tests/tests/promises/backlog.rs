//! The backlog of a consumer group: its limits, its changes, and its end.

use std::net::SocketAddr;
use std::time::Duration;

use broky_client::{Client, Message};
use broky_cluster_tests::grpc::{Connection, End};
use broky_cluster_tests::http::get;
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::member::{self, Member};
use broky_cluster_tests::outcomes::assert_all_ok;
use broky_cluster_tests::wait::until;
use broky_cluster_tests::with_one_and_three_workers;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{self, ConsumeRequest, ConsumeResponse, ErrorCode, GroupAction, GroupChange, Join, SettleKind};
use serde_json::Value;

with_one_and_three_workers!(
    full_backlog_drops_its_oldest_messages_with_an_exact_gap,
    abandoned_group_rejects_only_its_own_keys,
    abandoned_group_of_all_keys_warns_and_then_names_the_command_that_frees_producers,
    groups_together_stay_within_their_share,
    update_keeps_the_backlog,
    seek_moves_the_position_in_both_directions,
    invalid_changes_are_refused_with_their_cure,
    idle_cluster_stores_no_positions,
);

const SMALL: (&str, &str) = ("backlog_max", "100000");
const DROPS: (&str, &str) = ("when_full", "drop_oldest");

pub(crate) fn change(action: GroupAction, group: &str, patterns: &[&str], options: &[(&str, &str)]) -> GroupChange {
    GroupChange {
        group: group.to_owned(),
        patterns: patterns.iter().map(|pattern| (*pattern).to_owned().into()).collect(),
        options: options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
        action: action.into(),
        ..GroupChange::default()
    }
}

async fn send(address: SocketAddr, change: GroupChange) -> Result<ConsumeResponse, End> {
    let mut connection = Connection::open(address).await;
    let mut call = connection.call("Consume").await;
    call.send_message(&ConsumeRequest { request: Some(Request::Change(change)) });
    call.half_close();
    call.next().await
}

/// Creates a group that reads the key of its own name.
async fn create(node: &TestNode, group: &str, options: &[(&str, &str)]) {
    send(node.address(), change(GroupAction::Create, group, &[group], options)).await.unwrap();
}

/// A member that states nothing but the group's name.
async fn join(node: &TestNode, group: &str) -> Member {
    Member::join(node.address(), Join { patterns: Vec::new(), credit: 10_000, ..member::join(group, "", 1) }).await
}

async fn push(client: &Client, key: &str, numbers: std::ops::Range<usize>, bytes: usize) {
    let message = |number: usize| Message::new(key.to_owned(), "0".repeat(bytes) + &number.to_string());
    let messages: Vec<_> = numbers.map(message).collect();
    for batch in messages.chunks(1 + (1 << 20) / bytes) {
        assert_all_ok(&client.push(batch).await.unwrap());
    }
}

/// Pushes one message without a retry.
async fn push_once(node: &TestNode, key: &str, bytes: usize) -> v1::Outcome {
    let message = v1::Message { key: key.to_owned().into(), payload: vec![b'0'; bytes].into(), ..Default::default() };
    let mut connection = Connection::open(node.address()).await;
    let mut call = connection.call("Push").await;
    call.send_message(&v1::PushRequest { messages: vec![message], ..Default::default() });
    call.half_close();
    call.next::<v1::PushResponse>().await.unwrap().outcomes.remove(0)
}

async fn numbers(member: &mut Member, count: usize) -> Vec<usize> {
    let received = member.receive(count).await;
    member.settle(&received, SettleKind::Ack);
    received.iter().map(|message| message.payload.parse().unwrap()).collect()
}

async fn report(node: &TestNode, group: &str) -> Value {
    let all: Value = serde_json::from_str(&get(node.admin(), "/groups").await.body).unwrap();
    all["groups"].as_array().unwrap().iter().find(|it| it["name"] == group).cloned().unwrap_or_default()
}

async fn until_report(node: &TestNode, group: &str, is_met: impl Fn(&Value) -> bool) -> Value {
    until("the group's report", async || report(node, group).await, is_met).await
}

fn has_problem(report: &Value, words: &str) -> bool {
    report["problems"].to_string().contains(words)
}

async fn full_backlog_drops_its_oldest_messages_with_an_exact_gap(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    create(&node, "jobs", &[SMALL, DROPS]).await;
    push(&client, "jobs", 0..1_000, 800).await;
    let count = |report: &Value, name: &str| report[name].as_u64().unwrap_or_default();
    let has_all = |report: &Value| count(report, "lost_messages") + count(report, "lag_messages") == 1_000;
    let has_dropped =
        |report: &Value| has_problem(report, "has dropped its oldest") && count(report, "lag_messages") <= 100;
    let report = until_report(&node, "jobs", |report| has_all(report) && has_dropped(report)).await;
    let kept = count(&report, "lag_messages");
    assert!(kept >= 90, "{report}");

    push(&client, "jobs", 0..1, 60_000 * 2).await;
    let report = until_report(&node, "jobs", |report| has_problem(report, "larger than backlog_max")).await;
    assert_eq!(report["lag_messages"], kept, "the large message displaces no other one");
    let gaps = join(&node, "jobs").await.gaps().await;
    assert!(matches!(gaps.as_slice(), [gap] if gap.to - gap.from >= 1_001), "{gaps:?}");
}

async fn abandoned_group_rejects_only_its_own_keys(workers: u16) {
    let node = TestNode::start(workers);
    create(&node, "jobs", &[SMALL]).await;
    // A group loses a large message that arrives before its gate. So a second, later group takes these messages.
    create(&node, "large", &[SMALL]).await;
    let too_large = |outcome: &v1::Outcome| outcome.code() == ErrorCode::MessageTooLarge;
    let outcome = until("the gate", async || push_once(&node, "large", 200_000).await, too_large).await;
    assert!(outcome.reason.contains("backlog_max") && !outcome.retry, "{outcome:?}");
    let fill = async || (push_once(&node, "jobs", 10_000).await, report(&node, "jobs").await);
    let is_full = |(outcome, report): &(v1::Outcome, Value)| {
        outcome.code() == ErrorCode::BacklogFull && has_problem(report, "no member runs")
    };
    let (outcome, report) = until("the backlog is full", fill, is_full).await;
    assert!(outcome.retry && outcome.reason.contains("jobs") && report["lost_messages"] == 0, "{outcome:?} {report}");
    assert_eq!(push_once(&node, "other", 10_000).await.kind(), v1::OutcomeKind::Committed);
    send(node.address(), change(GroupAction::Update, "jobs", &[], &[DROPS])).await.unwrap();
    let is_committed = |outcome: &v1::Outcome| outcome.kind() == v1::OutcomeKind::Committed;
    until("the gate is gone", async || push_once(&node, "jobs", 10).await, is_committed).await;
}

async fn abandoned_group_of_all_keys_warns_and_then_names_the_command_that_frees_producers(workers: u16) {
    const COMMAND: &str = "`broky groups delete all`";
    let node = TestNode::start(workers);
    send(node.address(), change(GroupAction::Create, "all", &["*"], &[SMALL])).await.unwrap();
    push(&node.client().await, "any", 0..6, 10_000).await;
    let outlook = async || get(node.admin(), "/overview").await.body;
    until("the status warns", outlook, |body| body.contains("queue_abandoned") && body.contains(COMMAND)).await;
    let warned = until_report(&node, "all", |report| has_problem(report, "will reject matching pushes")).await;
    assert_eq!(warned["is_rejecting"], false);
    let is_explained = |outcome: &v1::Outcome| outcome.reason.contains("no member runs");
    let outcome = until("the backlog is full", async || push_once(&node, "any", 10_000).await, is_explained).await;
    assert!(outcome.code() == ErrorCode::BacklogFull && outcome.reason.contains(COMMAND), "{outcome:?}");
    assert_eq!(report(&node, "all").await["lost_messages"], 0);
    send(node.address(), change(GroupAction::Delete, "all", &[], &[])).await.unwrap();
    let is_committed = |outcome: &v1::Outcome| outcome.kind() == v1::OutcomeKind::Committed;
    until("the gate is gone", async || push_once(&node, "any", 10_000).await, is_committed).await;
}

async fn groups_together_stay_within_their_share(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let groups = ["a", "b", "c", "d", "e", "f"];
    let mut bytes = 0;
    for group in groups {
        create(&node, group, &[DROPS]).await;
        push(&client, group, 0..300, 50_000).await;
        let report = until_report(&node, group, |it| it["received_messages"] == 300 && it["is_stored"] == true).await;
        bytes += report["backlog_bytes"].as_u64().unwrap();
    }
    assert!(bytes <= 33 << 20, "the backlogs have {bytes} bytes");
    assert_eq!(report(&node, "a").await["lost_messages"], 0, "later groups displace nothing");
    until_report(&node, "f", |report| has_problem(report, "raise --memory")).await;
    push(&client, "other", 0..300, 50_000).await;
    assert!(node.metrics().await.get("broky_memory_used_bytes") <= f64::from(64 << 20));
}

async fn update_keeps_the_backlog(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    create(&node, "jobs", &[("start", "earliest")]).await;
    push(&client, "jobs", 0..10, 1).await;
    until_report(&node, "jobs", |it| it["lag_messages"] == 10 && it["oldest_seconds"].as_f64() > Some(0.0)).await;
    let update = |patterns, options| send(node.address(), change(GroupAction::Update, "jobs", patterns, options));
    update(&[], &[("mode", "key_affinity")]).await.unwrap();
    let mut member = join(&node, "jobs").await;
    assert_eq!(numbers(&mut member, 10).await, Vec::from_iter(0..10));
    until_report(&node, "jobs", |report| report["backlog_bytes"] == 0).await;
    let response = update(&["more"], &[("ack_deadline_ms", "70000")]).await.unwrap();
    let options = response.definition.unwrap().options;
    assert_eq!((options["ack_deadline_ms"].as_str(), options["mode"].as_str()), ("70000", "key_affinity"));
    push(&client, "jobs", 10..20, 1).await;
    push(&client, "more", 20..30, 1).await;
    assert_eq!(numbers(&mut member, 10).await, Vec::from_iter(20..30), "the running member follows");
    update(&[], &[("mode", "exclusive")]).await.unwrap_err().assert_refused(ErrorCode::GroupMismatch, "member-1");
    // A member of the last release states the same patterns whenever it connects again.
    Member::join(node.address(), member::join("jobs", "jobs", 1)).await;
    let refused = Member::try_join(node.address(), member::join("jobs", "jobs", 2)).await.unwrap_err();
    refused.assert_refused(ErrorCode::GroupMismatch, "patterns");
}

async fn seek_moves_the_position_in_both_directions(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let seek =
        async |action, time| send(node.address(), GroupChange { time, ..change(action, "jobs", &[], &[]) }).await;
    create(&node, "jobs", &[]).await;
    push(&client, "jobs", 0..10, 1).await;
    until_report(&node, "jobs", |report| report["lag_messages"] == 10).await;
    // These requests leave room in the last arena, so that the records of a seek evict nothing.
    let noise = vec![broky_client::Message::new("noise", vec![0; 50_000]).key_partition("jobs"); 3];
    for _ in 0..700 {
        client.push(&noise).await.unwrap();
    }
    let between = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos().try_into().unwrap();
    push(&client, "jobs", 10..20, 1).await;
    assert!(seek(GroupAction::SeekTime, 1).await.unwrap().note.contains("the oldest message"));
    let mut member = join(&node, "jobs").await;
    assert_eq!(numbers(&mut member, 20).await, Vec::from_iter(0..20), "evicted messages stay in the backlog");
    assert_eq!(seek(GroupAction::SeekTime, between).await.unwrap().definition.unwrap().seeks, 2);
    assert_eq!(member.end().await.code, ErrorCode::NotReady);
    let mut member = join(&node, "jobs").await;
    assert_eq!(numbers(&mut member, 10).await, Vec::from_iter(10..20));
    member.leave().await;
    push(&client, "jobs", 20..30, 1).await;
    seek(GroupAction::SeekLive, 0).await.unwrap();
    push(&client, "jobs", 30..31, 1).await;
    assert_eq!(numbers(&mut join(&node, "jobs").await, 1).await, [30]);
    assert_eq!(report(&node, "jobs").await["lost_messages"], 0);
}

async fn invalid_changes_are_refused_with_their_cure(workers: u16) {
    use GroupAction::{Create, SeekLive, SeekTime, Unspecified, Update};
    let node = TestNode::start(workers);
    create(&node, "jobs", &[]).await;
    let other_partitions = GroupChange { key_partitions: vec!["p".into()], ..change(Update, "jobs", &["jobs"], &[]) };
    let cases = [
        (change(Create, "new", &["k"], &[("backlog_max", "30000000")]), ErrorCode::LimitExceeded, "--memory"),
        (change(Update, "jobs", &[], &[("backlog_max", "30000000")]), ErrorCode::LimitExceeded, "--memory"),
        (change(Update, "jobs", &[], &[("backlog_max", "1")]), ErrorCode::Malformed, "65536"),
        (change(Update, "jobs", &[], &[("backoff_ms", "soon")]), ErrorCode::Malformed, "backoff_ms"),
        (change(Update, "jobs", &[], &[("dead_letter_key", "jobs")]), ErrorCode::Malformed, "pattern"),
        (change(Create, "jobs", &["jobs"], &[SMALL]), ErrorCode::GroupMismatch, "update the group"),
        (change(Create, "new", &[], &[]), ErrorCode::BadPattern, "at least one pattern"),
        (change(Update, "new", &[], &[]), ErrorCode::GroupMismatch, "no group has this name"),
        (change(SeekLive, "jobs", &["k"], &[]), ErrorCode::Malformed, "neither patterns nor options"),
        (GroupChange { time: i64::MAX, ..change(SeekTime, "jobs", &[], &[]) }, ErrorCode::PositionAhead, "live"),
        (change(Unspecified, "jobs", &[], &[]), ErrorCode::Malformed, "action"),
        (other_partitions, ErrorCode::GroupMismatch, "create another group"),
    ];
    for (change, code, words) in cases {
        send(node.address(), change).await.unwrap_err().assert_refused(code, words);
    }
    assert_eq!(report(&node, "new").await, Value::Null);
    assert_eq!(report(&node, "jobs").await["options"]["backlog_max"], "0");
}

async fn idle_cluster_stores_no_positions(workers: u16) {
    let node = TestNode::start(workers);
    for group in ["a", "b", "c"] {
        create(&node, group, &[]).await;
    }
    push(&node.client().await, "other", 0..1, 1).await;
    let pushed_in_a_while = async || {
        let before = node.metrics().await.get("broky_push_messages_total");
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        node.metrics().await.get("broky_push_messages_total") - before
    };
    until("the groups are quiet", pushed_in_a_while, |pushed| *pushed == 0.0).await;
}

#[tokio::test]
async fn abandoned_group_keeps_its_messages_and_reads_later_ones() {
    let node = TestNode::start_with(1, |config| config.group_idle = Duration::from_secs(1));
    let client = node.client().await;
    for group in ["jobs", "empty"] {
        create(&node, group, &[]).await;
    }
    push(&client, "jobs", 0..50, 1).await;
    create(&node, "temporary", &[("idle_ms", "4000")]).await;
    until_report(&node, "temporary", Value::is_null).await;
    until_report(&node, "empty", |report| has_problem(report, "`broky groups delete empty`")).await;
    push(&client, "empty", 0..1, 1).await;
    assert_eq!(numbers(&mut join(&node, "jobs").await, 50).await, Vec::from_iter(0..50));
    assert_eq!(numbers(&mut join(&node, "empty").await, 1).await, [0]);
}

#[tokio::test]
async fn group_with_room_rejects_nothing_while_it_opens_its_subscription_again() {
    let node = TestNode::start(3);
    let client = node.client().await;
    create(&node, "jobs", &[]).await;
    for round in 0..50 {
        send(node.address(), change(GroupAction::SeekLive, "jobs", &[], &[])).await.unwrap();
        push(&client, "jobs", round..round + 1, 1).await;
    }
}

#[tokio::test]
async fn only_a_new_lasting_group_rejects_by_default() {
    let node = TestNode::start(1);
    create(&node, "new", &[]).await;
    create(&node, "temporary", &[("idle_ms", "60000")]).await;
    create(&node, "existing", &[DROPS]).await;
    let _member = join(&node, "existing").await;
    create(&node, "existing", &[]).await;
    let _rejoined = Member::join(node.address(), Join { is_rejoin: true, ..member::join("lost", "lost", 1) }).await;
    assert_eq!(report(&node, "new").await["options"]["when_full"], "reject");
    for group in ["temporary", "existing", "lost"] {
        assert_eq!(report(&node, group).await["options"]["when_full"], "drop_oldest", "{group}");
    }
}

#[tokio::test]
async fn definition_survives_a_restart_and_the_next_member_gets_a_notice() {
    let folder = std::env::temp_dir().join(format!("broky-definitions-{}", std::process::id()));
    let start = || TestNode::start_with(3, |config| config.data_dir = Some(folder.clone()));
    let node = start();
    create(&node, "jobs", &[("ack_deadline_ms", "70000")]).await;
    let file = async || std::fs::read_to_string(folder.join("groups.json")).unwrap_or_default();
    until("the definition is saved", file, |text| text.contains("jobs")).await;
    node.stop().await;
    let node = start();
    push(&node.client().await, "jobs", 0..1, 1).await;
    let report = until_report(&node, "jobs", |report| report["lag_messages"] == 1).await;
    assert_eq!(report["options"]["ack_deadline_ms"], "70000");
    let gaps = join(&node, "jobs").await.gaps().await;
    assert!(matches!(gaps.as_slice(), [gap] if gap.reason() == v1::GapReason::Lost), "{gaps:?}");
    node.stop().await;
    std::fs::remove_dir_all(folder).unwrap();
}

#[tokio::test]
async fn member_that_rejoins_a_lost_group_gets_the_messages_since_the_loss() {
    let node = TestNode::start(1);
    push(&node.client().await, "jobs", 0..3, 1).await;
    let mut member = Member::join(node.address(), Join { is_rejoin: true, ..member::join("jobs", "jobs", 1) }).await;
    assert_eq!(numbers(&mut member, 3).await, [0, 1, 2]);
}
