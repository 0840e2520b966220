//! Tests with the values, jobs and MQTT sessions that a release has saved at a stop, or written to a backup.

use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use broky_cluster_tests::http::call;
use broky_cluster_tests::mqtt_client::{Hello, MqttClient, packet, text};
use broky_cluster_tests::wait;
use serde_json::{Value, json};

use super::Files;
use super::bodies::assert_bodies_reach_each_session;
use super::generations::assert_generation_and_tokens_continue;
use super::queues::{ask, assert_partitions_take_turns, assert_queues_continue};
use crate::cluster::Cluster;
use crate::node::ServedNode;

/// The fields of a value or job that a backup keeps.
pub(super) const CONTENT: [&str; 9] =
    ["key", "partition", "payload", "payload_base64", "headers", "priority", "attempt", "error", "evictable"];
/// The further fields that a saved file keeps.
pub(super) const PLACE: [&str; 5] = ["state", "vbucket", "offset", "time_ms", "ttl_ms"];
const PUBREL: u8 = 0x62;
const PINGREQ: [u8; 2] = [0xc0, 0];
const PINGRESP: [u8; 2] = [0xd0, 0];

#[tokio::test]
async fn saved_file_of_a_lone_node_of_0_4_0_opens_whole() {
    saved_files_open_whole("0.4.0", "saved-lone", &["n1"]).await;
}

#[tokio::test]
async fn saved_files_of_a_cluster_of_0_4_0_open_whole() {
    saved_files_open_whole("0.4.0", "saved-three", &["n1", "n2", "n3"]).await;
}

#[tokio::test]
async fn saved_file_of_a_lone_node_of_0_5_0_opens_whole() {
    saved_files_open_with_queues_and_bodies("0.5.0", "saved-lone", &["n1"]).await;
}

#[tokio::test]
async fn saved_files_of_a_cluster_of_0_5_0_open_whole() {
    saved_files_open_with_queues_and_bodies("0.5.0", "saved-three", &["n1", "n2", "n3"]).await;
}

#[tokio::test]
async fn saved_file_of_a_lone_node_of_0_6_0_opens_whole() {
    saved_file_of_a_lone_node_opens_whole("0.6.0").await;
}

#[tokio::test]
async fn saved_file_of_a_lone_node_of_0_7_0_opens_whole() {
    saved_file_of_a_lone_node_opens_whole("0.7.0").await;
}

async fn saved_file_of_a_lone_node_opens_whole(release: &str) {
    let (cluster, written) = saved_files_open_with_queues_and_bodies(release, "saved-lone", &["n1"]).await;
    let address = cluster.nodes[0].address.parse().unwrap();
    assert_generation_and_tokens_continue(&cluster.nodes[0], &written).await;
    assert_partitions_take_turns(address, 1).await;
    assert_only_the_evictable_value_gives_way(address).await;
}

#[tokio::test]
async fn saved_files_of_a_second_generation_of_0_6_0_open_whole() {
    saved_files_of_a_second_generation_open_whole("0.6.0").await;
}

#[tokio::test]
async fn saved_files_of_a_second_generation_of_0_7_0_open_whole() {
    saved_files_of_a_second_generation_open_whole("0.7.0").await;
}

async fn saved_files_of_a_second_generation_open_whole(release: &str) {
    let (cluster, written) = saved_files_open_with_queues_and_bodies(release, "saved-three", &["n1", "n2", "n3"]).await;
    assert_generation_and_tokens_continue(&cluster.nodes[0], &written).await;
    assert_partitions_take_turns(cluster.nodes[0].address.parse().unwrap(), 1).await;
}

#[tokio::test]
async fn restore_accepts_a_saved_file_of_0_4_0() {
    let files = Files::unpack("0.4.0", "saved-three");
    let written = files.answer("saved-three/contents");
    let node = ServedNode::start();
    let address = node.address.parse().unwrap();
    node.run(&["restore", &files.path("saved-three/n2/saved.bin")]).finish(b"").with_code(0);

    let values = list(address, "/v1/values?pattern=value.*", "", &written["values"]).await;
    assert_eq!(select(&values, &CONTENT), select(&written["values"], &CONTENT));
    let jobs = list(address, "/v1/groups/mail/jobs", "/jobs", &written["jobs"]).await;
    assert_eq!(select(&jobs, &["key", "payload"]), select(&written["jobs"], &["key", "payload"]));
}

#[tokio::test]
async fn backup_of_0_4_0_restores_whole() {
    backup_restores_values_and_pushed_jobs("0.4.0").await;
}

#[tokio::test]
async fn backup_of_0_5_0_restores_its_values_and_pushed_jobs() {
    backup_restores_values_and_pushed_jobs("0.5.0").await;
}

#[tokio::test]
async fn backup_of_0_6_0_restores_its_values_its_pushed_jobs_and_its_fair_queue() {
    backup_restores_its_fair_queue_too("0.6.0").await;
}

#[tokio::test]
async fn backup_of_0_7_0_restores_its_values_its_pushed_jobs_and_its_fair_queue() {
    backup_restores_its_fair_queue_too("0.7.0").await;
}

async fn backup_restores_its_fair_queue_too(release: &str) {
    let node = backup_restores_values_and_pushed_jobs(release).await;
    let address = node.address.parse().unwrap();
    assert_partitions_take_turns(address, 0).await;
    assert_only_the_evictable_value_gives_way(address).await;
}

async fn backup_restores_values_and_pushed_jobs(release: &str) -> ServedNode {
    let files = Files::unpack(release, "backup");
    let written = files.answer("backup");
    let node = ServedNode::start_with(&["--vbuckets", "16", "--memory", "64MiB", "--workers", "4"]);
    let address = node.address.parse().unwrap();
    node.run(&["restore", &files.path("shop.backup")]).finish(b"").with_code(0);

    let values = list(address, "/v1/values?pattern=value.*", "", &written["values"]).await;
    assert_eq!(select(&values, &CONTENT), select(&written["values"], &CONTENT));
    let jobs = list(address, "/v1/groups/mail/jobs", "/jobs", &written["jobs"]).await;
    let age_ms = unix_ms() - written["unix_ms"].as_i64().unwrap();
    assert_eq!(select(&jobs, &CONTENT), select(&written["jobs"], &CONTENT));
    assert_same_rest("due_in_ms", &jobs, &written["jobs"], age_ms);
    let dead: Vec<_> = jobs.as_array().unwrap().iter().filter(|job| job["state"] == "dead").collect();
    assert!(dead.len() == 1 && dead[0]["key"] == "mail.dead", "{jobs}");
    assert_same_options(&node, &written["options"]);
    node
}

async fn saved_files_open_with_queues_and_bodies(release: &str, folder: &str, names: &[&str]) -> (Cluster, Value) {
    let (cluster, written) = saved_files_open_whole(release, folder, names).await;
    assert_queues_continue(cluster.nodes[0].address.parse().unwrap(), &written).await;
    assert_bodies_reach_each_session(&cluster).await;
    (cluster, written)
}

/// Checks the subjects of 0.4.0. Returns the cluster and its written contents, for the subjects of later releases.
async fn saved_files_open_whole(release: &str, folder: &str, names: &[&str]) -> (Cluster, Value) {
    let files = Files::unpack(release, folder);
    let mut written = files.answer(&format!("{folder}/contents"));
    // The records of 0.4.0 have the error only of a dead letter.
    if release == "0.4.0" {
        for job in written["jobs"].as_array_mut().unwrap().iter_mut().filter(|job| job["state"] != "dead") {
            job["error"] = Value::Null;
        }
    }
    let cluster = files.start_saved(folder, names);
    let node = &cluster.nodes[0];
    let address = node.address.parse().unwrap();

    let news = node.run(&["sub", "news", "--from", "earliest", "--count", "3"]).finish(b"");
    assert_eq!(news.stdout, b"one\ntwo\nthree\n");
    // The history of a second generation begins with a loss.
    assert_eq!(news.code, Some(news.stderr.contains("(lost)").into()), "{}", news.stderr);
    let fields = [&CONTENT[..], &PLACE[..]].concat();
    let values = list(address, "/v1/values?pattern=value.*", "", &written["values"]).await;
    assert_eq!(select(&values, &fields), select(&written["values"], &fields));
    let jobs = list(address, "/v1/groups/mail/jobs", "/jobs", &written["jobs"]).await;
    assert_eq!(select(&jobs, &fields), select(&written["jobs"], &fields));
    assert_same_rest("due_in_ms", &jobs, &written["jobs"], 0);
    assert_same_options(node, &written["options"]);

    let ack = format!("POST /v1/groups/mail/ack?receipt={}", written["receipt"].as_str().unwrap());
    let acked =
        wait::until("the group answers", async || call(address, &ack, "", "").await, |it| it.status < 500).await;
    assert_eq!(acked.json(), json!({"count": 1, "stale": []}));
    assert_sessions_continue(address).await;
    (cluster, written)
}

/// Fills the room for values with newer evictable ones.
async fn assert_only_the_evictable_value_gives_way(address: SocketAddr) {
    let filler = "x".repeat(500_000);
    let mut number = 0;
    let fill = async || {
        number += 1;
        ask(address, &format!("POST /v1/push/filler.{number}?retain=true&evictable=true"), &filler).await;
        call(address, "GET /v1/values/value.cached", "", "").await.status
    };
    wait::until("the value is evicted", fill, |status| *status == 404).await;
    assert_eq!(call(address, "GET /v1/values/value.text", "", "").await.body, "latest");
}

/// Waits until the list at `pointer` in the answer is as long as `written`, and returns the list.
async fn list(address: SocketAddr, path: &str, pointer: &str, written: &Value) -> Value {
    let look = async || {
        let answer = call(address, &format!("GET {path}"), "", "").await;
        let body: Value = serde_json::from_str(&answer.body).unwrap();
        body.pointer(pointer).cloned().unwrap_or(body)
    };
    let len = |list: &Value| list.as_array().map(Vec::len);
    wait::until(path, look, |list| len(list) == len(written)).await
}

/// These fields of each item, in the order of the keys.
pub(super) fn select<'a>(list: &'a Value, fields: &[&str]) -> Vec<Vec<&'a Value>> {
    let mut items: Vec<_> = list.as_array().unwrap().iter().collect();
    items.sort_by_key(|item| item["key"].as_str());
    items.into_iter().map(|item| fields.iter().map(|field| &item[field]).collect()).collect()
}

/// Compares a field that counts down. The written times have many days. An hour allows for the duration of the test.
pub(super) fn assert_same_rest(field: &str, jobs: &Value, written: &Value, age_ms: i64) {
    for (job, old) in select(jobs, &["key", field]).into_iter().zip(select(written, &[field])) {
        let expected_ms = old[0].as_i64().map_or(0, |rest_ms| (rest_ms - age_ms).max(0));
        let rest_ms = job[1].as_i64().unwrap_or(0);
        assert!(rest_ms.abs_diff(expected_ms) < 3_600_000, "{field} of {} is {rest_ms}, not {expected_ms}", job[0]);
    }
}

/// Later versions may add options.
fn assert_same_options(node: &ServedNode, written: &Value) {
    let options = crate::process::until("the group is listed", || {
        let report = crate::admin::report(&node.admin, "/groups")?;
        let is_mail = |group: &&Value| group["name"] == "mail" && group["is_running"] == true;
        Some(report["groups"].as_array()?.iter().find(is_mail)?["options"].clone())
    });
    for (name, value) in written.as_object().unwrap() {
        assert_eq!(&options[name], value, "{name}");
    }
}

/// `add_sessions` in the script `write-state` has left these sessions.
async fn assert_sessions_continue(address: SocketAddr) {
    // The node has stored the message with the packet id 7, and must take the resent one for a duplicate.
    let mut sender = resume(address, "sender").await;
    sender.send(&packet(0x3c, &[&text("lamp/two"), &[0, 7, 0], b"exactly once"])).await;
    assert_eq!(sender.next().await.unwrap(), [0x50, 2, 0, 7]);
    sender.send(&[PUBREL, 2, 0, 7]).await;
    assert_eq!(sender.next().await.unwrap(), [0x70, 2, 0, 7]);
    sender.send(&packet(0x34, &[&text("lamp/two"), &[0, 8, 0], b"last"])).await;

    let mut offline = resume(address, "offline").await;
    expect_publish(&mut offline, 0x32, "once or more").await;
    expect_publish(&mut offline, 0x34, "exactly once").await;
    expect_publish(&mut offline, 0x34, "last").await;

    // This client has received both messages. It has not acknowledged the first one, and owes a PUBCOMP for the second.
    let mut busy = resume(address, "busy").await;
    expect_publish(&mut busy, 0x3a, "once or more").await;
    assert_eq!(busy.next().await.unwrap()[0], PUBREL);
    expect_publish(&mut busy, 0x34, "last").await;

    let mut shared = resume(address, "shared").await;
    expect_publish(&mut shared, 0x32, "once or more").await;
    shared.send(&PINGREQ).await;
    assert_eq!(shared.next().await.unwrap(), PINGRESP);
}

/// Connects, and expects that the node has the client's session.
async fn resume(address: SocketAddr, client_id: &str) -> MqttClient {
    let hello = Hello { client_id, session_expiry_s: 86_400, ..Hello::default() }.encode();
    let dial = async || {
        let mut client = MqttClient::dial(address, &hello).await;
        let connack = client.next().await.unwrap();
        (connack, client)
    };
    // A node answers "unavailable" until it has heard the versions of all nodes.
    let (connack, client) = wait::until("the node accepts MQTT", dial, |(connack, _)| connack[3] == 0).await;
    assert_eq!(connack[2], 1, "the session {client_id} is lost");
    client
}

async fn expect_publish(client: &mut MqttClient, first: u8, payload: &str) {
    let got = client.next().await.unwrap();
    assert!(got[0] == first && got.ends_with(payload.as_bytes()), "not {payload:?}: {}", got.escape_ascii());
}

pub(super) fn unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis().try_into().unwrap()
}
