//! `broky set` changes the number of copies of a running cluster, and waits until every vbucket has them.

use std::time::Duration;

use anyhow::Context as _;
use broky_node::json::ClusterStatus;
use broky_ring::member::Copies;
use broky_shell::exit::{FAILED, OrExit as _, UNAVAILABLE, USAGE, fail};
use broky_shell::say;
use broky_shell::units::{parse_host_port, parse_seconds};

use super::admin::{is_unavailable, post};
use super::nodes::{Progress, in_rounds};

const CONTINUES: &str = "the cluster has the new settings, and continues to move copies";

#[derive(Debug, clap::Args)]
pub struct SetArgs {
    /// Copies of each message, 1 to 7. Default: the cluster's current number.
    #[arg(long, value_name = "N", required_unless_present = "min_isr")]
    replicas: Option<u8>,
    /// Copies that must hold a message before it is committed. Default: 2, or 1 with --replicas 1. A higher value
    /// stays, unless --replicas falls.
    #[arg(long, value_name = "N")]
    min_isr: Option<u8>,
    /// How long to wait, in seconds. A timeout ends only this command: the cluster continues the change. Default: wait
    /// until every vbucket has its copies.
    #[arg(long, value_name = "S", value_parser = parse_seconds)]
    timeout: Option<Duration>,
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub(crate) admin: String,
}

/// Changes the settings of the cluster, and waits until they hold for every vbucket.
pub(crate) fn run(args: &SetArgs) -> anyhow::Result<()> {
    let copies = request(args)?;
    say!("the cluster now has --replicas {} --min-isr {}", copies.replicas, copies.min_isr);
    in_rounds(&args.admin, args.timeout, CONTINUES, move |cluster| {
        let Some(report) = remaining(cluster, copies) else {
            say!("{}", summary(cluster, copies));
            return Ok(Progress::Done);
        };
        Ok(Progress::Waiting {
            too_slow: vec![format!("not done in time: {report}; {CONTINUES}")],
            report: vec![report],
        })
    })
}

/// Asks the cluster for the change, and returns the new settings.
fn request(args: &SetArgs) -> anyhow::Result<Copies> {
    let values = [("replicas", args.replicas), ("min_isr", args.min_isr)];
    let query: Vec<String> = values.iter().filter_map(|(name, value)| Some(format!("{name}={}", (*value)?))).collect();
    let answer = post(&args.admin, &format!("/copies?{}", query.join("&"))).or_exit(UNAVAILABLE)?;
    let words = answer.body.trim();
    match answer.status {
        200 => serde_json::from_str(words).context("the node's answer has no settings"),
        400 => Err(fail(USAGE, words)),
        status if is_unavailable(status) => Err(fail(UNAVAILABLE, words)),
        _ => Err(fail(FAILED, format!("nothing is changed: {words}"))),
    }
}

/// Describes the work that remains. `None` when every vbucket has its copies on the planned nodes, and no others.
fn remaining(cluster: &ClusterStatus, copies: Copies) -> Option<String> {
    let ClusterStatus { replicas, min_isr, .. } = *cluster;
    if (Copies { replicas, min_isr }) != copies {
        return Some(format!("the node reports --replicas {replicas} --min-isr {min_isr}"));
    }
    let wanted = cluster.vbuckets * usize::from(possible(cluster, copies).replicas);
    let held: usize = cluster.nodes.iter().map(|node| node.copies).sum();
    if cluster.under_replicated + cluster.misplaced == 0 && held == wanted {
        return None;
    }
    let in_sync: usize = cluster.nodes.iter().map(|node| node.in_sync).sum();
    let dead: Vec<&str> = cluster.nodes.iter().filter(|node| !node.is_alive()).map(|node| &*node.name).collect();
    let dead = if dead.is_empty() { String::new() } else { format!(" (dead: {})", dead.join(", ")) };
    let aside = cluster.nodes.iter().find(|node| node.is_aside).map(|node| format!(" (set aside: {})", node.name));
    Some(format!("{in_sync} copies are in sync, {wanted} are wanted{dead}{}", aside.unwrap_or_default()))
}

fn summary(cluster: &ClusterStatus, copies: Copies) -> String {
    match possible(cluster, copies).replicas {
        now if now < copies.replicas => {
            format!("every vbucket has {now} replica(s); {} once there are as many nodes", copies.replicas)
        }
        now => format!("every vbucket has {now} replica(s)"),
    }
}

/// The settings, limited by the number of nodes.
fn possible(cluster: &ClusterStatus, copies: Copies) -> Copies {
    copies.capped(cluster.nodes.iter().filter(|node| !node.is_draining).count())
}
