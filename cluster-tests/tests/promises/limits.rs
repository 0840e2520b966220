//! The limits of a user: connections, pushed bytes per second, and retained values.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broky_cluster_tests::grpc::{Call, Connection};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::until;
use broky_node::Access;
use broky_proto::v1::{self, ErrorCode, OutcomeKind};

use super::access::Verdict::{self, Allowed, Refused};
use super::access::{attempt, begin, write_access};

/// A node with permissions from a file.
struct Guarded {
    node: TestNode,
    file: PathBuf,
}

impl Guarded {
    fn start(name: &str, access: &str) -> Self {
        let file = std::env::temp_dir().join(format!("broky-limits-{name}-{}.toml", std::process::id()));
        write_access(&file, access);
        let access = Arc::new(Access::new(file.clone()).unwrap());
        // Use two workers, to test that the limits apply to the whole node and not to each worker.
        Self { node: TestNode::start_with(2, |config| config.access = access), file }
    }

    /// Opens a connection, and makes a call for a user.
    async fn connect(&self, user: &str) -> (Connection, Verdict) {
        let mut connection = Connection::open(self.node.address()).await;
        let verdict = attempt(&mut connection, user).await;
        (connection, verdict)
    }

    async fn stop(self) {
        self.node.stop().await;
        std::fs::remove_file(&self.file).unwrap();
    }
}

#[tokio::test]
async fn further_connection_is_refused_until_another_one_closes() {
    let text = |max: usize| format!("[users.feed]\npush = [\"a\"]\nlimit = {{ connections = {max} }}\n[users.other]\n");
    let guarded = Guarded::start("connections", &text(1));
    let (mut first, verdict) = guarded.connect("feed").await;
    assert_eq!(verdict, Allowed);

    let (mut second, verdict) = guarded.connect("feed").await;
    assert_eq!(verdict, Refused(ErrorCode::Overloaded));
    let end = begin(&mut second, "PushStream", Some("feed")).await.end().await;
    end.assert_refused(ErrorCode::Overloaded, "feed has 1 connections to this node, which is the limit");
    assert_eq!(guarded.connect("other").await.1, Allowed, "another user has no limit");
    assert_eq!(attempt(&mut first, "feed").await, Allowed, "the first connection still works");

    drop(first);
    let again = async || attempt(&mut second, "feed").await;
    until("the closed connection frees its place", again, |verdict| *verdict == Allowed).await;
    drop(second);

    write_access(&guarded.file, &text(2));
    let three = async || {
        let [one, two, three] =
            [guarded.connect("feed").await, guarded.connect("feed").await, guarded.connect("feed").await];
        [one.1, two.1, three.1]
    };
    let refused = Refused(ErrorCode::Overloaded);
    until("the new limit applies", three, |verdicts| *verdicts == [Allowed, Allowed, refused]).await;
    guarded.stop().await;
}

/// Sends requests of 128 KiB.
async fn send(connection: &mut Connection, requests: usize) -> Call {
    let mut call = begin(connection, "PushStream", Some("feed")).await;
    for _ in 0..requests {
        let message = v1::Message { key: "a".into(), payload: vec![0; 128 << 10].into(), ..v1::Message::default() };
        call.send_message(&v1::PushRequest { messages: vec![message], ..v1::PushRequest::default() });
    }
    call.half_close();
    call
}

#[tokio::test]
async fn user_pushes_no_faster_than_its_rate_and_loses_nothing() {
    let guarded = Guarded::start("rate", "[users.feed]\npush = [\"a\"]\nlimit = { bytes = \"1MiB/s\" }");
    let mut connections = [guarded.connect("feed").await.0, guarded.connect("feed").await.0];
    let started = Instant::now();
    let [first, second] = &mut connections;
    for mut call in [send(first, 8).await, send(second, 8).await] {
        for _ in 0..8 {
            let response: v1::PushResponse = call.next().await.unwrap();
            assert_eq!(response.outcomes[0].kind(), OutcomeKind::Committed, "{response:?}");
        }
        assert_eq!(call.end().await.status, Some(0));
    }
    // At 1 MiB/s, the user's 2 MiB take 2 s. Subtract 0.1 s for the allowed burst. Subtract 0.25 s, because the node
    // does not pause after the last 128 KiB of each of the two connections. So the pushes take at least 1.6 s.
    assert!(started.elapsed() >= Duration::from_millis(1_600), "{:?}", started.elapsed());
    guarded.stop().await;
}

/// Pushes a retained value as a user, and returns its outcome.
async fn retain(guarded: &Guarded, user: &str, key: String, payload_bytes: usize) -> v1::Outcome {
    let mut connection = Connection::open(guarded.node.address()).await;
    let mut call = begin(&mut connection, "Push", Some(user)).await;
    let payload = vec![0; payload_bytes].into();
    let message = v1::Message { key: key.into(), payload, retain: true, ..v1::Message::default() };
    call.send_message(&v1::PushRequest { messages: vec![message], ..v1::PushRequest::default() });
    call.half_close();
    call.next::<v1::PushResponse>().await.unwrap().outcomes.remove(0)
}

#[tokio::test]
async fn retained_max_limits_only_its_user_and_follows_the_file() {
    let text = |max: &str| format!("[users.feed]\npush = [\"a*\"]\n{max}\n[users.other]\npush = [\"*\"]\n");
    let guarded = Guarded::start("retained", &text("retained_max = \"100KiB\""));
    for number in 0..10 {
        assert_eq!(retain(&guarded, "feed", format!("a{number}"), 9_900).await.kind(), OutcomeKind::Committed);
    }
    let refused = retain(&guarded, "feed", "a10".into(), 9_900).await;
    assert_eq!(refused.code(), ErrorCode::RetainedFull);
    assert!(refused.reason.contains("of feed") && refused.reason.contains("retained_max"), "{refused:?}");
    let metrics = guarded.node.metrics().await;
    assert_eq!(metrics.get(r#"broky_retained_user_max_bytes{user="feed"}"#), 102_400.0);
    assert!((99_000.0..102_400.0).contains(&metrics.get(r#"broky_retained_user_bytes{user="feed"}"#)));
    for (user, key) in [("other", "a11"), ("feed", "a0")] {
        assert_eq!(retain(&guarded, user, key.into(), 9_900).await.kind(), OutcomeKind::Committed, "{user}");
    }

    write_access(&guarded.file, &text("retained_max = \"200KiB\""));
    let again = async || retain(&guarded, "feed", "a10".into(), 9_900).await.kind();
    until("the new limit applies", again, |kind| *kind == OutcomeKind::Committed).await;
    guarded
        .node
        .until(r#"broky_retained_user_bytes{user="feed"}"#, |bytes| (118_800.0..123_000.0).contains(&bytes))
        .await;
    guarded.stop().await;
}
