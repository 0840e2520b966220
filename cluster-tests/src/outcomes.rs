//! Calls of the client that must succeed. A failure names its cause.

use std::fmt::Debug;

use broky_client::{Client, GroupEvent, GroupMember, GroupMessage, Message};

use crate::wait::in_time;

/// Fails the test unless all outcomes are successes.
///
/// # Panics
/// With the number of errors, and the first of them.
#[track_caller]
pub fn assert_all_ok<T, E: Debug>(outcomes: &[Result<T, E>]) {
    let errors: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).collect();
    if let Some(first) = errors.first() {
        panic!("{} of {} have failed, the first with {first:?}", errors.len(), outcomes.len());
    }
}

/// Pushes these messages in one call.
///
/// # Panics
/// When a message is not committed.
pub async fn push(client: &Client, messages: impl IntoIterator<Item = Message>) {
    assert_all_ok(&client.push(&Vec::from_iter(messages)).await.unwrap());
}

/// The next job of a member.
///
/// # Panics
/// When the next event is no job, or does not come in time.
pub async fn next(member: &mut GroupMember) -> GroupMessage {
    match in_time("a job", member.next()).await {
        Some(Ok(GroupEvent::Message(job))) => job,
        other => panic!("{other:?}"),
    }
}
