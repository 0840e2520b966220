//! Accidents that hit several nodes at once. The cluster must keep the data of every surviving copy, and the status must
//! say what is left. The simulator runs the whole table of accidents; these tests run a sample on real processes.

mod load;
mod losses;
mod site;

use self::load::Load;
use self::site::{Disk, Site};
use crate::admin::{get, metric, report};
use crate::process::{run, until};

#[tokio::test]
async fn survivor_keeps_everything_when_two_of_three_lose_power() {
    let mut site = Site::start(3, Disk::None, &[]);
    let load = Load::store(site.node(2)).await;
    site.silence(&[0, 1]);
    site.until_state(2, "no-majority", &["a", "b"]);
    site.restart(1);
    site.until_state(2, "no-majority", &["a"]);
    site.restart(0);
    site.until_ready();
    load.check(site.node(0)).await;

    site.until_loss(0, "16 vbuckets continue from their best copy");
    let events = until("the events name all vbuckets", || {
        let mut events = report(&site.node(0).admin, "/overview")?["events"].as_array()?.clone();
        events.retain(|event| event["event"] == "recovered");
        (events.iter().filter_map(|event| event["vbuckets"].as_u64()).sum::<u64>() == 16).then_some(events)
    });
    assert!(events.len() < 8, "{events:?}");
    let kept = |at| metric(&site.node(at).admin, "broky_recovered_vbuckets_total{kept=\"copy\"}");
    assert_eq!((0..3).map(kept).sum::<f64>(), 16.0);
    assert!((0..3).any(|at| site.node(at).stderr().contains("the newest messages may be missing")));

    // The report outlasts all processes that saw the accident.
    for at in 0..3 {
        let can_stop = || run(&["status", "--can-stop", "--admin", &site.node(at).admin]).code == Some(0);
        until("the node can stop", || can_stop().then_some(()));
        site.restart(at);
        site.until_ready();
    }
    site.until_loss(0, "16 vbuckets continue");
}

#[tokio::test]
async fn two_survivors_keep_everything_when_three_of_five_are_killed_or_silent() {
    let mut site = Site::start(5, Disk::None, &["--replicas", "4"]);
    let load = Load::store(site.node(0)).await;
    site.silence(&[1, 2, 4]);
    site.kill(2);
    site.until_state(0, "no-majority", &["b", "c", "e"]);
    [4, 1, 2].into_iter().for_each(|at| site.restart(at));
    site.until_ready();
    load.check(site.node(4)).await;
}

#[tokio::test]
async fn lone_node_keeps_everything_over_a_planned_stop() {
    let mut site = Site::start(1, Disk::Saves, &[]);
    let load = Load::store(site.node(0)).await;
    site.stop(0);
    site.restart(0);
    site.until_ready();
    load.check(site.node(0)).await;
    let outlook = site.until_state(0, "well", &[]);
    assert!(outlook["data"].as_str().unwrap().starts_with("nothing is lost since the founding at 20"), "{outlook}");
}

#[tokio::test]
async fn nodes_that_stop_one_by_one_keep_everything_when_the_first_returns_first() {
    let mut site = Site::start(3, Disk::Saves, &[]);
    let load = Load::store(site.node(0)).await;
    site.stop(0);
    site.until_state(1, "degraded", &[]);
    until("the dead node has no groups to miss", || {
        report(&site.node(1).admin, "/groups")?["silent"].as_array()?.is_empty().then_some(())
    });
    site.stop(1);
    site.stop(2);
    site.restart(0);
    site.until_state(0, "no-majority", &["b", "c"]);
    site.restart(2);
    site.restart(1);
    site.until_ready();
    load.check(site.node(0)).await;
}

#[tokio::test]
async fn only_saved_file_returns_when_the_other_nodes_are_killed_later() {
    let mut site = Site::start(3, Disk::Saves, &[]);
    let load = Load::store(site.node(0)).await;
    site.stop(0);
    site.until_state(1, "degraded", &[]);
    site.kill(1);
    site.kill(2);
    [1, 2, 0].into_iter().for_each(|at| site.restart(at));
    site.until_ready();
    load.check(site.node(1)).await;
}

#[tokio::test]
async fn late_copy_is_kept_through_a_second_accident_during_the_recovery() {
    let mut site = Site::start(3, Disk::ControlLog, &[]);
    let load = Load::store(site.node(0)).await;
    leave_the_last_copy_at_silent_c(&mut site);
    site.restart(0);
    site.until_state(0, "recovering", &["c"]);
    site.wake(2);
    site.until_ready();
    load.check(site.node(0)).await;
}

#[tokio::test]
async fn last_copy_is_kept_although_its_node_was_given_up() {
    let mut site = Site::start(3, Disk::ControlLog, &["--dead-after", "1"]);
    let load = Load::store(site.node(0)).await;
    site.silence(&[2]);
    until("c is given up", || {
        let status = report(&site.node(0).admin, "/status")?;
        status["cluster"]["nodes"].as_array()?.iter().any(|node| node["liveness"] == "evicted").then_some(())
    });
    leave_the_last_copy_at_silent_c(&mut site);
    site.wake(2);
    site.until_ready();
    load.check(site.node(0)).await;
}

#[test]
fn forgetting_the_awaited_node_ends_a_recovery_and_the_status_names_the_loss() {
    let mut site = Site::start(3, Disk::ControlLog, &[]);
    leave_the_last_copy_at_silent_c(&mut site);
    until("a node names the reason why it is not ready", || {
        (0..2).any(|at| get(&site.node(at).admin, "/readyz").contains("wait for c")).then_some(())
    });
    site.kill(2);
    run(&["forget", "c", "--admin", &site.node(0).admin]).with_code(0);
    site.until_ready();
    let outlook = site.until_loss(1, "16 vbuckets had no copy left, and start empty; the last loss was at 20");
    assert!(outlook["action"].as_str().unwrap().contains("even whole queues"), "{outlook}");
}

#[test]
fn status_promises_nothing_while_the_only_complete_copies_are_at_a_node_that_does_not_answer() {
    let mut site = Site::start(3, Disk::ControlLog, &[]);
    (0..3).for_each(|at| site.kill(at));
    site.restart(0);
    site.restart(1);
    until("the cluster waits for c", || {
        let outlook = report(&site.node(0).admin, "/status")?["outlook"].take();
        assert!(!outlook["data"].as_str().unwrap().starts_with("nothing is lost since"), "{outlook}");
        (outlook["state"] == "waiting").then_some(())
    });
}

/// Node `c` falls silent and leaves the ISRs. Then the two other nodes crash, and wait for it.
fn leave_the_last_copy_at_silent_c(site: &mut Site) {
    site.silence(&[2]);
    until("c counts as dead", || {
        (site.until_state(0, "degraded", &[])["summary"].as_str()?.starts_with("c is dead")).then_some(())
    });
    site.kill(0);
    site.restart(1);
    site.restart(0);
    let outlook = site.until_state(0, "recovering", &["c"]);
    assert!(outlook["action"].as_str().unwrap().contains("`broky forget c`"), "{outlook}");
}
