//! Pushes dead letters: messages that no member could process.
//!
//! A dead letter goes to another vbucket, whose leader cannot know the group's epoch. So the coordinator first stores the
//! failure in the group's records. A deposed coordinator cannot do that, and pushes nothing. If the failure is stored, the next
//! coordinator lets no member keep the message. So a message is never both acknowledged and a dead letter by its attempts.

use std::collections::VecDeque;

use broky_proto::REASON_HEADER;
use broky_proto::error::Refusal;
use broky_proto::id::UserId;
use broky_proto::planted::Bug;
use broky_proto::request::ERROR;
use broky_proto::time::Timestamp;
use broky_proto::v1::{Message, OutcomeKind, PushRequest, PushResponse};
use broky_proto::wire::stored_messages;
use broky_records::{Action, Backoff, Route, check_committed};
use bytes::Bytes;
use prost::Message as _;

use super::store::{Batch, backoff};
use crate::coordinator::driver::{Context, Step, Ticket};
use crate::group::Group;
use crate::outbox::{DeadLetter, DeadReason};

/// One push has at most this many dead letters.
const BATCH_MESSAGES: usize = 256;
/// One push has about this many bytes of dead letters.
const BATCH_BYTES: usize = 1 << 20;

/// The dead letters of a group that are not committed. One push is under way at a time.
pub(crate) struct DeadLetters {
    /// The dead letters that wait for the commit of a batch of records.
    unstored: VecDeque<(Batch, DeadLetter)>,
    waiting: VecDeque<DeadLetter>,
    pushed: Option<(Ticket, Vec<DeadLetter>)>,
    backoff: Backoff,
    /// Why the latest dead letters are not committed.
    pub(crate) failure: Option<String>,
}

impl DeadLetters {
    pub(crate) fn new() -> Self {
        Self { unstored: VecDeque::new(), waiting: VecDeque::new(), pushed: None, backoff: backoff(), failure: None }
    }

    pub(crate) fn add(&mut self, batch: Batch, letters: &mut Vec<DeadLetter>) {
        self.unstored.extend(letters.drain(..).map(|letter| (batch, letter)));
    }

    /// Pushes the next dead letters. Returns the time of the next attempt, if a pause delays it.
    pub(crate) fn turn(&mut self, cx: &mut Context<'_>, group: &Group) -> Option<Timestamp> {
        let is_stored = |batch: Batch| batch.is_committed(group) || Bug::UnfencedDeadLetter.is_planted();
        while let Some((_, letter)) = self.unstored.pop_front_if(|(batch, _)| is_stored(*batch)) {
            self.waiting.push_back(letter);
        }
        if self.pushed.is_some() || self.waiting.is_empty() {
            return None;
        }
        if let Some(pause) = self.backoff.until(cx.now()) {
            return Some(pause);
        }
        // An update can replace a key that takes no messages.
        let key = group.options().dead_letter_key().to_owned().into();
        let letters: Vec<_> = self.waiting.drain(..self.batch_len()).collect();
        letters.iter().for_each(|letter| cx.observe(Step::DeadLetterPushed(letter), group));
        let messages = letters.iter().map(|letter| message(letter, &key)).collect();
        let request = PushRequest { messages, ..PushRequest::default() }.encode_to_vec();
        let id = cx.next_id();
        cx.act(Action::Push(id, Route::Leaders(UserId::default()), request.into()));
        self.pushed = Some((id, letters));
        None
    }

    /// Handles the outcome of a push, if it is one of dead letters.
    pub(crate) fn handle_pushed(
        &mut self,
        cx: &mut Context<'_>,
        group: &mut Group,
        id: Ticket,
        outcome: &Result<PushResponse, Refusal>,
    ) {
        let Some((_, mut letters)) = self.pushed.take_if(|(push, _)| *push == id) else { return };
        let outcomes = outcome.iter().flat_map(|response| &response.outcomes);
        for committed in outcomes.filter(|outcome| outcome.kind() == OutcomeKind::Committed).rev() {
            let first = committed.first as usize;
            for letter in letters.drain(first..(first + committed.count as usize).min(letters.len())) {
                group.handle_dead_letter(letter.vbucket, letter.offset);
                cx.observe(Step::DeadLetter(letter.vbucket, letter.offset), group);
            }
        }
        self.failure = check_committed(outcome).err().map(|refusal| refusal.to_string());
        if letters.is_empty() {
            self.backoff.reset();
        } else {
            self.backoff.fail(cx.now());
            // Behind the others, whose leaders may be available.
            self.waiting.extend(letters);
        }
    }

    /// The number of waiting dead letters that fit into one push: at least one.
    fn batch_len(&self) -> usize {
        let mut bytes = 0;
        let fits = |letter: &&DeadLetter| {
            bytes += letter.body.len();
            bytes <= BATCH_BYTES
        };
        self.waiting.iter().take(BATCH_MESSAGES).take_while(fits).count().max(1)
    }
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
        (REASON_HEADER.to_owned(), Bytes::from_static(reason.as_bytes())),
        ("broky-attempts".to_owned(), letter.attempts.to_string().into()),
        ("broky-vbucket".to_owned(), letter.vbucket.to_string().into()),
        ("broky-offset".to_owned(), letter.offset.to_string().into()),
        ("broky-key".to_owned(), original.key),
    ]);
    if let Some(failure) = &letter.failure {
        headers.insert(ERROR.to_owned(), failure.error.clone().into());
        headers.insert("broky-failed-by".to_owned(), failure.member.clone().into());
        headers.insert("broky-failed-at-ms".to_owned(), failure.at_ms.to_string().into());
    }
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
