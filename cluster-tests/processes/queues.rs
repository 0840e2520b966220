//! Tests of job queues whose nodes all stop and start again.

use std::time::Duration;

use broky_client::{Cancellation, Client, EnqueueOutcome, JobState, Schedule};
use broky_cluster_tests::launch::NodeSpec;
use broky_cluster_tests::outcomes::next;

use crate::cluster::{Cluster, founders};
use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{DEADLINE, Signal};

const HOUR: Duration = Duration::from_secs(3_600);
const TICK: Duration = Duration::from_millis(200);

async fn start(specs: &[NodeSpec]) -> (Cluster, Client) {
    let cluster = Cluster::start_from(specs, ServedNode::spawn);
    cluster.until_replicated();
    let addresses = cluster.nodes.iter().map(|node| node.address.clone());
    let client = Client::builder().addresses(addresses).connect_timeout(DEADLINE).connect().await.unwrap();
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_schedules_and_rates_survive_a_planned_stop_of_all_nodes() {
    let with_data = |spec| NodeSpec { data_dir: Some(folder("queues")), ..spec };
    let specs: Vec<_> = founders(&["a", "b", "c"], &["--save-on-stop"]).into_iter().map(with_data).collect();
    let (cluster, client) = start(&specs).await;
    client.create_queue("paused").rate(0.0).await.unwrap();
    client.enqueue("paused", "").await.unwrap();
    client.create_queue("mail").rate(50.0).await.unwrap();
    client.enqueue("mail", "").name("done").window(HOUR).await.unwrap();
    assert_eq!(client.jobs("mail").take(DEADLINE).await.unwrap().job.unwrap().ack().await, Ok(true));
    let reminder = client.enqueue("mail", "").name("reminder").delay(HOUR).await.unwrap();
    client.enqueue("mail", "").name("tick").every(TICK).await.unwrap();
    client.enqueue("mail", "").name("cancelled").await.unwrap();
    assert_eq!(client.jobs("mail").cancel("cancelled").await, Ok(Cancellation::Cancelled));
    client.close().await;
    cluster.nodes.iter().for_each(|node| node.process.signal(Signal::TERM));
    for node in cluster.nodes {
        node.process.wait().with_code(0);
    }

    let (_cluster, client) = start(&specs).await;
    let get = async |name: &str| client.jobs("mail").get(name).await.unwrap();
    let again = client.enqueue("mail", "").name("reminder").await.unwrap();
    assert_eq!((again.outcome, again.id), (EnqueueOutcome::Ignored, reminder.id));
    assert!(get("reminder").await.unwrap().due_in > Some(HOUR / 2));
    assert_eq!(get("done").await.unwrap().state, JobState::Done);
    assert_eq!(get("tick").await.unwrap().schedule, Some(Schedule::Every(TICK)));
    assert!(get("cancelled").await.is_none());
    let mut member = client.group("mail", ["mail"]).await.unwrap();
    assert_eq!(member.definition().options["rate"], "50");
    let mut latest = None;
    for _ in 0..3 {
        let run = next(&mut member).await;
        assert!(run.name() == Some("tick") && run.due() > latest, "{run:?}");
        latest = run.due();
        run.ack();
    }
    assert!(client.jobs("paused").take(TICK).await.unwrap().job.is_none());
    assert_eq!(client.jobs("paused").counts().await.unwrap().waiting, 1);
}
