//! A named job that repeats.

use std::time::{Duration, SystemTime};

use broky_client::{Cancellation, EnqueueError, EnqueueOutcome, Schedule};
use broky_cluster_tests::outcomes::next;
use broky_proto::v1;
use prost::Message as _;

use super::{Counts, EMPTY, HOUR, QUEUE, counts, join, queue, until_counts};

const TICK: Duration = Duration::from_millis(100);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_schedule_names_its_fault_and_leaves_the_valid_one() {
    let (_node, client) = queue().await;
    let named = || client.enqueue(QUEUE, "").name("report");
    let valid = named().every(HOUR).await.unwrap();
    let cases = [
        (named().every(Duration::ZERO), "100 ms to 366 days"),
        (named().every(TICK / 2), "100 ms to 366 days"),
        (named().every(Duration::MAX), "100 ms to 366 days"),
        (named().cron("61 * * * *", ""), "no cron expression"),
        (named().cron("0 3 */2 * MON", ""), r#""+MON" if both must match, as in a crontab, or "1-31/2""#),
        (named().cron("0 0 9 ? * 2 *", ""), r#""MON" if it is from Quartz, or "TUE""#),
        (named().cron("nightly", ""), "no cron expression"),
        (named().cron("0 0 30 2 *", ""), "matches no time"),
        (named().cron("0 2 * * *", "Europe/Bonn"), "no time zone"),
        (named().cron("1,".repeat(200), ""), "at most 256 bytes"),
        (named().every(HOUR).window(HOUR), "no window"),
        (client.enqueue(QUEUE, "").every(HOUR), "need the name"),
    ];
    for (enqueue, words) in cases {
        let refused = enqueue.await.unwrap_err();
        assert!(matches!(&refused, EnqueueError::Rejected { reason, .. } if reason.contains(words)), "{refused:?}");
    }
    assert_eq!(client.jobs(QUEUE).get("report").await.unwrap().unwrap().id, valid.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_a_schedule_again_changes_only_what_differs() {
    let (_node, client) = queue().await;
    let report = |payload: &'static str| client.enqueue(QUEUE, payload).name("report");
    let get = async || client.jobs(QUEUE).get("report").await.unwrap().unwrap();
    let first = report("a").every(HOUR).await.unwrap();
    let due_in = get().await.due_in;
    let again = report("a").every(HOUR).await.unwrap();
    assert_eq!((first.outcome, again.outcome, again.id), (EnqueueOutcome::Added, EnqueueOutcome::Ignored, first.id));
    tokio::time::sleep(TICK).await;
    assert_eq!(report("b").every(HOUR).await.unwrap().outcome, EnqueueOutcome::Replaced);
    assert!(get().await.due_in < due_in, "another content keeps the due time");

    let yearly = || report("b").cron("30 2 1 7 *", "Europe/Berlin");
    assert_eq!(yearly().await.unwrap().outcome, EnqueueOutcome::Replaced);
    assert_eq!(yearly().await.unwrap().outcome, EnqueueOutcome::Ignored);
    let expected = Schedule::Cron { expression: "30 2 1 7 *".to_owned(), zone: "Europe/Berlin".to_owned() };
    assert_eq!(get().await.schedule, Some(expected));
    assert_eq!(counts(&client.jobs(QUEUE)).await, Counts { scheduled: 1, ..EMPTY });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ambiguous_schedule_can_be_restored_and_set_again() {
    let (_node, client) = queue().await;
    let cron = "0 0 9 ? * 2";
    let restored = v1::Restored { group: QUEUE.into(), origin: 1, ..v1::Restored::default() }.encode_to_vec().into();
    let job = v1::NewJob {
        message: Some(v1::Message { restored, ..v1::Message::default() }),
        name: Some("report".into()),
        schedule: Some(v1::Schedule { cron: cron.into(), ..v1::Schedule::default() }),
        ..v1::NewJob::default()
    };
    client.enqueue_job(QUEUE, job).await.unwrap();
    let set = |name: &str, cron: &str| client.enqueue(QUEUE, "new").name(name).cron(cron, "");
    assert_eq!(set("report", "0 0 9 ? * 2 *").await.unwrap().outcome, EnqueueOutcome::Replaced);
    for refused in [set("other", cron), set("report", "0 0 9 ? * 3")] {
        assert!(refused.await.unwrap_err().to_string().contains("ambiguous"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_runs_collapse_into_one() {
    let (_node, client) = queue().await;
    client.enqueue(QUEUE, "").name("tick").every(TICK).await.unwrap();
    tokio::time::sleep(10 * TICK).await;
    until_counts(&client, Counts { waiting: 1, ..EMPTY }).await;
    let returned = SystemTime::now();
    let mut member = join(&client, 10).await;
    let late = next(&mut member).await;
    let missed = late.due().unwrap();
    tokio::time::sleep(3 * TICK).await;
    assert_eq!(counts(&client.jobs(QUEUE)).await, Counts { running: 1, ..EMPTY }, "runs do not overlap");
    late.ack();
    let due = next(&mut member).await.due().unwrap();
    assert!(missed + 5 * TICK < returned && returned < due + TICK, "{missed:?}, {returned:?}, {due:?}");
    assert_eq!(due.duration_since(missed).unwrap().as_millis() % TICK.as_millis(), 0, "the interval drifts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_continues_after_a_dead_run_until_it_is_cancelled() {
    let (_node, client) = queue().await;
    let mut member = join(&client, 10).await;
    client.enqueue(QUEUE, "").name("tick").cron("* * * * * *", "").await.unwrap();
    let dead = next(&mut member).await;
    let due = dead.due().unwrap();
    dead.dead_letter();
    let run = next(&mut member).await;
    assert!(run.due().unwrap() > due && run.attempt() == 1, "{run:?}");
    assert_eq!(client.jobs(QUEUE).cancel("tick").await, Ok(Cancellation::Running));
    run.ack();
    until_counts(&client, Counts { dead: 1, ..EMPTY }).await;
}
