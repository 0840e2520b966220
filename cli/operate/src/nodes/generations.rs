//! `broky gone` and `broky resolve`: an operator states facts that the nodes cannot find out.

use broky_shell::exit::{FAILED, OrExit as _, UNAVAILABLE, fail};
use broky_shell::say;

use crate::admin::{encode, is_unavailable, post, show_status};
use crate::args::{GoneArgs, ResolveArgs};

/// Tells a survivor that the machines of some awaited nodes are gone.
pub(crate) fn gone(args: &GoneArgs) -> anyhow::Result<()> {
    for node in &args.nodes {
        request(&args.admin, &format!("/nodes/{}/gone", encode(node)), node)?;
    }
    Ok(())
}

/// Ends the nodes of all sides of a split except one.
pub(crate) fn resolve(args: &ResolveArgs) -> anyhow::Result<()> {
    request(&args.admin, &format!("/generations/{}/keep", encode(&args.keep)), &args.keep)
}

fn request(admin: &str, path: &str, subject: &str) -> anyhow::Result<()> {
    let answer = post(admin, path).or_exit(UNAVAILABLE)?;
    let words = answer.body.trim();
    match answer.status {
        200 => say!("{words}"),
        409 => return Err(fail(FAILED, format!("{subject}: {words}; see `broky status`"))),
        status if is_unavailable(status) => return Err(fail(UNAVAILABLE, words)),
        status => return Err(fail(FAILED, show_status(admin, status, words))),
    }
    Ok(())
}
