//! The rights of a producer of jobs.

use std::sync::Arc;

use broky_client::{Cancellation, Client, EnqueueError, ErrorCode, GroupChangeError, Message};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::program::folder::folder;
use broky_cluster_tests::wait::DEADLINE;
use broky_node::Access;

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
