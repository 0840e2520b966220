//! HTTP clients enqueue, find, cancel and count jobs, and manage queues.

use broky_cluster_tests::http::call;
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait;
use serde_json::{Value, json};

/// Calls a route of the group `q`, and expects a status.
async fn ask(node: &TestNode, route: &str, headers: &str, body: &str, status: u16) -> Value {
    let method = if route.starts_with("jobs?") || route == "counts" { "GET" } else { "POST" };
    let answer = call(node.address(), &format!("{method} /v1/groups/q/{route}"), headers, body).await;
    assert_eq!(answer.status, status, "{route}: {answer:?}");
    answer.json()
}

async fn ok(node: &TestNode, route: &str) -> Value {
    ask(node, route, "", "", 200).await
}

#[tokio::test]
async fn named_job_is_ignored_replaced_found_and_cancelled() {
    let node = TestNode::start(3);
    for route in ["enqueue", "cancel?name=n", "counts", "update?rate=1", "delete"] {
        assert_eq!(ask(&node, route, "", "", 404).await["cause"], "NO_SUCH_GROUP");
    }
    let first = ask(&node, "enqueue?name=n&delay_ms=600000&create=true", "", "one", 200).await;
    assert_eq!(first["outcome"], "added");
    assert_eq!(ok(&node, "enqueue?name=n").await, json!({"outcome": "ignored", "id": first["id"]}));
    let second = ask(&node, "enqueue?name=n&replace&cron=0+2+1+1+*&header=a=b&priority=3", "", "two", 200).await;
    assert_eq!(second["outcome"], "replaced");

    let job = ok(&node, "jobs?name=n").await["jobs"][0].take();
    assert_eq!(ok(&node, "jobs?state=scheduled").await["jobs"][0]["id"], second["id"]);
    assert_eq!([&job["name"], &job["state"], &job["payload"], &job["headers"]["a"]], ["n", "delayed", "two", "b"]);
    assert_eq!(job["schedule"], json!({"cron": "0 2 1 1 *", "zone": "UTC"}));
    assert_eq!(job["due_ms"].as_u64().unwrap() % 86_400_000, 7_200_000);
    assert_eq!(second["next_due_ms"][0], job["due_ms"]);
    assert_eq!(ok(&node, "counts").await["scheduled"], 1);
    assert_eq!(ok(&node, "cancel?name=n").await, json!({"outcome": "cancelled", "id": second["id"]}));
    assert_eq!(ok(&node, "cancel?name=n").await, json!({"outcome": "missing"}));
    assert_eq!(ok(&node, "jobs?name=n").await["jobs"], json!([]));
}

#[tokio::test]
async fn repeated_enqueue_and_cancellation_get_their_first_answer() {
    let node = TestNode::start(3);
    ok(&node, "create?queue").await;
    let trace = |id: char| format!("traceparent: 00-{}-{}-01\r\n", id.to_string().repeat(32), "1".repeat(16));
    let key = "idempotency-key: k\r\n";
    let first = ask(&node, "enqueue", &format!("{key}{}", trace('a')), "one", 200).await;
    assert_eq!(ask(&node, "enqueue", &format!("{key}{}", trace('b')), "one", 200).await, first);
    assert_ne!(ask(&node, "enqueue", key, "two", 200).await, first);
    assert_ne!(ask(&node, "enqueue?name=n", key, "one", 200).await, first);
    let numbered = ok(&node, "enqueue?producer=7&sequence=2").await;
    assert_eq!(ok(&node, "enqueue?producer=7&sequence=2").await, numbered);
    ask(&node, "enqueue?producer=7&sequence=1", "", "", 409).await;
    assert_eq!(ok(&node, "counts").await["waiting"], 4);
    for _ in 0..2 {
        assert_eq!(ask(&node, "cancel?name=n", key, "", 200).await["outcome"], "cancelled");
    }
    let taken = ok(&node, "take").await;
    assert!(taken["jobs"][0]["headers"]["traceparent"].as_str().unwrap().starts_with("00-aaaa"), "{taken}");
}

#[tokio::test]
async fn rejected_enqueue_succeeds_with_the_same_key_once_there_is_room() {
    let node = TestNode::start(1);
    ok(&node, "create?queue&backlog_max=65536").await;
    let large = "x".repeat(40_000);
    ask(&node, "enqueue?name=first", "", &large, 200).await;
    let rejected = ask(&node, "enqueue", "idempotency-key: k\r\n", &large, 429).await;
    assert_eq!([&rejected["outcome"], &rejected["code"]], ["rejected", "BACKLOG_FULL"]);
    ok(&node, "cancel?name=first").await;
    assert_eq!(ask(&node, "enqueue", "idempotency-key: k\r\n", &large, 200).await["outcome"], "added");
}

#[tokio::test]
async fn each_job_of_a_batch_has_its_own_outcome_and_is_stored_once() {
    let node = TestNode::start(3);
    ok(&node, "create?queue&backlog_max=65536").await;
    let sized = |bytes| json!({"key": "q", "payload": "x".repeat(bytes)});
    let named = json!({"key": "q", "name": "n", "payload": "named", "headers": {"a": "b"}});
    let jobs = json!([named, named, sized(40_000), sized(40_000), sized(100_000), sized(1)]).to_string();
    let outcomes = |answer: Value| -> Vec<String> {
        let shown = |it: &Value| it["code"].as_str().or(it["outcome"].as_str()).unwrap().to_owned();
        answer.as_array().unwrap().iter().map(shown).collect()
    };
    for _ in 0..2 {
        let answer = ask(&node, "enqueue-many", "idempotency-key: k\r\n", &jobs, 422).await;
        assert_eq!(outcomes(answer), ["added", "ignored", "added", "BACKLOG_FULL", "MESSAGE_TOO_LARGE", "added"]);
    }
    assert_eq!(ok(&node, "counts").await["waiting"], 3);
    assert_eq!(ok(&node, "jobs?name=n").await["jobs"][0]["headers"]["a"], "b");
    let other_name = jobs.replace(r#""n""#, r#""m""#);
    assert_eq!(ask(&node, "enqueue-many", "idempotency-key: k\r\n", &other_name, 422).await[0]["outcome"], "added");
    assert_eq!(ok(&node, "jobs?name=m").await["jobs"][0]["payload"], "named");
}

#[tokio::test]
async fn untraced_batch_with_a_trace_context_is_refused() {
    let node = TestNode::start(1);
    ok(&node, "create?queue").await;
    let trace = format!("traceparent: 00-{}-{}-01\r\n", "a".repeat(32), "1".repeat(16));
    for route in ["POST /v1/push?untraced=true", "POST /v1/groups/q/enqueue-many?untraced=true"] {
        let refused = call(node.address(), route, &trace, r#"{"key":"q"}"#).await;
        assert_eq!((refused.status, &refused.json()["cause"]), (400, &json!("TRACED")), "{route}");
        assert_eq!(call(node.address(), route, "", r#"{"key":"q"}"#).await.status, 200, "{route}");
    }
    assert_eq!(ok(&node, "take?max=9").await["jobs"][0]["headers"], Value::Null);
}

#[tokio::test]
async fn batch_of_jobs_beyond_a_limit_stores_none() {
    let node = TestNode::start(1);
    let headers = Value::from_iter((0..17).map(|number| (number.to_string(), "")));
    let line = |job: Value| format!("{job}\n");
    let plain = line(json!({"key": "q"}));
    let most = ask(&node, "enqueue-many?create", "", &plain.repeat(1_024), 200).await;
    assert_eq!(most.as_array().unwrap().len(), 1_024);
    ask(&node, "enqueue-many", "", &plain.repeat(1_025), 413).await;
    ask(&node, "enqueue-many", "", &line(json!({"key": "q", "headers": headers})).repeat(1_024), 413).await;
    ask(&node, "enqueue-many", "", &(plain + "{"), 400).await;
    ask(&node, "enqueue-many", "", "[]", 400).await;
    assert_eq!(ok(&node, "counts").await["waiting"], 1_024);
}

#[tokio::test]
async fn requests_without_a_key_leave_no_memos_behind() {
    let node = TestNode::start(1);
    ok(&node, "create?queue").await;
    for _ in 0..50 {
        ok(&node, "enqueue?name=n&replace").await;
    }
    let counts = ok(&node, "counts").await;
    assert!(counts["waiting"] == 1 && counts["backlog_bytes"].as_u64().unwrap() < 2_000, "{counts}");
}

#[tokio::test]
async fn queue_is_paused_resumed_and_deleted() {
    let node = TestNode::start(3);
    let created = ok(&node, "create?queue=true&rate=0").await;
    assert_eq!((&created["patterns"], &created["options"]["when_full"]), (&json!(["q"]), &json!("reject")));
    ok(&node, "enqueue?name=n&window_ms=600000").await;
    assert_eq!(ok(&node, "take?wait_ms=100").await["jobs"], json!([]));
    ok(&node, "update?rate=none").await;
    let job = ok(&node, "take").await["jobs"][0].take();
    assert_eq!(job["name"], "n");
    ok(&node, &format!("ack?receipt={}", job["receipt"].as_str().unwrap())).await;
    assert_eq!(ok(&node, "jobs?name=n").await["jobs"][0]["state"], "done");
    ok(&node, "enqueue").await;
    let delete = async || call(node.address(), "POST /v1/groups/q/delete", "", "").await;
    let deleted = wait::until("the takers have left", delete, |answer| answer.status == 200).await;
    assert_eq!(deleted.json(), json!({"dropped": 1}));
}

#[tokio::test]
async fn take_creates_a_temporary_queue() {
    let node = TestNode::start(1);
    ok(&node, "take?queue=true&idle_ms=1000&rate=5&wait_ms=0").await;
    let counts = async || call(node.address(), "GET /v1/groups/q/counts", "", "").await.status;
    wait::until("the queue ends", counts, |status| *status == 404).await;
}

#[tokio::test]
async fn invalid_request_names_its_fault() {
    let node = TestNode::start(1);
    ok(&node, "create?queue").await;
    for (route, words) in [
        ("enqueue?name=", "1 to 256 bytes"),
        ("enqueue?name=%FF", "UTF-8"),
        ("enqueue?replace", "need the name"),
        ("enqueue?name=n&cron=soon", "no cron expression"),
        ("enqueue?name=n&cron=*+*+*+*+*&zone=Mars", "no time zone"),
        ("enqueue?name=n&every_ms=0", "100 ms"),
        ("enqueue?retain", "unknown parameter"),
        ("cancel", "give the name"),
        ("jobs?name=n&state=dead", "give either"),
        ("jobs?state=done", "state must be"),
        ("update?rate=-1", "`rate`"),
    ] {
        let refused = ask(&node, route, "", "", 400).await;
        assert!(refused["reason"].as_str().unwrap().contains(words), "{route}: {refused}");
    }
}
