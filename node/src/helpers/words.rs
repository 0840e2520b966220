//! Phrases and refusals that several parts of the node use.

use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;

/// The refusal that ends a call because the node stops.
pub(crate) fn shutting_down() -> Refusal {
    Refusal::new(ErrorCode::ShuttingDown, "the node is shutting down")
}

/// For example `a, b and c`.
pub(crate) fn list<'a>(names: impl IntoIterator<Item = &'a String>, conjunction: &str) -> String {
    let names: Vec<&str> = names.into_iter().map(String::as_str).collect();
    match names.as_slice() {
        [] | [_] => names.concat(),
        [first @ .., last] => format!("{} {conjunction} {last}", first.join(", ")),
    }
}
