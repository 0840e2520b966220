//! `broky drain`: empties one node, or all nodes but those of a list.

use std::collections::BTreeSet;

use broky_node::json::{ClusterStatus, NodeStatus};
use broky_shell::exit::{FAILED, UNAVAILABLE, USAGE, fail};
use broky_shell::say;

use super::{Progress, Setback, decide, in_rounds};
use crate::admin::is_local;
use crate::args::DrainArgs;
use crate::status::name_or_own;

/// Requests that the cluster moves all replicas away from the chosen nodes, and waits until they are empty.
pub(crate) fn drain(args: &DrainArgs) -> anyhow::Result<()> {
    let (admin, force) = (args.admin.clone(), args.force);
    if args.except.is_empty() {
        if args.node.is_none() && !is_local(&admin) {
            let words =
                "name the node to drain: --admin is not on this host, and a load balancer would choose any node";
            return Err(fail(USAGE, words));
        }
        let name = name_or_own(args.node.as_deref(), &admin)?;
        begin(&admin, &name, force)?;
        let interrupted = format!("{name} is still being drained; `broky status` shows what it still holds");
        return in_rounds(&args.admin, args.timeout, &interrupted, move |cluster| {
            let Some(node) = cluster.nodes.iter().find(|node| node.name == name) else {
                say!("{name} is no longer in the cluster");
                return Ok(Progress::Done);
            };
            // A restart of the node ends its drain.
            if !node.is_draining {
                begin(&admin, &name, force)?;
            }
            Ok(progress(cluster, &[node]))
        });
    }
    let listed = args.except.clone();
    // The unlisted nodes that this command has seen alive. The command waits for them also while they restart.
    let mut awaited = BTreeSet::new();
    let interrupted = "drains that have begun continue; `broky status` shows them";
    in_rounds(&args.admin, args.timeout, interrupted, move |cluster| {
        let others: Vec<_> = cluster.nodes.iter().filter(|node| !listed.contains(&node.name)).collect();
        awaited.extend(others.iter().filter(|node| node.is_alive()).map(|node| node.name.clone()));
        let fresh: Vec<_> = others.iter().filter(|node| !node.is_draining).collect();
        // Dead nodes are drained too, so that they lose their copies. But a list with names that are still to come must
        // not fail because of a dead node.
        match check_list(cluster, &listed, force) {
            Ok(()) => fresh.iter().try_for_each(|node| begin(&admin, &node.name, force).map_err(stale_is_passing))?,
            Err(setback) if fresh.iter().any(|node| awaited.contains(&node.name)) => return Err(setback),
            Err(Setback::NoNode(_)) if awaited.is_empty() => return Ok(nothing_to_do()),
            Err(Setback::NoNode(_)) => {}
            Err(setback) if fresh.iter().any(|node| node.copies > 0) => return Err(setback),
            Err(Setback::Refused(_) | Setback::Passing(..)) => {}
        }
        // A node that counts as dead may only be paused, with the last copy of a vbucket.
        let is_needed = |node: &NodeStatus| node.copies > 0 && cluster.leaderless > 0 && !force;
        let leaving: Vec<_> =
            others.into_iter().filter(|node| awaited.contains(&node.name) || is_needed(node)).collect();
        Ok(if leaving.is_empty() { nothing_to_do() } else { progress(cluster, &leaving) })
    })
}

fn nothing_to_do() -> Progress {
    say!("no living node has to be drained");
    Progress::Done
}

fn begin(admin: &str, node: &str, force: bool) -> Result<(), Setback> {
    decide(admin, node, if force { "drain?force=true" } else { "drain" }, "is not drained")
}

/// One node has listed a name, and another node does not know that name. One of the two has an outdated map.
fn stale_is_passing(setback: Setback) -> Setback {
    match setback {
        Setback::NoNode(words) => Setback::Passing(UNAVAILABLE, words),
        Setback::Passing(..) | Setback::Refused(_) => setback,
    }
}

/// Checks that the listed nodes can take over from all others.
fn check_list(cluster: &ClusterStatus, listed: &[String], force: bool) -> Result<(), Setback> {
    // After a typing error, the node that the user meant would be drained.
    if let Some(unknown) = listed.iter().find(|name| cluster.nodes.iter().all(|node| node.name != **name)) {
        return Err(Setback::NoNode(format!("no node is called {unknown:?}, so the other nodes are not drained")));
    }
    let staying: Vec<_> =
        cluster.nodes.iter().filter(|node| listed.contains(&node.name) && !node.is_draining).collect();
    let needed = if force { 1 } else { usize::from(cluster.replicas) };
    if staying.is_empty() {
        return Err(Setback::Refused("all listed nodes are draining: restart them to end that".to_owned()));
    }
    if staying.len() < needed {
        let count = staying.len();
        return Err(Setback::Refused(format!(
            "{count} nodes would remain for {needed} replicas, so the other nodes are not drained; lower that with \
             `broky set --replicas N`, or give --force"
        )));
    }
    let dead: Vec<_> = staying.iter().filter(|node| !node.is_alive()).map(|node| node.name.as_str()).collect();
    if staying.len() - dead.len() < needed {
        return Err(Setback::Passing(FAILED, format!("too few listed nodes are alive (dead: {})", dead.join(", "))));
    }
    Ok(())
}

/// Describes the replicas and roles that `nodes` still have. When they have none, tells the user.
fn progress(cluster: &ClusterStatus, nodes: &[&NodeStatus]) -> Progress {
    let (mut reports, mut too_slow) = (Vec::new(), Vec::new());
    for node in nodes {
        let NodeStatus { name, copies, leads, .. } = node;
        // A voter or the leader of the raft group must not stop yet.
        let votes = cluster.raft.voters.contains(name) || cluster.raft.leader.as_ref() == Some(name);
        if node.is_draining && copies + leads == 0 && !votes {
            continue;
        }
        let vote = if votes { ", and its vote in the control plane" } else { "" };
        let left = format!("{copies} copies left, {leads} of them leaders{vote}");
        reports.push(format!("draining {name}: {left}{}", if node.is_alive() { "" } else { ", and is dead" }));
        too_slow.push(format!("{name} is not empty in time: {left}; it is still being drained"));
    }
    if !reports.is_empty() {
        return Progress::Waiting { report: reports, too_slow };
    }
    for NodeStatus { name, .. } in nodes {
        say!("{name} is empty: `broky forget {name}` removes it");
    }
    Progress::Done
}
