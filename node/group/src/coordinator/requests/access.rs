//! Checks the rights of a user against the definition of a group.

use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, Rights};

use crate::coordinator::driver::Context;
use crate::group::Group;
use crate::options::{Options, WhenFull};

/// Checks that a user with these rights may read a group with these options, and may push its dead letters.
pub(crate) fn check_access(cx: &Context<'_>, rights: Option<&Rights>, options: &Options) -> Result<(), Refusal> {
    let Some(rights) = rights else { return Ok(()) };
    let checked = cx.host.patterns().check_rights(rights, options.patterns(), options.dead_letter_key());
    checked.map_err(|reason| cx.refusal(ErrorCode::Denied, reason))
}

/// Like [`check_access`], for a group that exists. The user also needs the group's earlier patterns, until their jobs are gone.
pub(crate) fn check_group_access(cx: &Context<'_>, rights: Option<&Rights>, group: &mut Group) -> Result<(), Refusal> {
    check_access(cx, rights, group.options())?;
    let Some(rights) = rights.filter(|_| !group.options().earlier_patterns.is_empty()) else { return Ok(()) };
    let rules = cx.host.patterns();
    if rules.check_rights(rights, &group.options().earlier_patterns, "").is_err() {
        group.forget_patterns(|pattern, key| rules.matches(pattern, key));
    }
    rules.check_rights(rights, &group.options().earlier_patterns, "").map_err(|reason| {
        cx.refusal(ErrorCode::Denied, format!("{reason}; the group may still have jobs of that earlier pattern"))
    })
}

/// Checks that a user with these rights may define a group with these options. A group with `reject` can stop the
/// producers of its keys, so only a user that may push to them can define it.
pub(crate) fn check_author(cx: &Context<'_>, rights: Option<&Rights>, options: &Options) -> Result<(), Refusal> {
    check_access(cx, rights, options)?;
    let Some(Rights { push, .. }) = rights.filter(|_| options.when_full() == WhenFull::Reject) else { return Ok(()) };
    let as_reader = Rights { subscribe: push.clone(), push: Vec::new() };
    cx.host.patterns().check_rights(&as_reader, options.patterns(), "").map_err(|_| {
        let reason = "`when_full` = `reject`, the default, can stop producers, so it needs the permission to push to the \
                      group's patterns; let a user with that permission create or update the group, or state \
                      `when_full` = `drop_oldest`";
        cx.refusal(ErrorCode::Denied, reason)
    })
}
