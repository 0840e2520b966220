//! Tests of enqueued jobs in `broky backup` and `broky restore`.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use broky_client::{Cancellation, Client, EnqueueOutcome, JobState, Schedule, Task};
use broky_cluster_tests::wait;
use futures_util::future::try_join_all;
use tokio::task::{JoinSet, block_in_place};

use crate::backups::{DAY, MANY, fill, jobs, link, new_file, run, with_folder};
use crate::cluster::Cluster;
use crate::node::{ServedNode, small_node};

const CHAINS: usize = 6;

/// Gives the paused queue `q` a job of each kind. Returns the due time of its schedule.
async fn add_each_kind(client: &Client) -> Vec<u8> {
    client.create_queue("q").await.unwrap();
    let take = async || client.jobs("q").take(DAY).await.unwrap().job.unwrap();
    client.enqueue("q", "1").name("done").window(DAY).await.unwrap();
    take().await.ack().await.unwrap();
    client.enqueue("q", "2").name("dead").await.unwrap();
    take().await.dead_letter("broken").await.unwrap();
    client.enqueue("q", "3").name("failed").await.unwrap();
    take().await.nack(DAY, "later").await.unwrap();
    client.update_group("q").rate(0.0).await.unwrap();
    client.enqueue("q", "4").name("waiting").window(DAY).priority(7).await.unwrap();
    client.enqueue("q", "5").name("reminder").delay(DAY).await.unwrap();
    client.enqueue("q", "6").name("yearly").cron("0 2 1 1 *", "Asia/Tokyo").await.unwrap();
    client.enqueue("q", "7").name("daily").every(2 * DAY).delay(DAY).await.unwrap();
    client.enqueue("q", "8").await.unwrap();
    due_of(client, "daily").await
}

async fn due_of(client: &Client, name: &str) -> Vec<u8> {
    client.jobs("q").get(name).await.unwrap().unwrap().message.view().headers()["broky-due-ms"].to_vec()
}

async fn assert_each_kind(client: &Client, due: &[u8]) {
    let queue = client.jobs("q");
    let get = async |name| queue.get(name).await.unwrap().unwrap_or_else(|| panic!("{name} is missing"));
    let is_a_day = |rest: Option<Duration>| rest.is_some_and(|rest| DAY / 2 < rest && rest <= DAY + DAY / 100);
    let counts = queue.counts().await.unwrap();
    assert_eq!([counts.waiting, counts.scheduled, counts.dead], [2, 4, 1], "{:#?}", jobs(client, "q").await);
    assert_eq!(queue.page(None, 1).await.unwrap().definition.options["rate"], "0");
    assert_eq!(get("done").await.state, JobState::Done);
    assert!(is_a_day(get("done").await.window_left) && is_a_day(get("waiting").await.window_left));
    assert_eq!(client.enqueue("q", "again").name("done").await.unwrap().outcome, EnqueueOutcome::Ignored);
    assert_eq!((get("dead").await.state, &*get("dead").await.error), (JobState::Dead, "broken"));
    assert!(get("dead").await.failed_at.is_some());
    assert_eq!((get("failed").await.failures, &*get("failed").await.error), (1, "later"));
    for name in ["failed", "reminder", "daily"] {
        assert!(is_a_day(get(name).await.due_in), "{:?}", get(name).await);
    }
    assert_eq!(get("waiting").await.message.view().priority(), 7);
    let yearly = Schedule::Cron { expression: "0 2 1 1 *".to_owned(), zone: "Asia/Tokyo".to_owned() };
    assert_eq!(get("yearly").await.schedule, Some(yearly));
    assert_eq!(due_of(client, "daily").await, due);
    let again = client.enqueue("q", "7").name("daily").every(2 * DAY).await.unwrap();
    assert_eq!(again.outcome, EnqueueOutcome::Ignored);
    assert_eq!(queue.cancel("reminder").await.unwrap(), Cancellation::Cancelled);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_windows_schedules_and_the_rate_survive_and_a_second_restore_adds_nothing() {
    let source = ServedNode::start_from(&small_node("a"));
    let due = add_each_kind(&source.client().await).await;
    let file = new_file();
    assert!(run(&source, "backup", &file, &[]).with_code(0).stderr.contains("1 groups and 7 jobs"));
    let target = ServedNode::start_from(&small_node("z"));
    for (node, jobs) in [(&target, " 7 jobs"), (&target, " 0 jobs"), (&source, " 0 jobs")] {
        let said = run(node, "restore", &file, &[]).with_code(0).stderr;
        assert!(said.contains(jobs), "{said}");
    }
    assert_each_kind(&target.client().await, &due).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enqueued_jobs_return_from_a_saved_file() {
    let spec = with_folder().with(&["--save-on-stop"]);
    let source = ServedNode::start_from(&spec);
    let due = add_each_kind(&source.client().await).await;
    source.stop();
    let target = ServedNode::start_from(&small_node("z"));
    run(&target, "restore", &spec.data_dir.unwrap().join("saved.bin"), &[]).with_code(0);
    assert_each_kind(&target.client().await, &due).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enqueued_jobs_return_from_the_only_survivor() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    let due = add_each_kind(&cluster.nodes[0].client().await).await;
    cluster.nodes[1..].iter().for_each(|node| node.process.stop());
    let file = new_file();
    run(&cluster.nodes[0], "backup", &file, &["--timeout", "3"]).with_code(1);
    let target = ServedNode::start_from(&small_node("z"));
    run(&target, "restore", &file.with_extension("partial"), &[]).with_code(0);
    assert_each_kind(&target.client().await, &due).await;
}

/// Even chains have no names. An odd chain uses one name for all its jobs.
async fn enqueue_link(client: &Client, queue: &str, chain: usize, step: u32) {
    let job = client.enqueue(queue, format!("{chain} {step}"));
    if chain.is_multiple_of(2) { job } else { job.name(chain.to_string()).replace() }.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_backup_loses_no_chain_of_enqueued_jobs() {
    let source = ServedNode::start_from(&small_node("a"));
    let client = fill(&source, MANY).await;
    let steps = Arc::new([const { AtomicU32::new(0) }; CHAINS]);
    let mut workers = JoinSet::new();
    // The backup lists `mail` between these two groups.
    for (own, other) in [("even", "odd"), ("odd", "even")] {
        client.create_queue(own).await.unwrap();
        let shared = (client.clone(), steps.clone());
        let handler = move |task: Task| {
            let (client, steps) = shared.clone();
            async move {
                let (chain, step) = link(task.payload());
                enqueue_link(&client, other, chain, step + 1).await;
                steps[chain].store(step, Relaxed);
                Ok(())
            }
        };
        workers.spawn(client.work(own, CHAINS, handler).until(std::future::pending()).into_future());
    }
    for chain in 0..CHAINS {
        enqueue_link(&client, "even", chain, 0).await;
    }
    let slowest = async || steps.iter().map(|step| step.load(Relaxed)).min().unwrap();

    // While the backup waits for its reader, each chain takes several steps.
    let mut backup = source.run(&["backup", "-"]);
    let mut content = Vec::new();
    let mut before = 0;
    for _ in 0..3 {
        content.extend(block_in_place(|| backup.read(600_000)));
        before = slowest().await;
        wait::until("the chains advance", slowest, |step| *step > before + 2).await;
    }
    content.extend(block_in_place(|| backup.wait()).with_code(0).stdout);
    workers.shutdown().await;

    let file = new_file();
    fs::write(&file, content).unwrap();
    let target = ServedNode::start_from(&small_node("z"));
    run(&target, "restore", &file, &[]).with_code(0);
    let client = target.client().await;
    let chained = [jobs(&client, "even").await, jobs(&client, "odd").await].concat();
    let links: Vec<_> = chained.iter().map(|job| link(job.message.payload())).collect();
    for chain in 0..CHAINS {
        assert!(links.iter().any(|link| link.0 == chain && link.1 > before), "chain {chain}: {links:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_that_is_twice_in_a_backup_restores_its_last_job() {
    let source = ServedNode::start_from(&small_node("a"));
    let client = fill(&source, MANY).await;
    client.enqueue("a", "old").name("n").create().await.unwrap();
    // The backup has listed `a`, and waits for its reader within `mail`.
    let mut backup = source.run(&["backup", "-"]);
    let mut content = block_in_place(|| backup.read(600_000));
    client.enqueue("a", "latest").name("n").replace().await.unwrap();
    content.extend(block_in_place(|| backup.wait()).with_code(0).stdout);
    assert!(content.windows(3).any(|bytes| bytes == b"old"));

    let file = new_file();
    fs::write(&file, content).unwrap();
    let target = ServedNode::start_from(&small_node("z"));
    run(&target, "restore", &file, &[]).with_code(0);
    let restored = jobs(&target.client().await, "a").await;
    assert_eq!(restored.iter().map(|job| job.message.payload()).collect::<Vec<_>>(), [b"latest"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_restores_in_its_order() {
    let source = ServedNode::start_from(&small_node("a"));
    let client = source.client().await;
    client.create_queue("q").backlog_max(3 << 20).await.unwrap();
    let enqueue = |number: u32| client.enqueue("q", number.to_string()).name(number.to_string()).into_future();
    try_join_all((0..20_000).map(enqueue)).await.unwrap_err();
    let payloads =
        async |client| jobs(client, "q").await.iter().map(|job| job.message.payload_bytes()).collect::<Vec<_>>();
    let saved = payloads(&client).await;
    assert!(saved.len() > 9_000, "{}", saved.len());
    let file = new_file();
    run(&source, "backup", &file, &[]).with_code(0);
    let target = ServedNode::start_from(&small_node("z"));
    for _ in 0..2 {
        run(&target, "restore", &file, &[]).with_code(0);
    }
    let restored = target.client().await;
    assert!(payloads(&restored).await == saved);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_enqueued_jobs_have_an_entry_that_older_programs_reject() {
    let source = ServedNode::start_from(&small_node("a"));
    let client = fill(&source, 3).await;
    let file = new_file();
    let has = |text: &str| {
        run(&source, "backup", &file, &[]).with_code(0);
        String::from_utf8_lossy(&fs::read(&file).unwrap()).contains(text)
    };
    assert!(!has("enqueued") && !has("window"));
    client.enqueue("mail", "x").await.unwrap();
    assert!(has(r#"{"enqueued":"#));
}
