//! `broky forget`: removes one node, or all nodes but those of a list.

use broky_node::json::NodeStatus;
use broky_shell::say;

use super::{Progress, Setback, decide, in_rounds};
use crate::args::ForgetArgs;

/// Removes the chosen nodes from the cluster.
///
/// With a list, only dead nodes without copies are removed. So a wrong list loses no message and ends no process.
pub(crate) fn forget(args: &ForgetArgs) -> anyhow::Result<()> {
    if let Some(name) = &args.node {
        return Ok(remove(&args.admin, name)?);
    }
    let (admin, listed) = (args.admin.clone(), args.except.clone());
    in_rounds(&args.admin, Some(args.timeout), "`broky status` shows the nodes that are left", move |cluster| {
        let mut waiting = Vec::new();
        for node in cluster.nodes.iter().filter(|node| !listed.contains(&node.name)) {
            let reason = match obstacle(node).map_or_else(|| remove(&admin, &node.name), |it| Err(Setback::Refused(it)))
            {
                // After `NoNode`, an earlier round or another operator has removed the node.
                Ok(()) | Err(Setback::NoNode(_)) => continue,
                Err(Setback::Refused(reason)) => reason,
                Err(setback @ Setback::Passing(..)) => return Err(setback),
            };
            waiting.push(reason);
        }
        Ok(if waiting.is_empty() {
            Progress::Done
        } else {
            Progress::Waiting { too_slow: waiting.clone(), report: waiting }
        })
    })
}

fn remove(admin: &str, name: &str) -> Result<(), Setback> {
    decide(admin, name, "forget", "is not forgotten")?;
    say!("{name} is forgotten");
    Ok(())
}

/// The reason why a node that is not listed must stay for now.
fn obstacle(node: &NodeStatus) -> Option<String> {
    let NodeStatus { name, copies, .. } = node;
    let reason = match (node.is_alive(), *copies) {
        (false, 0) => return None,
        (true, 0) => "it still runs".to_owned(),
        (true, _) => format!("it still runs, and holds {copies} copies"),
        (false, _) => format!("it is dead, but holds {copies} copies; `broky drain {name}` replaces them"),
    };
    Some(format!("{name} is not forgotten: {reason}"))
}
