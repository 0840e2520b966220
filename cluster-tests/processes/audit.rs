//! Tests of the log lines for calls that destroy data or change the cluster.

use broky_client::JobState;

use crate::admin::http;
use crate::folder::replace;
use crate::node::ServedNode;
use crate::tls::{Folder, new_token};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_port_logs_a_deletion_once_with_its_user() {
    let files = Folder::new();
    let access = files.file("access.toml");
    let (token, line) = new_token();
    let rights = "push = ['*']\nsubscribe = ['*']\ngroups = ['*']\n";
    replace(&access, format!("[anonymous]\n{rights}[users.intern]\n{line}\nadmin = true"));
    let node = ServedNode::start_with(&["--access", &access]);
    let post = |address: &str, path: &str| {
        http(address, &format!("POST {path} HTTP/1.0\r\nauthorization: Bearer {token}\r\ncontent-length: 0\r\n\r\n"))
    };
    let client = node.client().await;
    client.create_queue("q").await.unwrap();
    for name in ["a", "b", "c"] {
        client.enqueue("q", "the payload").name(name).await.unwrap();
    }
    post(&node.address, "/v1/groups/q/cancel?name=a");
    client.jobs("q").state(JobState::Waiting).delete().await.unwrap();
    post(&node.admin, &format!("/groups/q/delete?token={token}"));
    node.process.until_said("POST /groups/q/delete");
    let log = node.process.stderr();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("broky_node::audit")).collect();
    let expected = [
        ["intern", "cancel the job of q with the name a", "cancelled"],
        ["a client without an identity", "delete the waiting jobs of q", "done, 2 jobs"],
        ["intern", "POST /groups/q/delete", "200 deleted"],
    ];
    assert_eq!(lines.len(), expected.len(), "{log}");
    for (line, words) in lines.into_iter().zip(expected) {
        assert!(line.contains("client=127.") && words.iter().all(|it| line.contains(it)), "{line}");
    }
    assert!(!log.contains(&token) && !log.contains("the payload"), "{log}");
}
