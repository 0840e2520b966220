//! Pushes dead letters: messages that no member could process.

use std::rc::Rc;

use broky_group::{DeadLetter, DeadReason};
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::v1::{Message, OutcomeKind, PushRequest};
use broky_proto::wire::stored_messages;
use bytes::Bytes;
use prost::Message as _;

use super::records::{BACKOFF_MAX, BACKOFF_MIN, failure};
use super::running::Running;
use crate::worker::Worker;

/// One push has at most this many dead letters.
const BATCH_MESSAGES: usize = 256;
/// One push has about this many bytes of dead letters.
const BATCH_BYTES: usize = 1 << 20;

impl Worker {
    /// Pushes dead letters until all of them are committed, or until the group ends.
    pub(super) async fn push_dead_letters(self: Rc<Self>, group: Rc<Running>, mut letters: Vec<DeadLetter>) {
        let mut pause = BACKOFF_MIN;
        while !letters.is_empty() && !group.is_over() {
            // An update can replace a key that takes no messages.
            let key = group.look(|state| state.group.options().dead_letter_key().to_owned().into());
            let mut batch: Vec<_> = letters.drain(..batch_len(&letters)).collect();
            let messages = batch.iter().map(|letter| message(letter, &key)).collect();
            let request = PushRequest { messages, ..PushRequest::default() }.encode_to_vec();
            match self.push_up_to(request.into(), MESSAGE_BYTES_HARD_MAX) {
                Ok(mut ticket) => {
                    let response = std::future::poll_fn(|cx| ticket.poll(cx)).await;
                    let (committed, failed): (Vec<_>, Vec<_>) =
                        response.outcomes.iter().partition(|outcome| outcome.kind() == OutcomeKind::Committed);
                    for outcome in committed.into_iter().rev() {
                        let (first, count) = (outcome.first as usize, outcome.count as usize);
                        let settled = batch.drain(first..(first + count).min(batch.len()));
                        group.change(|group| settled.for_each(|it| group.handle_dead_letter(it.vbucket, it.offset)));
                    }
                    report(&group, failed.first().map(|outcome| failure(outcome)));
                }
                Err(refusal) => report(&group, Some(refusal)),
            }
            if batch.is_empty() {
                pause = BACKOFF_MIN;
                continue;
            }
            batch.append(&mut letters);
            letters = batch;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
    }
}

/// Records why the latest dead letters are not committed, or that they are.
fn report(group: &Running, failure: Option<broky_proto::error::Refusal>) {
    group.change_state(|state| state.problems.dead_letter_failure = failure.map(|refusal| refusal.to_string()));
}

/// The number of dead letters at the start of the list that fit into one push: at least one.
fn batch_len(letters: &[DeadLetter]) -> usize {
    let mut bytes = 0;
    let fits = |letter: &&DeadLetter| {
        bytes += letter.body.len();
        bytes <= BATCH_BYTES
    };
    letters.iter().take(BATCH_MESSAGES).take_while(fits).count().max(1)
}

/// Builds the message to push for a dead letter: a copy of the original message under `key`. Additional headers say
/// where the original was, and why it failed.
fn message(letter: &DeadLetter, key: &Bytes) -> Message {
    let original = stored_messages(&letter.body).next().and_then(Result::ok);
    // The default is only a placeholder. Decoding cannot fail, because the node validated the message when it was
    // pushed.
    let original = original.and_then(|(_, message)| Message::decode(message).ok()).unwrap_or_default();
    let reason = match letter.reason {
        DeadReason::Attempts => "attempts",
        DeadReason::Rejected => "rejected",
    };
    let mut headers = original.headers;
    headers.extend([
        ("broky-reason".to_owned(), Bytes::from_static(reason.as_bytes())),
        ("broky-attempts".to_owned(), letter.attempts.to_string().into()),
        ("broky-vbucket".to_owned(), letter.vbucket.to_string().into()),
        ("broky-offset".to_owned(), letter.offset.to_string().into()),
        ("broky-key".to_owned(), original.key),
    ]);
    Message {
        key_partition: original.key_partition,
        key: key.clone(),
        payload: original.payload,
        ts_producer: original.ts_producer,
        uid: original.uid,
        headers,
        ..Message::default()
    }
}
