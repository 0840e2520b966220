//! Tests with the enqueued jobs, names, schedules and rates of a release, and with the values and jobs of its adapters.
//!
//! `queues.py` and `write-adapters` in the fixtures have written them. `python/tests/test_released.py` gives the same
//! data to today's adapters.

use std::net::SocketAddr;

use broky_cluster_tests::http::call;
use broky_cluster_tests::wait;
use serde_json::{Value, json};

use super::Files;
use super::state::{CONTENT, PLACE, assert_same_rest, select, unix_ms};
use crate::node::ServedNode;

/// The further fields of an enqueued job that a backup keeps.
const NAMING: [&str; 3] = ["name", "schedule", "due_ms"];
/// The fields of a job that count down.
const RESTS: [&str; 2] = ["due_in_ms", "window_left_ms"];
const ADAPTER_VALUES: &str = "GET /v1/values?pattern=celery/*&pattern=asgi.*";

#[tokio::test]
async fn backup_of_0_5_0_restores_its_queues_at_any_date() {
    backup_restores_its_queues("0.5.0").await;
}

#[tokio::test]
async fn backup_of_0_6_0_restores_its_queues_at_any_date() {
    backup_restores_its_queues("0.6.0").await;
}

#[tokio::test]
async fn backup_of_0_7_0_restores_its_queues_at_any_date() {
    backup_restores_its_queues("0.7.0").await;
}

async fn backup_restores_its_queues(release: &str) {
    let files = Files::unpack(release, "queues");
    let written = files.answer("backup");
    let node = ServedNode::start_with(&["--vbuckets", "16"]);
    let address = node.address.parse().unwrap();
    node.run(&["restore", &files.path("shop.backup")]).finish(b"").with_code(0);

    // Items with a time to live have left this backup by now, or will. The backup from 2100 has them.
    let is_lasting = |item: &Value| item["ttl_ms"].is_null();
    assert_values_restored(address, &written, is_lasting).await;
    for (name, queue) in written["queues"].as_object().unwrap() {
        let jobs = assert_queue_restored(address, name, queue, is_lasting).await;
        let age_ms = unix_ms() - written["unix_ms"].as_i64().unwrap();
        for field in RESTS {
            assert_same_rest(field, &jobs, &only(&all_jobs(queue), is_lasting), age_ms);
        }
    }
    assert_schedules_are_known(address).await;
}

#[tokio::test]
async fn backup_of_0_5_0_restores_its_windows_and_its_expiring_items() {
    backup_restores_its_windows("0.5.0").await;
}

#[tokio::test]
async fn backup_of_0_6_0_restores_its_windows_and_its_expiring_items() {
    backup_restores_its_windows("0.6.0").await;
}

#[tokio::test]
async fn backup_of_0_7_0_restores_its_windows_and_its_expiring_items() {
    backup_restores_its_windows("0.7.0").await;
}

async fn backup_restores_its_windows(release: &str) {
    let files = Files::unpack(release, "windows");
    let written = files.answer("saved-three/contents");
    let node = ServedNode::start_with(&["--vbuckets", "16"]);
    let address = node.address.parse().unwrap();
    node.run(&["restore", &files.path("saved-three/undelayed.backup")]).finish(b"").with_code(0);

    assert_values_restored(address, &written, |_| true).await;
    let has_delays = |queue: &Value| queue["jobs"].as_array().unwrap().iter().any(|job| job["state"] == "delayed");
    for (name, queue) in written["queues"].as_object().unwrap().iter().filter(|(_, queue)| !has_delays(queue)) {
        assert_queue_restored(address, name, queue, |_| true).await;
    }
    assert_names_are_held(address).await;
}

#[tokio::test]
async fn restore_finds_the_queues_in_a_saved_file_of_0_5_0() {
    restore_finds_the_queues_in_a_saved_file("0.5.0").await;
}

#[tokio::test]
async fn restore_finds_the_queues_in_a_saved_file_of_0_6_0() {
    restore_finds_the_queues_in_a_saved_file("0.6.0").await;
}

#[tokio::test]
async fn restore_finds_the_queues_in_a_saved_file_of_0_7_0() {
    restore_finds_the_queues_in_a_saved_file("0.7.0").await;
}

async fn restore_finds_the_queues_in_a_saved_file(release: &str) {
    let files = Files::unpack(release, "saved-queues");
    let written = files.answer("saved-three/contents");
    let node = ServedNode::start_with(&["--vbuckets", "16"]);
    let address = node.address.parse().unwrap();
    // The schedules are due in 2100, so the restore leaves them out, and ends with exit code 1.
    let restore = node.run(&["restore", &files.path("saved-three/n2/saved.bin")]).finish(b"");
    assert!(restore.stderr.contains("restored "), "{}", restore.stderr);

    assert_values_restored(address, &written, |_| true).await;
    for (name, queue) in written["queues"].as_object().unwrap() {
        let is_single = |job: &Value| job["schedule"].is_null();
        let jobs = assert_queue_restored(address, name, queue, is_single).await;
        for field in RESTS {
            assert_same_rest(field, &jobs, &only(&all_jobs(queue), is_single), 0);
        }
    }
    assert_names_are_held(address).await;
}

#[tokio::test]
async fn data_directory_of_0_6_0_keeps_its_queue_fair() {
    let node = Files::unpack("0.6.0", "fair").start_lone();
    let address = node.address.parse().unwrap();
    for partition in ["acme", "acme", "acme", "globex", "globex", "globex"] {
        ask(address, &format!("POST /v1/groups/tenants/enqueue?partition={partition}"), "").await;
    }
    assert_partitions_take_turns(address, 0).await;
}

/// Checks a cluster that has loaded its saved files.
pub(super) async fn assert_queues_continue(address: SocketAddr, written: &Value) {
    let fields = [&CONTENT[..], &PLACE, &NAMING].concat();
    let values = ask(address, ADAPTER_VALUES, "").await;
    assert_eq!(select(&values, &fields), select(&written["adapter_values"], &fields));
    for (name, queue) in written["queues"].as_object().unwrap() {
        let has_no_cron = |job: &Value| job["schedule"]["cron"].is_null();
        let jobs = only(&read_queue(address, name, queue).await, has_no_cron);
        let expected = only(&all_jobs(queue), has_no_cron);
        assert_eq!(select(&jobs, &fields), select(&expected, &fields), "{name}");
        for field in RESTS {
            assert_same_rest(field, &jobs, &expected, 0);
        }
    }
    // The files are from 2100, so the clock has stepped back. The yearly cron job follows today's calendar.
    let cron = async || ask(address, "GET /v1/groups/timers/jobs?name=cron", "").await;
    let is_planned = |found: &Value| found["jobs"][0]["due_in_ms"].as_i64().is_some_and(|ms| ms <= 366 * 86_400_000);
    wait::until("the cron job is due within a year", cron, is_planned).await;
    assert_names_are_held(address).await;
    assert_schedules_are_known(address).await;

    let ack = format!("POST /v1/groups/tasks/ack?receipt={}", written["queue_receipt"].as_str().unwrap());
    assert_eq!(ask(address, &ack, "").await, json!({"count": 1, "stale": []}));
    assert_eq!(ask(address, "POST /v1/groups/tasks/take", "").await["jobs"][0]["key"], "resize");
    assert_eq!(ask(address, "POST /v1/groups/paused/take?wait_ms=0", "").await["jobs"], json!([]));
}

/// The queue `tenants` may run two jobs of each partition. All jobs of `acme` are older than those of `globex`.
pub(super) async fn assert_partitions_take_turns(address: SocketAddr, running: usize) {
    let mut turns = Vec::new();
    for _ in running..4 {
        turns.push(ask(address, "POST /v1/groups/tenants/take", "").await["jobs"][0]["partition"].take());
    }
    assert!(turns[0] != turns[1] && turns.iter().all(Value::is_string), "{turns:?}");
    assert_eq!(turns.iter().filter(|partition| *partition == "globex").count(), 2, "{turns:?}");
    assert_eq!(ask(address, "POST /v1/groups/tenants/take?wait_ms=0", "").await["jobs"], json!([]));
}

async fn assert_values_restored(address: SocketAddr, written: &Value, is_compared: impl Fn(&Value) -> bool) {
    let values = only(&ask(address, ADAPTER_VALUES, "").await, &is_compared);
    assert_same_after_restore(&values, &only(&written["adapter_values"], &is_compared));
}

/// Returns the compared jobs.
async fn assert_queue_restored(
    address: SocketAddr,
    name: &str,
    written: &Value,
    is_compared: impl Fn(&Value) -> bool,
) -> Value {
    let jobs = only(&read_queue(address, name, written).await, &is_compared);
    assert_same_after_restore(&jobs, &only(&all_jobs(written), &is_compared));
    jobs
}

fn assert_same_after_restore(items: &Value, written: &Value) {
    let comparable = |items: &Value| {
        let mut items = items.clone();
        for item in items.as_array_mut().unwrap() {
            // A restored window or time to live has only the rest of its time.
            if let Some(headers) = item.get_mut("headers") {
                headers.as_object_mut().unwrap().remove("broky-window-ms");
            }
            item["expires"] = item["ttl_ms"].is_number().into();
            // A running job returns as a waiting one, and so does a delayed one after its time.
            item["is_open"] = (item["state"] != "dead" && item["state"] != "done").into();
        }
        items
    };
    let fields = [&CONTENT[..], &NAMING, &["expires", "is_open"]].concat();
    assert_eq!(select(&comparable(items), &fields), select(&comparable(written), &fields));
}

/// Checks the definition of a queue, and returns [all its jobs](all_jobs). Later versions may add options.
async fn read_queue(address: SocketAddr, name: &str, written: &Value) -> Value {
    let definition = ask(address, &format!("POST /v1/groups/{name}/update"), "").await;
    assert_eq!(definition["patterns"], written["patterns"], "{name}");
    for (option, value) in written["options"].as_object().unwrap() {
        assert_eq!(&definition["options"][option], value, "{option} of {name}");
    }
    let jobs = ask(address, &format!("GET /v1/groups/{name}/jobs"), "").await;
    let done = ask(address, &format!("GET /v1/groups/{name}/jobs?name=done"), "").await;
    let mut all = all_jobs(&json!({"jobs": jobs["jobs"], "done": done["jobs"]}));
    // The releases up to 0.7.0 list a due time only for the run of a schedule. `due_in_ms` covers the other jobs.
    for job in all.as_array_mut().unwrap().iter_mut().filter(|job| job["headers"]["broky-due-ms"].is_null()) {
        job.as_object_mut().unwrap().remove("due_ms");
    }
    all
}

/// The listed jobs of a queue, and the finished one whose window lasts.
fn all_jobs(queue: &Value) -> Value {
    ["jobs", "done"].into_iter().flat_map(|list| queue[list].as_array().unwrap()).cloned().collect()
}

fn only(list: &Value, is_kept: impl Fn(&Value) -> bool) -> Value {
    list.as_array().unwrap().iter().filter(|item| is_kept(item)).cloned().collect()
}

async fn assert_names_are_held(address: SocketAddr) {
    let outcomes = [
        ("waiting", "ignored"),
        ("running", "ignored"),
        ("done", "ignored"),
        ("dead", "added"),
        ("cancelled", "added"),
    ];
    for (name, outcome) in outcomes {
        assert_eq!(enqueue(address, "tasks", name, "").await, outcome, "{name}");
    }
}

/// A program sets its schedules at each start. That must not replace the stored ones.
async fn assert_schedules_are_known(address: SocketAddr) {
    let timers =
        [("delayed", ""), ("interval", "&every_ms=17280000000"), ("cron", "&cron=30+2+1+7+*&zone=Europe/Berlin")];
    for (name, schedule) in timers {
        assert_eq!(enqueue(address, "timers", name, schedule).await, "ignored", "{name}");
    }
}

/// Enqueues a job whose payload is its name, and returns the outcome.
async fn enqueue(address: SocketAddr, queue: &str, name: &str, parameters: &str) -> Value {
    ask(address, &format!("POST /v1/groups/{queue}/enqueue?name={name}{parameters}"), name).await["outcome"].take()
}

/// Repeats a request until it succeeds. After a start, a node refuses these requests until it knows the versions of all nodes.
pub(super) async fn ask(address: SocketAddr, line: &str, body: &str) -> Value {
    wait::until(line, async || call(address, line, "", body).await, |answer| answer.status == 200).await.json()
}
