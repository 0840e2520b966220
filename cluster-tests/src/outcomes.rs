//! An assertion about many outcomes at once, which names the cause of a failure.

use std::fmt::Debug;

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
