//! `broky status`: shows the state of a cluster and of each of its nodes.

mod gather;
mod show;
mod state;

use std::io::Write as _;

use anyhow::Context as _;
use broky_node::json::Status;
use broky_shell::exit::{FAILED, IO_ERROR, NO_NODE, OrExit as _, UNAVAILABLE, fail};
use broky_shell::printable::printable;
use broky_shell::stdio::{Stdout, print};
use serde_json::{Value, to_value};

use self::gather::gather;
use self::show::show;
pub(crate) use self::show::show_outlook;
pub(crate) use self::state::state;
use super::admin::{encode, get, probe, show_status};
use super::args::StatusArgs;

pub(crate) const NO_STATUS: &str = "the node's answer is not a status";

/// Asks a node for its own status and the status of its cluster, and shows both.
pub(crate) fn run(args: &StatusArgs) -> anyhow::Result<()> {
    if args.ready {
        return ready(args);
    }
    if let Some(node) = &args.can_stop {
        return can_stop(args, &name_or_own(node.as_deref(), &args.admin)?);
    }
    let body = get(&args.admin, "/status").or_exit(UNAVAILABLE)?;
    let status: Status = serde_json::from_str(&body).context(NO_STATUS)?;
    let facts = gather(&status, &args.admin);
    let mut out = Vec::new();
    let shown = if args.json {
        let mut object: Value = serde_json::from_str(&body).context(NO_STATUS)?;
        let nodes = object.pointer_mut("/cluster/nodes").and_then(Value::as_array_mut);
        for (node, facts) in nodes.into_iter().flatten().zip(&facts) {
            if let (Some(node), Value::Object(facts)) = (node.as_object_mut(), to_value(facts)?) {
                node.extend(facts);
            }
        }
        writeln!(out, "{object}")
    } else {
        show(&mut out, &status, &facts)
    };
    shown.and_then(|()| Stdout::open()?.write_all(&out)).or_exit(IO_ERROR)
}

/// Asks a node whether it is ready. Container images without a shell use this command as their readiness probe.
fn ready(args: &StatusArgs) -> anyhow::Result<()> {
    let answer = probe(&args.admin, "/readyz").or_exit(UNAVAILABLE)?;
    let words = answer.body.trim();
    match answer.status {
        200 => print(&format!("{}\n", printable(words))).or_exit(IO_ERROR),
        503 => Err(fail(FAILED, format!("not ready: {words}"))),
        status => Err(fail(UNAVAILABLE, show_status(&args.admin, status, words))),
    }
}

/// Asks the cluster whether a node may stop now. The answer is no if raft would lose its majority, or if a vbucket
/// would have too few in-sync replicas.
fn can_stop(args: &StatusArgs, node: &str) -> anyhow::Result<()> {
    let path = format!("/nodes/{}/can-stop", encode(node));
    let answer = probe(&args.admin, &path).or_exit(UNAVAILABLE)?;
    let words = answer.body.trim();
    match answer.status {
        200 => print(&format!("{}\n", printable(words))).or_exit(IO_ERROR),
        404 => Err(fail(NO_NODE, format!("{words}; `broky status` lists the nodes"))),
        409 => Err(fail(FAILED, words)),
        _ => Err(fail(UNAVAILABLE, words)),
    }
}

/// The name that the user gave, or else the name of the node at `admin`.
pub(crate) fn name_or_own(name: Option<&str>, admin: &str) -> anyhow::Result<String> {
    name.map_or_else(|| Ok(request(admin).or_exit(UNAVAILABLE)?.name), |name| Ok(name.to_owned()))
}

/// Requests the status of a node and its cluster. Blocks until the node answers or the request times out.
pub fn request(admin: &str) -> anyhow::Result<Status> {
    serde_json::from_str(&get(admin, "/status")?).context(NO_STATUS)
}
