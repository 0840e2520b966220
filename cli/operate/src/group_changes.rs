//! `broky groups create`, `update`, `seek` and `delete`: change a consumer group through the admin port of any node.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use broky_node::json::{GroupChange, GroupChanged, SeekTarget};
use broky_shell::exit::{FAILED, IO_ERROR, OrExit as _, UNAVAILABLE, USAGE, fail};
use broky_shell::moment::parse_moment;
use broky_shell::printable::printable;
use broky_shell::say;
use broky_shell::stdio::print;

use super::admin::{Answer, encode, is_unavailable, post, post_json};
use super::args::{CreateArgs, ListArgs, UpdateArgs};
use super::groups::show_options;

pub(crate) fn create(args: &ListArgs, create: &CreateArgs) -> anyhow::Result<()> {
    let mut options = create.delivery.options();
    options.extend(create.backlog.options());
    options.extend(create.pace.options());
    options.extend(create.from.clone().map(|start| ("start".to_owned(), start)));
    let (patterns, key_partitions) = (create.pattern.clone(), create.partition.clone());
    let change = GroupChange { patterns, key_partitions, options, to: None, queue: create.queue };
    apply(args, &create.group, ("create", "created"), &change)
}

pub(crate) fn update(args: &ListArgs, update: &UpdateArgs) -> anyhow::Result<()> {
    let mut options = update.delivery.options();
    options.extend(update.backlog.options());
    options.extend(update.pace.options());
    options.extend(update.round_robin.then(|| ("mode".to_owned(), "round_robin".to_owned())));
    if options.is_empty() && update.pattern.is_empty() {
        return Err(fail(USAGE, "name an option to change, such as --ack-deadline 5m or --pattern 'job.*'"));
    }
    let change = GroupChange { patterns: update.pattern.clone(), options, ..GroupChange::default() };
    apply(args, &update.group, ("update", "updated"), &change)
}

pub(crate) fn seek(args: &ListArgs, name: &str, to: SeekTarget) -> anyhow::Result<()> {
    apply(args, name, ("seek", "moved"), &GroupChange { to: Some(to), ..GroupChange::default() })
}

pub(crate) fn delete(args: &ListArgs, name: &str) -> anyhow::Result<()> {
    let answer = post(&args.admin, &format!("/groups/{}/delete", encode(name))).or_exit(UNAVAILABLE)?;
    let body = accepted(answer, name, "deleted")?;
    // The node's text begins with "deleted", and names the backlog that the group has dropped.
    say!("{name} is {}", body.trim());
    Ok(())
}

/// Sends a change to the route `action`. `done` is the word for the action's effect.
fn apply(args: &ListArgs, name: &str, (action, done): (&str, &str), change: &GroupChange) -> anyhow::Result<()> {
    let path = format!("/groups/{}/{action}", encode(name));
    let answer = post_json(&args.admin, &path, &serde_json::to_string(change)?).or_exit(UNAVAILABLE)?;
    let body = accepted(answer, name, done)?;
    let changed: GroupChanged = serde_json::from_str(&body).context("the node's answer is no group")?;
    if args.json {
        return print(&body).or_exit(IO_ERROR);
    }
    say!("{name} is {done}");
    if !changed.note.is_empty() {
        say!("broky: note: {}", changed.note);
    }
    let patterns = printable(changed.patterns.join(" "));
    print(&format!("patterns      {patterns}\noptions       {}\n", show_options(&changed.options))).or_exit(IO_ERROR)
}

/// Returns the body of a successful answer.
fn accepted(answer: Answer, name: &str, done: &str) -> anyhow::Result<String> {
    let code = if is_unavailable(answer.status) { UNAVAILABLE } else { FAILED };
    match answer.status {
        200 => Ok(answer.body),
        502 | 504 => Err(fail(code, format!("{name} may or may not be {done}: {}", answer.body.trim()))),
        _ => Err(fail(code, format!("{name} is not {done}: {}", answer.body.trim()))),
    }
}

/// Parses the value of `groups seek --to`.
pub(crate) fn parse_target(text: &str) -> Result<SeekTarget, String> {
    match text {
        "earliest" => return Ok(SeekTarget::Earliest),
        "live" => return Ok(SeekTarget::Live),
        _ => {}
    }
    let moment =
        parse_moment(text).ok_or("use earliest, live, an age such as 10m, or a time such as 2026-12-18T10:30")?;
    let moment = UNIX_EPOCH + std::time::Duration::from_nanos(u64::try_from(moment).unwrap_or(0));
    let age = SystemTime::now().duration_since(moment).map_err(|_| "this time is in the future")?;
    Ok(SeekTarget::SecondsAgo(age.as_secs_f64()))
}
