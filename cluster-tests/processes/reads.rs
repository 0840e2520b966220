//! Tests that a read sees every write that was acknowledged before it began, and that a cut-off node refuses it.

use std::time::Duration;

use broky_client::{Client, Message, Opener, SubscribeOptions};
use broky_cluster_tests::http::{Answer, call};
use broky_cluster_tests::wait::in_time;

use crate::cluster::Cluster;
use crate::node::ServedNode;

const ROUNDS: usize = 30;

/// Makes an HTTP call. Repeats it after a refusal, which a busy machine can cause.
async fn served(node: &ServedNode, line: &str) -> Answer {
    let repeat = async {
        loop {
            let answer = call(node.address.parse().unwrap(), line, "", "").await;
            if answer.status != 503 {
                return answer;
            }
        }
    };
    in_time(line, repeat).await
}

/// The payload of the last retained value of a subscription.
async fn last_value(opener: Opener) -> Vec<u8> {
    let mut values = opener.all_values().await.unwrap();
    let mut last = Vec::new();
    loop {
        let batch = in_time("the values", values.next_batch()).await.unwrap().unwrap();
        batch.messages().filter(|it| it.is_retained()).for_each(|it| last = it.payload().to_vec());
        if batch.has_latest() {
            return last;
        }
    }
}

/// Each value as `key=payload`, sorted. Reads until the subscription ends.
async fn listed(client: &Client, options: SubscribeOptions) -> Vec<String> {
    let mut values = client.subscription(options).only_values().await.unwrap();
    let mut all = Vec::new();
    while let Some(batch) = in_time("the values", values.next_batch()).await {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        all.extend(batch.unwrap().messages().map(|it| format!("{}={}", text(it.key()), text(it.payload()))));
    }
    assert!(values.resume_token().is_none());
    all.sort();
    all
}

/// Leaders send few small values with their answer. Many or large ones need a subscription.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_of_any_size_has_each_value_once() {
    let cluster = Cluster::start(&["a", "b", "c", "d"]);
    let client = cluster.nodes[0].client().await;
    for (name, count, bytes) in [("none", 0, 1), ("few", 10, 1), ("many", 3_000, 1), ("large", 2, 200_000)] {
        let payload = "x".repeat(bytes);
        let keys: Vec<_> = (0..count).map(|number| format!("{name}.{number:04}")).collect();
        let values: Vec<_> = keys.iter().map(|key| Message::new(key.clone(), payload.clone()).retain(true)).collect();
        assert!(client.push(&values).await.unwrap().iter().all(Result::is_ok));
        let expected: Vec<_> = keys.iter().map(|key| format!("{key}={payload}")).collect();
        let options = SubscribeOptions::new([format!("{name}.*")]);
        assert!(listed(&client, options.clone()).await == expected, "{name}");
        assert!(listed(&client, options.key_partitions([format!("{name}.0000")])).await == expected[..count.min(1)]);
        for node in &cluster.nodes {
            let list = served(node, &format!("GET /v1/values?pattern={name}.*")).await.json();
            let mut found: Vec<_> = list.as_array().unwrap().iter().map(|it| it["key"].as_str().unwrap()).collect();
            found.sort_unstable();
            assert_eq!(found, keys);
        }
    }
}

/// Four nodes have three copies. So a reader's node is a leader, a follower, or has no copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_read_sees_the_write_before_it_at_every_node() {
    let cluster = Cluster::start(&["a", "b", "c", "d"]);
    let client = cluster.nodes[0].client().await;
    client.create_group("later", ["job.*"]).await.unwrap();
    for round in 0..ROUNDS {
        let node = &cluster.nodes[round % 4];
        let key = format!("value.{round}.end");
        let write = async |payload: &'static str| client.set_value(Message::new(key.clone(), payload)).await.unwrap();
        let offset = write("one").await;
        assert_eq!(client.value(key.clone()).await.unwrap().unwrap().offset(), offset);
        write("two").await;
        assert_eq!(served(node, &format!("GET /v1/values/{key}")).await.body, "two");
        write("three").await;
        assert_eq!(served(node, &format!("GET /v1/values?pattern={key}")).await.json()[0]["payload"], "three");
        write("four").await;
        assert_eq!(last_value(client.subscription(SubscribeOptions::new([key.clone()]))).await, b"four");
        write("five").await;
        assert_eq!(listed(&client, SubscribeOptions::new([key.clone()])).await, [key.clone() + "=five"]);
        write("").await;
        assert!(client.value(key.clone()).await.unwrap().is_none());

        let job = Message::new(format!("job.{round}"), "").delay(Duration::from_secs(3_600));
        client.push(std::slice::from_ref(&job)).await.unwrap()[0].as_ref().unwrap();
        assert_eq!(client.jobs("later").page(None, 10).await.unwrap().jobs.len(), 1, "round {round}");
        client.push(&[job]).await.unwrap()[0].as_ref().unwrap();
        assert_eq!(served(node, "POST /v1/groups/later/jobs/delete?state=delayed").await.json()["count"], 2);
        client.push(&[Message::new(format!("job.{round}"), "")]).await.unwrap()[0].as_ref().unwrap();
        let taken = served(node, "POST /v1/groups/later/take?wait_ms=0").await.json();
        served(node, &format!("POST /v1/groups/later/ack?receipt={}", taken["jobs"][0]["receipt"].as_str().unwrap()))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_off_node_answers_only_reads_that_accept_old_values() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    let alone = &cluster.nodes[0];
    let client = alone.client().await;
    // The node leads some of these keys, and follows others.
    let keys = (0..12).map(|number| format!("k{number}"));
    for key in keys.clone() {
        client.set_value(Message::new(key, "old")).await.unwrap();
    }
    cluster.until_replicated();
    served(alone, "GET /v1/values?pattern=k*").await;
    cluster.nodes[1..].iter().for_each(|node| node.process.stop());

    let address = alone.address.parse().unwrap();
    let paths = keys.map(|key| format!("GET /v1/values/{key}?")).chain(["GET /v1/values?pattern=k*&".to_owned()]);
    let check = async |path: String| {
        let refused = call(address, &path, "", "").await;
        assert!(refused.status == 503 && refused.body.contains("stale"), "{refused:?}");
        assert!(served(alone, &format!("{path}stale=true")).await.body.contains("old"));
    };
    futures_util::future::join_all(paths.map(check)).await;
    assert_eq!(client.stale_value("k0", "").await.unwrap().unwrap().payload(), b"old");
    assert_eq!(last_value(client.subscription(SubscribeOptions::new(["k0"])).stale()).await, b"old");
    let values = ["sub", "k0", "--from", "latest", "--until-end"];
    alone.run(&[&values[..], &["--timeout=3"]].concat()).wait().with_code(69);
    assert_eq!(alone.run(&[&values[..], &["--stale"]].concat()).wait().with_code(0).stdout, b"old\n");
}
