//! Logs the calls that destroy data or change the cluster, each with its user.
//!
//! The node that receives a call logs it, because only that node knows the caller. The line is written when the [`Audit`]
//! is dropped, so a caller that leaves before the answer is logged too.

use std::net::SocketAddr;

/// A longer text is cut. Most texts come from the client.
const TEXT_CHARS_MAX: usize = 300;

/// A call that is not logged yet.
pub(crate) struct Audit {
    user: String,
    client: Option<SocketAddr>,
    call: String,
    /// `None` for a call that needs no line.
    outcome: Option<String>,
}

impl Audit {
    /// `call` names the action and its target. It must have no token and no payload.
    pub(crate) fn new(user: &str, client: Option<SocketAddr>, call: &str) -> Self {
        Self { user: user.to_owned(), client, call: cut(call), outcome: Some("unknown".to_owned()) }
    }

    /// Logs the call, unless `outcome` is `None`.
    pub(crate) fn finish(mut self, outcome: Option<&str>) {
        self.outcome = outcome.map(cut);
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        let Self { user, client, call, outcome: Some(outcome) } = &*self else { return };
        tracing::info!(
            user,
            client = client.map(tracing::field::display),
            call,
            outcome,
            "a user has asked for a change"
        );
    }
}

fn cut(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
