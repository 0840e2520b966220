//! Tests that a retry is stored once, when a release has stored the first attempt and saved its key at a stop.
//!
//! `retries.py` in the fixtures has made the first attempts.

use std::net::SocketAddr;

use broky_cluster_tests::grpc::Connection;
use broky_cluster_tests::http::{Answer, call};
use broky_cluster_tests::wait;
use broky_proto::pubsub_v1::{PushBatchRequest, PushRequest, PushResponse};
use serde_json::Value;

use super::Files;
use crate::node::ServedNode;
use crate::process::Process;

/// The keys of one caller's messages, below its prefix.
const STORED: [&str; 9] = ["1.eu", "1.us", "2.eu", "2.us", "batch.eu", "batch.us", "lock", "push", "single"];

#[tokio::test]
async fn retry_keys_in_the_saved_file_of_a_lone_node_of_0_7_0_hold() {
    let files = Files::unpack("0.7.0", "retries-lone");
    let cluster = files.start_saved("saved-lone", &["n1"]);
    assert_retries_are_stored_once(&cluster.nodes[0], &files.answer("saved-lone/contents")).await;
}

#[tokio::test]
async fn retry_keys_in_the_saved_files_of_a_cluster_of_0_7_0_hold() {
    let files = Files::unpack("0.7.0", "retries-three");
    let cluster = files.start_saved("saved-three", &["n1", "n2", "n3"]);
    assert_retries_are_stored_once(&cluster.nodes[1], &files.answer("saved-three/contents")).await;
}

#[tokio::test]
async fn retry_keys_of_users_in_a_saved_file_of_0_7_0_hold() {
    let files = Files::unpack("0.7.0", "retries-users");
    let directory = files.path("saved-users/n1");
    let access = files.path("saved-users/access.toml");
    let node = ServedNode::start_with(&["--name", "n1", "--data-dir", &directory, "--access", &access]);
    assert_retries_are_stored_once(&node, &files.answer("saved-users/contents")).await;
}

async fn assert_retries_are_stored_once(node: &ServedNode, written: &Value) {
    // The level changes the identity of a retry.
    let old_level = written["level"].as_u64().unwrap();
    let level = async || node.status()["cluster"]["level"].as_u64();
    wait::until("the feature level rises", level, |level| *level > Some(old_level)).await;
    for attempts in written["retries"].as_array().unwrap() {
        let caller = Caller { node, name: text(&attempts["name"]), token: text(&attempts["token"]) };
        caller.repeat_calls().await;
        for request in attempts["http"].as_array().unwrap() {
            caller.repeat_request(request).await;
        }
        assert_eq!(caller.stored_keys(), STORED, "the messages of {}", caller.name);
        let jobs = caller.ask(&format!("GET /v1/groups/retried-{}/jobs", caller.name), "", "").await.json();
        assert_eq!(jobs["jobs"].as_array().unwrap().len(), 1, "{jobs}");
    }
}

/// The sender of the first attempts. Without users, its token is empty.
struct Caller<'a> {
    node: &'a ServedNode,
    name: &'a str,
    token: &'a str,
}

impl Caller<'_> {
    async fn repeat_calls(&self) {
        self.repeat_call("Push", &PushRequest { retry_key: "order-17".into(), ..self.message("push") }).await;
        let messages = vec![self.message("2.eu"), self.message("2.us")];
        let batch = PushBatchRequest { messages, retry_key: format!("run-{}", self.name), number: 2 };
        self.repeat_call("PushBatch", &batch).await;
    }

    async fn repeat_call(&self, method: &str, message: &impl prost::Message) {
        let attempt = async || {
            let mut head = http::Request::post(format!("http://test/broky.pubsub.v1.PubSub/{method}"));
            head = head.header("content-type", "application/grpc");
            if !self.token.is_empty() {
                head = head.header("authorization", format!("Bearer {}", self.token));
            }
            let mut connection = Connection::open(self.node.address.parse().unwrap()).await;
            let mut call = connection.request(head.body(()).unwrap()).await;
            call.send_message(message);
            call.half_close();
            call.next::<PushResponse>().await
        };
        assert!(wait::until(method, attempt, Result::is_ok).await.unwrap().duplicate, "{method} is stored again");
    }

    /// The answer must name the messages or the job of the first answer.
    async fn repeat_request(&self, request: &Value) {
        let line = format!("POST {}", text(&request["path"]));
        let key = format!("idempotency-key: {}\r\n", text(&request["key"]));
        let answer = self.ask(&line, &key, text(&request["body"])).await;
        let first = Answer { body: text(&request["answer"]).to_owned(), ..answer.clone() };
        let places = |answer: &Answer| -> Vec<_> {
            let place = |outcome: &Value| ["outcome", "vbucket", "offset", "id"].map(|field| outcome[field].clone());
            answer.documents().iter().map(place).collect()
        };
        assert_eq!(places(&answer), places(&first), "{line}: {}", answer.body);
    }

    fn stored_keys(&self) -> Vec<String> {
        let prefix = format!("retried.{}.", self.name);
        let pattern = format!("{prefix}*");
        let mut command =
            self.node.command(&["sub", &pattern, "--from", "earliest", "--until-end", "--format", r"%k\n"]);
        if !self.token.is_empty() {
            command.env("BROKY_TOKEN", self.token);
        }
        let mut keys: Vec<_> =
            Process::start(&mut command).wait().text().lines().map(|key| key.replace(&prefix, "")).collect();
        keys.sort();
        keys
    }

    fn message(&self, key: &str) -> PushRequest {
        let payload = key.as_bytes().to_vec().into();
        PushRequest { key: format!("retried.{}.{key}", self.name), payload, ..PushRequest::default() }
    }

    /// Repeats a request while the node is not ready for it.
    async fn ask(&self, line: &str, headers: &str, body: &str) -> Answer {
        let address: SocketAddr = self.node.address.parse().unwrap();
        let identity =
            if self.token.is_empty() { String::new() } else { format!("authorization: Bearer {}\r\n", self.token) };
        let headers = format!("{identity}{headers}");
        wait::until(line, async || call(address, line, &headers, body).await, |answer| answer.status < 500).await
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}
