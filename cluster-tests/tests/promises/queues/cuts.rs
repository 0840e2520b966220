//! A healthy worker whose call is cut keeps its jobs. The jobs of a dead worker move.

use std::sync::Arc;
use std::time::Duration;

use broky_client::{Client, TokenFile};
use broky_cluster_tests::launch::embedded::{TestNode, client_of};
use broky_cluster_tests::launch::free_address;
use broky_cluster_tests::member::{self, Member};
use broky_cluster_tests::outcomes::next;
use broky_cluster_tests::program::folder::{folder, replace};
use broky_cluster_tests::relay::Relay;
use broky_cluster_tests::wait::{DEADLINE, until};
use broky_node::{Access, NodeConfig};
use tokio::sync::watch;

use super::{Cluster, EMPTY, HOUR, QUEUE, Runs, WORKERS, Worker};
use super::{enqueue_numbers, join, queue, until_counts, until_members};

/// A group waits 3 s for a member whose call is cut. After this time, it has decided.
const DECIDED: Duration = Duration::from_millis(3_500);

/// Clients then reach the node only at the addresses that they were given.
fn hide(config: &mut NodeConfig) {
    config.advertise = Some(free_address().unwrap().to_string());
}

/// Cuts the call of a worker with three running jobs, while another worker is idle.
async fn assert_jobs_run_once(busy: &Client, idle: &Client, cut: impl AsyncFnOnce()) {
    let runs = Runs::default();
    let (finish, may_finish) = watch::channel(false);
    let noted = runs.clone();
    let first = Worker::spawn(busy.work(QUEUE, 3, move |job| {
        noted.note(&job);
        let mut may_finish = may_finish.clone();
        async move { Ok(may_finish.wait_for(|may| *may).await.map(drop)?) }
    }));
    until_members(idle, 1).await;
    enqueue_numbers(idle, 0..3).await;
    runs.until_count(3).await;
    let second = Worker::noting(idle, &runs);
    until_members(idle, 2).await;
    cut().await;
    tokio::time::sleep(DECIDED).await;
    finish.send_replace(true);
    until_counts(idle, EMPTY).await;
    assert_eq!(runs.payloads(), ["0", "1", "2"]);
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_token_lets_no_job_run_twice() {
    let folder = folder("rotation");
    let access = folder.join("access.toml");
    let token = folder.join("token");
    let accept = |tokens: &[&str]| {
        let hex =
            |token: &&str| broky_net::tls::sha256(token.as_bytes()).iter().map(|it| format!("{it:02x}")).collect();
        let hashes: Vec<_> = tokens.iter().map(hex).map(|hash: String| format!("sha256:{hash}")).collect();
        let rights = format!("push = ['{QUEUE}']\nsubscribe = ['{QUEUE}']\ngroups = ['{QUEUE}']");
        replace(access.to_str().unwrap(), format!("[users.app]\ntoken = {hashes:?}\n{rights}\n"));
    };
    accept(&["old", "new"]);
    replace(token.to_str().unwrap(), "old");
    let node = TestNode::start_with(WORKERS, |config| config.access = Arc::new(Access::new(access.clone()).unwrap()));
    let builder = || Client::builder().address(node.address().to_string()).connect_timeout(DEADLINE);
    let busy = builder().token_file(TokenFile::open(&token).unwrap()).connect().await.unwrap();
    let idle = builder().token("new").unwrap().connect().await.unwrap();
    let stale = builder().token("old").unwrap().connect().await.unwrap();
    assert_jobs_run_once(&busy, &idle, async || {
        replace(token.to_str().unwrap(), "new");
        accept(&["new"]);
        until("the old token is revoked", async || stale.jobs(QUEUE).counts().await, Result::is_err).await.unwrap_err();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_of_a_proxy_lets_no_job_run_twice() {
    let node = TestNode::start_with(WORKERS, hide);
    let proxy = Relay::start(node.address()).await;
    assert_jobs_run_once(&client_of(proxy.address()).await, &node.client().await, async || proxy.cut()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_of_the_node_of_a_worker_lets_no_job_run_twice() {
    let mut cluster = Cluster::start(hide).await;
    let at = cluster.coordinator().await;
    let [coordinator, near, far] = [0, 1, 2].map(|step| cluster.0[(at + step) % 3].1.address());
    let balancer = Relay::start(near).await;
    assert_jobs_run_once(&client_of(balancer.address()).await, &client_of(coordinator).await, async || {
        balancer.lead_to(far);
        cluster.stop((at + 1) % 3).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_of_a_killed_worker_moves_long_before_its_deadline() {
    let (node, client) = queue().await;
    client.update_group(QUEUE).ack_deadline(HOUR).await.unwrap();
    let mut killed = Member::join(node.address(), member::join(QUEUE, QUEUE, 1)).await;
    enqueue_numbers(&client, 0..1).await;
    killed.receive(1).await;
    let mut other = join(&client, 1).await;
    drop(killed);
    assert_eq!(next(&mut other).await.attempt(), 2);
}
