//! Answers an operator's questions: what has happened, is anything lost, what would the next failure do, and what helps.
//!
//! `broky status`, `broky top` and the status page show these sentences, and `docs/recovery.md` explains each state.

use std::collections::BTreeSet;

use broky_control::{ClusterStatus, NodeStatus, Side};
use broky_proto::id::{Member, NodeId};
use broky_ring::map::{ClusterMap, Liveness, VBucket};

use super::recovery::last_loss;
use super::shortages::add_sentence;
use crate::admin::json::Outlook;
use crate::helpers::words::list;
use crate::worker::{Recovered, Recovery};

type Names = BTreeSet<String>;

/// The final outlook replaces this text with the date of the founding or of the last loss.
pub(super) const NOTHING_LOST: &str = "nothing is lost";
pub(super) const NOTHING_TO_DO: &str = "nothing";

/// Describes the most serious state that applies.
pub(super) fn judge(map: &ClusterMap, cluster: &ClusterStatus, recovery: &Recovery) -> Outlook {
    if !cluster.split.is_empty() {
        return with_losses(split(cluster), map, recovery.finished);
    }
    if !cluster.is_current || cluster.vbuckets == 0 {
        return with_losses(without_leader(cluster), map, recovery.finished);
    }
    let dead: Names =
        map.nodes().filter(|(_, node)| node.liveness != Liveness::Alive).map(|(_, node)| node.name.clone()).collect();
    let mut outlook = if cluster.leaderless > 0 {
        waiting_for_copy(map, cluster.leaderless)
    } else if recovery.vbuckets > 0 {
        recovering(recovery, &dead)
    } else if let Some(aside) = map.aside().filter(|_| dead.is_empty()) {
        set_aside(cluster, map.name_of(aside.node))
    } else if !dead.is_empty() || cluster.under_replicated > 0 {
        degraded(cluster, &dead)
    } else if !recovery.finished.is_empty() {
        let summary = "the cluster has recovered, and all copies are in sync";
        let action = if recovery.finished.empty_vbuckets > 0 {
            "old values and jobs can be lost too, even whole queues: restore your latest backup with `broky restore`"
        } else if recovery.finished.unknown_vbuckets > 0 {
            "check your values and queues. If some are missing, restore your latest backup with `broky restore`"
        } else {
            "push the newest messages again, or restore a backup, if you need them"
        };
        outlook("recovered", summary, NOTHING_LOST, action)
    } else {
        outlook("well", "all copies are in sync", NOTHING_LOST, NOTHING_TO_DO)
    };
    if !recovery.finished.is_empty() {
        outlook.data = kept(map, recovery.finished);
    }
    outlook.next_failure = next_failure(map, cluster);
    outlook
}

/// Adds the recent losses to an outlook whose own words about the data stay true.
fn with_losses(mut outlook: Outlook, map: &ClusterMap, finished: Recovered) -> Outlook {
    if !finished.is_empty() {
        outlook.data += &format!("; earlier, {}", kept(map, finished));
    }
    outlook
}

/// Adds a warning when no process with a complete copy of some vbucket has answered. Such a process counts as alive for
/// some seconds after its death, and for longer after a restart of the other nodes.
pub(super) fn add_silent_holders(outlook: &mut Outlook, map: &ClusterMap, answered: &BTreeSet<Member>) {
    let is_unheard = |vbucket: &&VBucket| !vbucket.isr.iter().chain(&vbucket.eligible).any(|it| answered.contains(it));
    let unheard = map.vbuckets().map(|(_, vbucket)| vbucket).filter(is_unheard);
    let names: Names = unheard.flat_map(holders).map(|node| map.name_of(node).to_owned()).collect();
    if !names.is_empty() {
        let names = list(&names, "and");
        let warning = format!("unknown: for some vbuckets, no complete copy answers. They were at {names}");
        add_sentence(&mut outlook.data, NOTHING_LOST, &warning);
    }
}

/// Names the vbuckets whose commits wait, with their leaders. The map shows that only when raft has removed the failed follower.
pub(super) fn add_stuck_commits(outlook: &mut Outlook, stuck: &[(&str, &[u16])]) {
    let Some(first) = stuck.iter().flat_map(|(_, vbuckets)| *vbuckets).min() else { return };
    let count: usize = stuck.iter().map(|(_, vbuckets)| vbuckets.len()).sum();
    let leaders: Names = stuck.iter().map(|(node, _)| (*node).to_owned()).collect();
    let leaders = list(&leaders, "and");
    add_wait(outlook, &format!("at {leaders}, commits wait for a follower in {count} vbuckets, such as {first}"));
}

/// Names the living leaders that leave forwarded pushes unanswered, with the nodes that forward these pushes.
pub(super) fn add_unanswered_pushes(outlook: &mut Outlook, map: &ClusterMap, unanswered: &[(&str, Member)]) {
    let living = unanswered.iter().filter(|(_, leader)| map.is_alive(*leader));
    let names = |(node, leader): &(&str, Member)| ((*node).to_owned(), map.name_of(leader.node).to_owned());
    let (nodes, leaders): (Names, Names) = living.map(names).unzip();
    if !nodes.is_empty() {
        add_wait(outlook, &format!("pushes at {} wait for an answer of {}", list(&nodes, "and"), list(&leaders, "or")));
    }
}

fn add_wait(outlook: &mut Outlook, fault: &str) {
    if matches!(outlook.state.as_str(), "well" | "recovered") {
        "degraded".clone_into(&mut outlook.state);
        outlook.summary.clear();
    }
    add_sentence(&mut outlook.summary, "", fault);
    let cure = "if pushes wait for more than a few seconds, check the firewalls, the MTU and the load of the links between the nodes";
    if !outlook.action.contains(cure) {
        add_sentence(&mut outlook.action, NOTHING_TO_DO, cure);
    }
}

/// Names a mismatch of TLS, because the usual advice does not help while it lasts.
pub(super) fn add_tls_faults(outlook: &mut Outlook, cluster: &ClusterStatus) {
    if cluster.tls_faults.is_empty() || outlook.state == "well" {
        return;
    }
    outlook.summary += &format!("; {}", cluster.tls_faults.join("; "));
    outlook.action = format!(
        "first repair TLS: all nodes need valid certificates of one CA, or none may have --tls. To turn TLS on or off, restart \
         all nodes together. If the state remains: {}",
        outlook.action
    );
}

fn outlook(state: &str, summary: impl Into<String>, data: &str, action: impl Into<String>) -> Outlook {
    Outlook {
        state: state.to_owned(),
        summary: summary.into(),
        data: data.to_owned(),
        action: action.into(),
        ..Outlook::default()
    }
}

fn split(cluster: &ClusterStatus) -> Outlook {
    let describe = |side: &Side| {
        let own = if side.generation == cluster.generation { ", this side" } else { "" };
        let serves = if side.has_leader { "can confirm writes" } else { "has no majority" };
        format!("generation {} ({}{own}) {serves}", side.generation, side.nodes.join(", "))
    };
    let sides: Vec<String> = cluster.split.iter().map(describe).collect();
    let action = steps_for_split(&cluster.split);
    let data = "each side keeps its copies, but lacks the writes and the locks of the other";
    Outlook {
        next_failure: "a restart of any node can lose data".to_owned(),
        ..outlook("split", format!("the cluster exists twice: {}", sides.join("; ")), data, action)
    }
}

fn steps_for_split(sides: &[Side]) -> String {
    let backup = |side: &Side| match side.servers.is_empty() {
        true => format!("a copy of the data directory of {}", list(&side.nodes, "and")),
        false => format!("`broky backup {}.backup --server {}`", side.generation, side.servers.join(",")),
    };
    let backups: Vec<String> = sides.iter().map(backup).collect();
    let steps = format!(
        "stop the producers, and let subscribers catch up, because a backup has only values and jobs. Back up each side: {}. \
         Give all nodes a --join to the side that you keep, for their next start. Then: `broky resolve --keep GENERATION`",
        list(&backups, "and")
    );
    if sides.iter().any(|side| side.is_other_cluster) {
        return format!(
            "if the sides are different deployments, do not resolve: one has the name and the address of a dead node of the \
             other, so start that node elsewhere, or forget it. Otherwise {steps}"
        );
    }
    steps
}

fn without_leader(cluster: &ClusterStatus) -> Outlook {
    let unknown = "unknown until the cluster answers";
    let awaited: Names = cluster.awaited_voters.iter().cloned().collect();
    let names = list(&awaited, "and");
    let mut outlook = if !awaited.is_empty() {
        let summary = format!("the majority is lost: the cluster waits for {names}");
        let action = format!(
            "start {names} again, each at its address, or repair the network. Only for each machine that is off for good: \
             `broky gone {}`, which gives up that node's copies",
            awaited.first().map_or("NODE", String::as_str)
        );
        outlook("no-majority", summary, "this node keeps its copies, and they may be the last ones", action)
    } else if cluster.vbuckets == 0 {
        outlook("starting", "this node is in no cluster yet", unknown, "start the other nodes, and check --join")
    } else {
        let action = "wait for the election. If it takes more than a few seconds, check the network and the disks";
        outlook("no-majority", "this node hears no raft leader", unknown, action)
    };
    outlook.next_failure =
        if cluster.vbuckets == 0 { unknown } else { "a restart of this node can lose data" }.to_owned();
    outlook.awaited = Vec::from_iter(awaited);
    outlook
}

fn waiting_for_copy(map: &ClusterMap, vbuckets: usize) -> Outlook {
    let leaderless = map.vbuckets().map(|(_, vbucket)| vbucket).filter(|vbucket| vbucket.leader.is_none());
    // Without a holder, each replica can begin the new lineage.
    let awaited = |vbucket: &VBucket| if vbucket.has_holders() { holders(vbucket) } else { vbucket.replicas.clone() };
    let awaited: Names = leaderless.flat_map(awaited).map(|node| map.name_of(node).to_owned()).collect();
    let names = list(&awaited, "and");
    let summary = format!("{vbuckets} vbuckets take no pushes: they wait for the complete copies of {names}");
    let data = "nothing is lost if the awaited nodes still run, or have saved their copies";
    Outlook {
        awaited: Vec::from_iter(awaited.clone()),
        ..outlook("waiting", summary, data, return_or_forget(&awaited))
    }
}

fn recovering(recovery: &Recovery, dead: &Names) -> Outlook {
    let mut summary =
        format!("{} vbuckets take no pushes: they have no complete copy, and seek the best one", recovery.vbuckets);
    if !recovery.awaited.is_empty() {
        summary += &format!(". They wait for {}", list(&recovery.awaited, "and"));
    }
    let missing = &recovery.awaited & dead;
    let action = if missing.is_empty() { "wait".to_owned() } else { return_or_forget(&missing) };
    let outlook = outlook("recovering", summary, "the best copy is kept; the newest messages may be missing", action);
    Outlook { awaited: Vec::from_iter(recovery.awaited.clone()), ..outlook }
}

fn degraded(cluster: &ClusterStatus, dead: &Names) -> Outlook {
    let names = list(dead, "and");
    let cause = match dead.len() {
        0 => format!("{} vbuckets are copying to regain a replica", cluster.under_replicated),
        1 => format!("{names} is dead"),
        _ => format!("{names} are dead"),
    };
    let effect = effect_on_pushes(cluster);
    let is_needed = |node: &NodeStatus| node.copies > 0 || cluster.raft.voters.contains(&node.name);
    let will_leave =
        cluster.under_replicated == 0 && !cluster.nodes.iter().any(|node| dead.contains(&node.name) && is_needed(node));
    let action = match dead.first() {
        None => "wait, and stop no node meanwhile".to_owned(),
        Some(_) if will_leave => {
            format!("start {names} again, or wait: a dead node without copies leaves by itself after --dead-after")
        }
        Some(name) => format!(
            "start {names} again. If a node still runs, check its firewall and its MTU. If it is gone for good, remove it: \
             `broky forget {name}`"
        ),
    };
    outlook("degraded", format!("{cause}; {effect}"), NOTHING_LOST, action)
}

fn set_aside(cluster: &ClusterStatus, name: &str) -> Outlook {
    let summary = format!("{name} keeps stalling, and is set aside; {}", effect_on_pushes(cluster));
    let action = format!(
        "check the CPU limit of {name}, and whether its host swaps. It returns by itself after a calm time, or at once after a \
         restart. Stop no other node meanwhile"
    );
    outlook("degraded", summary, NOTHING_LOST, action)
}

fn effect_on_pushes(cluster: &ClusterStatus) -> String {
    match cluster.frozen {
        0 => "all vbuckets take pushes".to_owned(),
        frozen => format!("{frozen} vbuckets take no pushes until more copies are in sync"),
    }
}

fn return_or_forget(nodes: &Names) -> String {
    let names = list(nodes, "and");
    let first = nodes.first().map_or("NODE", String::as_str);
    format!(
        "start {names} again, or repair the network. `broky forget {first}` ends the wait, and gives up that node's copies"
    )
}

fn kept(map: &ClusterMap, finished: Recovered) -> String {
    let Recovered { vbuckets, empty_vbuckets, unknown_vbuckets, messages, values } = finished;
    let continued = format!(
        "{vbuckets} vbuckets continue from their best copy, with {messages} messages and {values} values; \
         the newest messages may be missing"
    );
    let emptied = format!("{empty_vbuckets} vbuckets had no copy left, and start empty");
    let unknown = format!("{unknown_vbuckets} vbuckets had no complete copy, and may have lost any part of their data");
    let parts = [(vbuckets, continued), (empty_vbuckets, emptied), (unknown_vbuckets, unknown)];
    let parts = parts.into_iter().filter(|(count, _)| *count > 0).map(|(_, part)| part);
    Vec::from_iter(parts.chain(last_loss(map))).join("; ")
}

fn next_failure(map: &ClusterMap, cluster: &ClusterStatus) -> String {
    let last = map.vbuckets().flat_map(|(_, vbucket)| last_copies(vbucket, |node| map.alive(*node).is_some()));
    let only: Names = last.map(|node| map.name_of(node).to_owned()).collect();
    let risks = cluster.risks.iter().filter(|risk| risk.kind == "node");
    let needed: Names = risks.map(|risk| risk.name.clone()).collect();
    if !only.is_empty() {
        format!("a crash of {} can lose data: no other living node has a complete copy", list(&only, "or"))
    } else if !needed.is_empty() {
        format!("a crash of {} would stop pushes, but lose nothing", list(&needed, "or"))
    } else {
        "a crash of any one node would lose nothing, and stop no further pushes".to_owned()
    }
}

/// The living nodes whose crash can lose messages of the vbucket. Without a living holder, any replica may have the best copy.
fn last_copies(vbucket: &VBucket, is_alive: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
    let living: Vec<NodeId> = holders(vbucket).into_iter().filter(&is_alive).collect();
    match living.len() {
        0 => vbucket.replicas.iter().copied().filter(is_alive).collect(),
        1 => living,
        _ => Vec::new(),
    }
}

/// The nodes whose process has all committed messages of the vbucket.
fn holders(vbucket: &VBucket) -> Vec<NodeId> {
    vbucket.isr.iter().chain(&vbucket.eligible).map(|member| member.node).collect()
}

#[cfg(test)]
mod tests {
    use broky_proto::id::Incarnation;

    use super::*;

    #[test]
    fn cluster_with_stuck_commits_is_not_well() {
        let judged = |stuck: &[(&str, &[u16])]| {
            let mut outlook = outlook("well", "all copies are in sync", NOTHING_LOST, NOTHING_TO_DO);
            add_stuck_commits(&mut outlook, stuck);
            format!("{}: {}", outlook.state, outlook.summary)
        };
        assert_eq!(judged(&[]), "well: all copies are in sync");
        let expected = "degraded: at a and b, commits wait for a follower in 3 vbuckets, such as 4";
        assert_eq!(judged(&[("b", &[9, 4]), ("a", &[7])]), expected);
    }

    #[test]
    fn incomplete_copy_is_the_last_one_when_no_holder_lives() {
        let holders = [2, 3].map(|node| Member { node: NodeId(node), incarnation: Incarnation(1) });
        let vbucket =
            VBucket { replicas: [1, 2, 3].map(NodeId).into(), eligible: holders.into(), ..VBucket::default() };
        let last = [1, 2, 3].map(|living| last_copies(&vbucket, |node| node.0 <= living));
        assert_eq!(last, [vec![NodeId(1)], vec![NodeId(2)], Vec::new()]);
    }
}
