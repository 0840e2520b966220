//! Tests with the data directories of a cluster that a release has founded again, with its record of losses, and with its tokens.
//!
//! `generations.py` in the fixtures has written them.

use std::fs;

use broky_cluster_tests::wait::{self, in_time};
use broky_proto::pubsub_v1::SubscribeRequest;
use broky_proto::pubsub_v1::pub_sub_client::PubSubClient;
use serde_json::Value;

use super::Files;
use crate::node::ServedNode;

#[tokio::test]
async fn second_generation_of_0_6_0_forms_again_and_takes_in_a_directory_of_the_first() {
    second_generation_forms_again("0.6.0").await;
}

#[tokio::test]
async fn second_generation_of_0_7_0_forms_again_and_takes_in_a_directory_of_the_first() {
    second_generation_forms_again("0.7.0").await;
}

async fn second_generation_forms_again(release: &str) {
    let files = Files::unpack(release, "generations");
    let written = files.answer("saved-three/contents");
    // As after a crash, only the data directories tell the generation.
    for name in ["n1", "n2"] {
        fs::remove_file(files.path(&format!("saved-three/{name}/saved.bin"))).unwrap();
    }
    fs::remove_dir_all(files.path("saved-three/n3")).unwrap();
    fs::rename(files.path("saved-three/first-n3"), files.path("saved-three/n3")).unwrap();
    let cluster = files.start_saved("saved-three", &["n1", "n2", "n3"]);
    for node in &cluster.nodes {
        assert_eq!(node.status()["cluster"]["generation"], written["generation"]);
    }

    let node = &cluster.nodes[2];
    node.push_lines("news", b"new\n");
    assert_eq!(read_news(node, &written["token"], "new").await, ["gap LOST", "new"]);
}

#[tokio::test]
async fn lone_node_of_0_7_0_keeps_its_loss_and_accepts_its_short_and_compact_tokens() {
    loss_and_small_tokens_continue("saved-lone", &["n1"]).await;
}

#[tokio::test]
async fn cluster_of_0_7_0_keeps_its_loss_and_accepts_its_short_and_compact_tokens() {
    loss_and_small_tokens_continue("saved-three", &["n1", "n2", "n3"]).await;
}

async fn loss_and_small_tokens_continue(folder: &str, names: &[&str]) {
    let files = Files::unpack("0.7.0", &format!("loss-{folder}"));
    let written = files.answer(&format!("{folder}/contents"));
    let cluster = files.start_saved(folder, names);
    for node in &cluster.nodes {
        let report = async || node.status()["outlook"]["data"].take();
        wait::until("the status has the recorded loss", report, |report| *report == written["loss"]).await;
    }

    let node = &cluster.nodes[0];
    assert_eq!(read_news(node, &written["short_token"], "three").await, ["three"]);
    let position = files.path(&format!("{folder}/compact.position"));
    assert!(fs::read(&position).unwrap().starts_with(b"BRT\x02"), "the token is not compact");
    let news = node.run(&["sub", "news", "--position", &position, "--count", "2"]).wait().with_code(0);
    assert_eq!(news.text(), "two\nthree\n");
}

/// Checks a cluster that has loaded its saved files.
pub(super) async fn assert_generation_and_tokens_continue(node: &ServedNode, written: &Value) {
    assert_eq!(node.status()["cluster"]["generation"], written["generation"]);
    assert_eq!(read_news(node, &written["token"], "three").await, ["two", "three"]);
    if let Some(token) = written.get("first_token") {
        assert_eq!(read_news(node, token, "three").await, ["gap LOST", "one", "two", "three"]);
    }
}

/// Resumes with a token of `PubSub`. Returns the gaps and payloads up to the payload `last`.
async fn read_news(node: &ServedNode, token: &Value, last: &str) -> Vec<String> {
    let client = PubSubClient::connect(format!("http://{}", node.address)).await.unwrap();
    let resume_token = token.as_str().unwrap().to_owned();
    let request = SubscribeRequest { patterns: vec!["news".into()], resume_token, ..SubscribeRequest::default() };
    let subscribe = async || client.clone().subscribe(request.clone()).await;
    let mut batches = wait::until("the node accepts the token", subscribe, Result::is_ok).await.unwrap().into_inner();
    let mut news: Vec<String> = Vec::new();
    while news.last().is_none_or(|payload| payload != last) {
        let batch = in_time("a batch", batches.message()).await.unwrap().unwrap();
        news.extend(batch.gaps.iter().map(|gap| format!("gap {}", gap.reason)));
        news.extend(batch.messages.iter().map(|message| message.payload.escape_ascii().to_string()));
    }
    news.dedup_by(|next, gap| next == gap && gap.starts_with("gap"));
    news
}
