//! Pushes the messages that the node itself produces, such as cluster events.

use std::time::{Duration, Instant};

use broky_proto::error::Refusal;
use broky_proto::v1::OutcomeKind;
use bytes::Bytes;

use super::requests::PushTicket;

/// The pause between two attempts to publish a message.
const PAUSE: Duration = Duration::from_millis(100);
/// The worker stops retrying a message that is still not committed after this time.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);

/// Pushes an encoded `PushRequest`, and retries until all its messages are committed or [`GIVE_UP_AFTER`] has
/// passed. A retry causes no duplicates when the request has a producer id.
///
/// Retries are necessary because these messages often announce the death of a node. The router may still send the
/// first attempt to the dead node.
pub(super) async fn publish(request: Bytes, push: impl Fn(Bytes) -> Result<PushTicket, Refusal>) {
    let started = Instant::now();
    loop {
        let reason = match push(request.clone()) {
            Ok(mut ticket) => {
                let response = std::future::poll_fn(|cx| ticket.poll(cx)).await;
                let mut outcomes = response.outcomes.into_iter();
                match outcomes.find(|outcome| outcome.kind() != OutcomeKind::Committed) {
                    None => return,
                    Some(outcome) => outcome.reason,
                }
            }
            Err(refusal) => refusal.reason,
        };
        if started.elapsed() >= GIVE_UP_AFTER {
            tracing::warn!(reason, "a message of this node was not published");
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}
