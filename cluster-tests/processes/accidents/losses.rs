//! The report of a loss is state of the cluster, and outlasts the processes that have seen the loss.

use serde_json::{Value, json};

use super::site::{Disk, NAMES, Site};
use crate::admin::report;
use crate::process::until;

#[test]
fn loss_stays_in_the_status_through_a_planned_stop_of_all_nodes() {
    let mut site = Site::start(1, Disk::Saves, &[]);
    site.restart(0);
    let words = "16 vbuckets had no copy left, and start empty; the last loss was at 20";
    site.until_loss(0, words);
    site.until_ready();
    site.stop(0);
    site.restart(0);
    site.until_ready();
    site.until_loss(0, words);
}

#[test]
fn queue_that_is_created_again_on_a_new_machine_shows_its_loss() {
    let mut site = Site::start(3, Disk::Saves, &["--replicas", "1", "--min-isr", "1"]);
    let enqueue = |site: &Site, at| site.node(at).run(&["enqueue", "mail", "job", "--create"]).finish(b"").with_code(0);
    enqueue(&site, 0);
    let coordinator = until_queue(&site, 0)["node"].take();
    let lost = NAMES.iter().position(|name| coordinator == *name).unwrap();
    let other = (lost + 1) % 3;
    site.kill(lost);
    site.until_state(other, "waiting", &[NAMES[lost]]);
    assert_eq!(report(&site.node(other).admin, "/groups").unwrap()["silent"], json!([coordinator]));
    site.replace(lost);
    site.until_ready();

    enqueue(&site, other);
    let worker = site.node(other).run(&["sub", "--group", "mail", "--count", "1"]).finish(b"").with_code(0);
    assert!(worker.stderr.contains("lost"), "{}", worker.stderr);
    assert_queue_shows_loss(&site, other);

    // The worker has confirmed its gap, so only the cluster's state still knows of the queue's loss.
    site.stop(lost);
    site.restart(lost);
    site.until_ready();
    assert_queue_shows_loss(&site, lost);
}

fn assert_queue_shows_loss(site: &Site, at: usize) {
    assert_eq!(until_queue(site, at)["uncounted_gaps"], 1);
    until("the status names the queue", || {
        let shortage = site.until_state(at, "recovered", &[])["shortages"].get(0)?.clone();
        (shortage["cause"] == "queue_lost" && shortage["names"] == json!(["mail"])).then_some(())
    });
}

fn until_queue(site: &Site, at: usize) -> Value {
    until("the queue runs", || {
        report(&site.node(at).admin, "/groups")?["groups"].get(0).filter(|it| it["is_running"] == true).cloned()
    })
}
