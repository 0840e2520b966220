//! Tests that the JSON of each command and route has the same meaning for each reader.

use serde_json::{Value, json};

use crate::admin::http;
use crate::node::ServedNode;
use crate::process::{Process, until};

/// The time to live of the originals.
const HOUR_MS: u64 = 3_600_000;
/// The fields that describe one stored copy, or its state in a group. `ttl_ms` is the rest in a copy.
const OF_ONE_COPY: [&str; 16] = [
    "type",
    "vbucket",
    "offset",
    "time_ms",
    "ttl_ms",
    "id",
    "attempt",
    "state",
    "receipt",
    "member",
    "error",
    "failed_by",
    "failed_at_ms",
    "due_in_ms",
    "name",
    "window_left_ms",
];

fn shell(node: &ServedNode, line: &str) -> String {
    node.run(&line.split(' ').collect::<Vec<_>>()).wait().with_code(0).text()
}

/// The body of a successful answer.
fn call(node: &ServedNode, route: &str, headers: &str, body: &str) -> String {
    let answer =
        http(&node.address, &format!("{route} HTTP/1.0\r\n{headers}content-length: {}\r\n\r\n{body}", body.len()));
    assert_eq!(answer.split(' ').nth(1), Some("200"), "{route}: {answer}");
    answer.split_once("\r\n\r\n").unwrap().1.to_owned()
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

/// The only job of a route, as a line.
fn job(node: &ServedNode, route: &str) -> String {
    parse(&call(node, route, "", ""))["jobs"][0].to_string()
}

/// The events of a subscription, up to the first one of this type.
fn events(node: &ServedNode, query: &str, last: &str) -> String {
    use std::io::{BufRead as _, BufReader, Write as _};

    let mut stream = std::net::TcpStream::connect(&node.address).unwrap();
    write!(stream, "GET /v1/subscribe?{query} HTTP/1.0\r\n\r\n").unwrap();
    let mut events = String::new();
    for line in BufReader::new(stream).lines().map(Result::unwrap).skip_while(|line| !line.starts_with('{')) {
        events += &format!("{line}\n");
        if parse(&line)["type"] == last {
            break;
        }
    }
    events
}

fn push(node: &ServedNode, text: &str) {
    node.run(&["push", "--json"]).finish(text.as_bytes()).with_code(0).saying("1 committed");
}

/// The last message of a node.
fn last(node: &ServedNode) -> Value {
    parse(&shell(node, "sub * !system/inbox/* --last 1 --until-end --format json"))
}

/// The fields that a copy must share with its original.
fn meaning(mut message: Value) -> Value {
    message.as_object_mut().unwrap().retain(|name, _| !OF_ONE_COPY.contains(&name.as_str()) && name != "expires_ms");
    message
}

/// Pushes each text with the command and with the route, and compares the copies with `original`.
fn assert_copied(original: &Value, printed: &[String]) {
    let target = ServedNode::start();
    let expiry = |message: &Value| message["expires_ms"].as_u64().unwrap();
    let mut before = Value::Null;
    for text in printed {
        for is_http in [false, true] {
            if is_http {
                call(&target, "POST /v1/push", "", text);
            } else {
                push(&target, text);
            }
            let copy = last(&target);
            assert_ne!(copy["offset"], before["offset"], "{text}");
            assert_eq!(meaning(copy.clone()), meaning(original.clone()), "{text}");
            // The copy has the rest of the time, as of a moment between the two pushes.
            assert!(copy["ttl_ms"].as_u64().unwrap() < HOUR_MS, "{text}\n{copy}");
            assert!((expiry(original)..expiry(original) + 10_000).contains(&expiry(&copy)), "{text}\n{copy}");
            before = copy;
        }
    }
}

/// A message with each field that a job can have.
fn full_message() -> Value {
    json!({
        "key": "k", "partition_base64": "/w==", "payload_base64": "AP4=", "headers": {"text": "é\n"},
        "headers_base64": {"bytes": "gA=="}, "uid": "0ujtsYcgvSTl8PAuAdqWYSMnLOv", "ts_producer": "-1700000000000000001",
        "ttl_ms": HOUR_MS, "priority": 3,
    })
}

#[test]
fn printed_value_is_pushed_with_all_fields_and_its_expiry() {
    let node = ServedNode::start();
    let mut value = full_message();
    for flag in ["retain", "announce_expiry", "evictable"] {
        value[flag] = true.into();
    }
    push(&node, &value.to_string());
    let original = last(&node);
    assert_eq!(meaning(original.clone()), meaning(value));
    assert_eq!(original["expires_ms"], original["time_ms"].as_u64().unwrap() + HOUR_MS);
    let array = call(&node, "GET /v1/values?pattern=k", "", "");
    assert_eq!(parse(&array)[0], original);
    let printed = [
        shell(&node, "sub --from latest --until-end --format json"),
        array,
        events(&node, "pattern=k&from=latest", "latest"),
        events(&node, "pattern=k&from=earliest", "message"),
    ];
    assert_copied(&original, &printed);
}

#[test]
fn printed_job_is_pushed_in_each_state() {
    let node = ServedNode::start();
    node.groups(&["create", "g", "k"]).with_code(0);
    node.groups(&["create", "other", "k"]).with_code(0);
    push(&node, &full_message().to_string());
    let mut printed = vec![shell(&node, "sub --group other --count 1 --format json")];
    let mut list = |state: &str| {
        let lines = [shell(&node, "jobs g --json"), job(&node, "GET /v1/groups/g/jobs")];
        assert_eq!(parse(&lines[0]), parse(&lines[1]));
        assert_eq!(parse(&lines[0])["state"], state);
        printed.extend(lines);
    };
    list("waiting");
    let taken = job(&node, "POST /v1/groups/g/take");
    list("running");
    let receipt = json!([parse(&taken)["receipt"]]).to_string();
    call(&node, "POST /v1/groups/g/dead-letter?error=broken", "", &receipt);
    list("dead");
    printed.push(taken);
    assert_copied(&last(&node), &printed);
}

#[test]
fn copy_is_due_with_its_original() {
    let node = ServedNode::start();
    node.groups(&["create", "g", "k"]).with_code(0);
    push(&node, &json!({"key": "k", "delay_ms": HOUR_MS / 2, "ttl_ms": HOUR_MS}).to_string());
    let original = last(&node);
    assert_eq!(original["due_ms"], original["time_ms"].as_u64().unwrap() + HOUR_MS / 2);
    assert_copied(
        &original,
        &[original.to_string(), shell(&node, "jobs g --json"), job(&node, "GET /v1/groups/g/jobs")],
    );
    shell(&node, "jobs g --state scheduled --retry");
    assert_eq!(parse(&shell(&node, "jobs g --json"))["due_ms"], Value::Null);
}

#[test]
fn named_job_is_pushed_but_no_schedule_and_no_finished_job() {
    let node = ServedNode::start();
    shell(&node, "enqueue q one --create --name n --window 1h --ttl 1h");
    let printed = [shell(&node, "jobs q --name n --json"), job(&node, "GET /v1/groups/q/jobs?name=n")];
    assert_copied(&parse(&printed[0]), &printed);
    shell(&node, "sub --group q --count 1");
    shell(&node, "enqueue q two --name s --every 1h");
    for (name, words) in [("n", "the job is done"), ("s", "cannot keep a `schedule`")] {
        let line = shell(&node, &format!("jobs q --name {name} --json"));
        node.run(&["push", "--json"]).finish(line.as_bytes()).with_code(1).saying(words);
    }
    let page = call(&node, "GET /v1/groups/q/jobs", "", "");
    node.run(&["push", "--json"]).finish(page.as_bytes()).with_code(74).saying(".jobs[]").saying("0 committed");
}

#[test]
fn printed_request_and_reply_keep_their_headers() {
    let node = ServedNode::start();
    let reader = node.subscribe(&["price", "!system/inbox/*", "--format", "json", "--count", "2"]);
    let responder = Process::start(node.command(&["reply", "price"]).args(["--", "/bin/cat"]));
    responder.until_said("subscribed to");
    shell(&node, "request price tea --timeout 3600");
    let text = reader.wait().with_code(0).text();
    assert_eq!(text.matches("correlation").count(), 2, "{text}");
    for line in text.lines() {
        assert_copied(&parse(line), &[line.to_owned()]);
    }
}

#[test]
fn printed_definition_creates_the_same_group() {
    let node = ServedNode::start();
    let flags = ["a.*", "b", "--max-attempts", "3", "--backoff", "2s", "--rate", "10", "--idle", "1h", "--json"];
    let created = parse(&node.groups(&[&["create", "g"], &flags[..]].concat()).with_code(0).text());
    let shown = parse(&node.groups(&["show", "g", "--json"]).with_code(0).text());
    let answered = parse(&call(&node, "POST /v1/groups/g/update?max_attempts=3", "", ""));
    for (printed, name) in [&created, &shown, &answered].into_iter().zip(1..) {
        let patterns = printed["patterns"].as_array().unwrap().iter().map(|it| ("pattern", it));
        let options = printed["options"].as_object().unwrap().iter().map(|(name, it)| (name.as_str(), it));
        let query: Vec<_> =
            patterns.chain(options).map(|(name, it)| format!("{name}={}", it.as_str().unwrap())).collect();
        let copy = parse(&call(&node, &format!("POST /v1/groups/{name}/create?{}", query.join("&")), "", ""));
        assert_eq!([&copy["patterns"], &copy["options"]], [&created["patterns"], &created["options"]]);
        assert_eq!(copy["options"]["idle_ms"], "3600000");
    }
}

#[test]
fn expired_value_does_not_return() {
    let node = ServedNode::start();
    let line = r#"{"key":"k","payload":"old","retain":true,"ttl_ms":3600000,"expires_ms":1}"#;
    let pushed = node.run(&["push", "--json"]).finish(line.as_bytes());
    pushed.with_code(0).saying("0 committed").saying("expired messages skipped: 1");
    call(&node, "POST /v1/push", "", line);
    until("the value has expired", || node.values("k", "%p").is_empty().then_some(()));
}

#[test]
fn repeated_copy_is_stored_once_although_its_time_runs() {
    let node = ServedNode::start();
    push(&node, &full_message().to_string());
    let line = last(&node).to_string();
    for is_duplicate in [false, true] {
        assert_eq!(parse(&call(&node, "POST /v1/push", "idempotency-key: 1\r\n", &line))["duplicate"], is_duplicate);
        // This takes more than a millisecond.
        last(&node);
    }
}

#[test]
fn gap_in_a_stream_fails_the_push() {
    let node = ServedNode::start();
    let events = b"{\"type\":\"heartbeat\"}\n{\"type\":\"gap\",\"reason\":\"SLOW\"}\n";
    node.run(&["push", "--json"]).finish(events).with_code(1).saying("message 2: the event `gap`");
}

#[test]
fn line_that_0_7_0_has_printed_is_read() {
    let node = ServedNode::start();
    let line = r#"{"key":"k","key_partition":"/w==","payload":"AP4=","headers":{"bytes":"gA==","text":"é\n"},
        "uid":"0ujtsYcgvSTl8PAuAdqWYSMnLOv","ts_producer":-1700000000000000001,"ts_producer_text":"-1700000000000000001",
        "retain":false,"ttl_ms":0,"crc32":1,"ts_broker":2,"ts_broker_text":"2","epoch":1,"vbucket":3,"offset":4,
        "base64":["key_partition","payload","headers.bytes"],"priority":3}"#;
    push(&node, &line.replace('\n', ""));
    assert_eq!(meaning(last(&node)), meaning(full_message()));
}
