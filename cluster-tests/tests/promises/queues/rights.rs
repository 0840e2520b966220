//! The rights of producers and workers.

use std::sync::Arc;

use broky_client::{Cancellation, Client, EnqueueError, ErrorCode, GroupChangeError, Message};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::program::folder::folder;
use broky_cluster_tests::wait::DEADLINE;
use broky_node::Access;
use broky_proto::v1::{CopiesPart, CopiesRequest};

use super::{Counts, EMPTY, QUEUE, WORKERS, counts};
use crate::access::write_access;

const ACCESS: &str = r#"
    [users.worker]
    subscribe = ["mail.*"]
    groups = ["mail"]

    [users.author]
    push = ["mail.*"]
    subscribe = ["mail.*"]
    groups = ["mail"]

    [users.eu]
    push = ["mail.eu", "news"]

    [users.eu_worker]
    push = ["mail.eu"]
    subscribe = ["mail.eu"]
    groups = ["mail"]

    [users.us]
    push = ["mail.us"]
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_that_may_only_push_enqueues_and_cancels_only_with_its_keys() {
    let path = folder("producers").join("access.toml");
    write_access(&path, ACCESS);
    let node = TestNode::start_with(WORKERS, |config| config.access = Arc::new(Access::new(path).unwrap()));
    let [author, worker, eu, us] = ["author", "worker", "eu", "us"].map(|user| {
        let builder = Client::builder().address(node.address().to_string()).connect_timeout(DEADLINE);
        builder.token(user).unwrap().connect_lazily().unwrap()
    });
    author.create_queue(QUEUE).patterns(["mail.*"]).await.unwrap();
    let enqueue = |user: &Client, key: &'static str| user.enqueue_message(QUEUE, Message::new(key, "")).name("n");
    enqueue(&eu, "mail.eu").await.unwrap();

    let attempts = [
        ("another user's key", enqueue(&eu, "mail.us").name("other")),
        ("a key that the group does not read", enqueue(&eu, "news").name("other")),
        ("the replacement of another user's job", enqueue(&us, "mail.us").replace()),
        ("a user that may not push", enqueue(&worker, "mail.eu").name("other")),
    ];
    for (what, attempt) in attempts {
        let result = attempt.await;
        assert!(matches!(result, Err(EnqueueError::Rejected { code: ErrorCode::Denied, .. })), "{what}: {result:?}");
    }
    let result = eu.enqueue("news", "").create().await;
    assert!(matches!(result, Err(EnqueueError::NoQueue(_))), "this user creates no queue: {result:?}");
    let errors = [
        us.jobs(QUEUE).cancel("n").await.err(),
        eu.jobs(QUEUE).get("n").await.err(),
        eu.jobs(QUEUE).counts().await.err(),
        eu.create_queue("news").await.err(),
        eu.delete_group(QUEUE).await.err(),
    ];
    for (at, error) in errors.iter().enumerate() {
        assert!(matches!(error, Some(GroupChangeError::Refused { code: ErrorCode::Denied, .. })), "{at}: {error:?}");
    }
    assert_eq!(counts(&worker.jobs(QUEUE)).await, Counts { waiting: 1, ..EMPTY });
    assert_eq!(eu.jobs(QUEUE).cancel("n").await, Ok(Cancellation::Cancelled));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_pattern_needs_a_permission_until_its_jobs_are_gone() {
    let path = folder("narrowed").join("access.toml");
    write_access(&path, ACCESS);
    let node = TestNode::start_with(WORKERS, |config| config.access = Arc::new(Access::new(path).unwrap()));
    let [author, eu] = ["author", "eu_worker"].map(|user| {
        let builder = Client::builder().address(node.address().to_string()).connect_timeout(DEADLINE);
        builder.token(user).unwrap().connect_lazily().unwrap()
    });
    author.create_queue(QUEUE).patterns(["mail.*"]).await.unwrap();
    for key in ["mail.eu", "mail.us"] {
        author.enqueue_message(QUEUE, Message::new(key, "")).name(key).await.unwrap();
    }
    author.update_group(QUEUE).patterns(["mail.eu", "mail.ch"]).await.unwrap();
    author.update_group(QUEUE).patterns(["mail.eu"]).await.unwrap();

    let records = CopiesRequest { part: CopiesPart::Records.into(), group: QUEUE.into(), ..CopiesRequest::default() };
    let mut copies = Vec::new();
    for shard in 0..u32::from(WORKERS) {
        copies.push(eu.copies(&node.address().to_string(), &CopiesRequest { shard, ..records.clone() }).await);
    }
    let errors = [
        eu.join_group(QUEUE).await.err().map(|error| error.to_string()),
        eu.jobs(QUEUE).get("mail.us").await.err().map(|error| error.to_string()),
        eu.jobs(QUEUE).cancel("mail.us").await.err().map(|error| error.to_string()),
        eu.update_group(QUEUE).rate(0.0).await.err().map(|error| error.to_string()),
        eu.delete_group(QUEUE).await.err().map(|error| error.to_string()),
        copies.into_iter().find_map(Result::err).map(|error| error.to_string()),
    ];
    for (at, error) in errors.iter().enumerate() {
        assert!(error.as_ref().is_some_and(|error| error.contains("may not")), "{at}: {error:?}");
    }
    assert_eq!(author.jobs(QUEUE).cancel("mail.us").await, Ok(Cancellation::Cancelled));
    assert_eq!(counts(&eu.jobs(QUEUE)).await, Counts { waiting: 1, ..EMPTY });
}
