//! Turns the key with which a client marks its retries into a producer id and a sequence.
//!
//! The id depends on the user, the subject of its token, the key, and the kind of the call. All nodes must compute the same numbers,
//! and saved files hold them. So a change needs a feature level.

mod older;

use std::collections::BTreeMap;

use broky_proto::id::{ProducerId, Sequence};
use broky_proto::v1::Message;
use twox_hash::XxHash3_64;

use self::older::Older;
use crate::worker::{OlderRetries, Session};

/// The call that has a retry key.
#[derive(Clone, Copy)]
pub(super) enum Kind<'a> {
    /// A push over HTTP. The key counts together with the messages. Otherwise two programs that both use the key "1" would lose
    /// each other's messages.
    Http,
    /// An enqueue or a cancellation. The key counts together with these terms and the message.
    Order(&'a [u8]),
    /// `PubSub.Push`. The key counts for one key and key_partition, because another one can have another vbucket.
    Message(&'a Message),
    /// `PubSub.PushBatch`, with its number. The key names a producer.
    Batch(u32),
}

/// The producer id and the first sequence of a request.
pub(super) type Numbers = (ProducerId, Sequence);

/// Computes the numbers of a request, one message at a time.
pub(super) struct RetryKey {
    form: Form,
    caller: Digest,
    content: Digest,
    messages: usize,
    older: Option<(Older, OlderRetries)>,
}

/// A [`Kind`] without its borrowed parts.
#[derive(Clone, Copy)]
enum Form {
    Http,
    Order,
    Message,
    Batch(u32),
}

/// The hash of a list of fields.
#[derive(Clone, Copy, Default)]
struct Digest(u64);

impl RetryKey {
    pub(super) fn new(session: &Session, kind: Kind<'_>, key: &[u8]) -> Self {
        let older = session.older_retries().map(|usage| (Older::new(session, kind, key), usage));
        Self { older, ..Self::of_user(session.user_name(), session.subject(), kind, key) }
    }

    fn of_user(user: &str, subject: u64, kind: Kind<'_>, key: &[u8]) -> Self {
        let caller = Digest::default().and(user.as_bytes()).and(&subject.to_le_bytes()).and(key);
        let (form, caller) = match kind {
            Kind::Http => (Form::Http, caller.and(b"push")),
            Kind::Order(terms) => (Form::Order, caller.and(b"order").and(terms)),
            Kind::Message(it) => (Form::Message, caller.and(b"message").and(&it.key).and(&it.key_partition)),
            // A sequence has only the low half of the number.
            Kind::Batch(number) => (Form::Batch(number), caller.and(b"batch").and(&(number >> 16).to_le_bytes())),
        };
        Self { form, caller, content: Digest::default(), messages: 0, older: None }
    }

    pub(super) fn add_message(&mut self, message: &Message) {
        self.messages += 1;
        let options = u64::from(message.ttl_ms) << 32 | (message.headers.len() as u64) << 1 | u64::from(message.retain);
        let mut content = self.content.and(&message.key).and(&message.key_partition).and(&message.payload);
        content = content.and(&options.to_le_bytes()).and(&message.encode_terms());
        for (name, value) in message.headers.iter().collect::<BTreeMap<_, _>>() {
            content = content.and(name.as_bytes()).and(value);
        }
        self.content = content;
        self.older.iter_mut().for_each(|(older, _)| older.add_message(message));
    }

    /// The numbers of the request. Around an upgrade, also those that an earlier attempt may have had.
    pub(super) fn numbers(&self) -> (Numbers, Option<Numbers>) {
        let [a, b, c, d, ..] = self.content.0.to_le_bytes();
        let fingerprint = u32::from_le_bytes([a, b, c, d]);
        let with_content = || self.caller.and(&self.content.0.to_le_bytes());
        let (id, sequence) = match self.form {
            Form::Http if self.messages == 1 => (with_content(), Sequence::of_retry_key(fingerprint)),
            // The messages of a batch must keep their order, as those of a producer do.
            Form::Http | Form::Order => (with_content(), Sequence(1)),
            Form::Message => (self.caller, Sequence::of_retry_key(fingerprint)),
            Form::Batch(number) => (self.caller, Sequence::of_batch(number, fingerprint)),
        };
        let own = (ProducerId(id.0.max(1)), sequence);
        match &self.older {
            None => (own, None),
            Some((older, OlderRetries::Used)) => (older.numbers(self.form, self.messages), Some(own)),
            Some((older, OlderRetries::Remembered)) => (own, Some(older.numbers(self.form, self.messages))),
        }
    }
}

impl Digest {
    fn and(self, field: &[u8]) -> Self {
        Self(XxHash3_64::oneshot_with_seed(self.0, field))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn message(payload: &str) -> Message {
        let headers = ["a", "b", "c", "d"].map(|name| (name.to_owned(), Bytes::from(name))).into();
        Message { key: "k".into(), payload: payload.to_owned().into(), headers, ..Message::default() }
    }

    fn numbers(user: &str, subject: u64, kind: Kind<'_>, message: &Message) -> (u64, u64) {
        let mut key = RetryKey::of_user(user, subject, kind, b"order-17");
        key.add_message(message);
        let ((producer, sequence), _) = key.numbers();
        (producer.0, sequence.0)
    }

    #[test]
    fn numbers_never_change() {
        let message = message("p");
        let kinds = [Kind::Http, Kind::Order(b"terms"), Kind::Message(&message), Kind::Batch(3)];
        let expected = [
            (0x91d9_1ec2_5d07_617c, 0xf3b5_9e27_4e16_c1a9),
            (0x25fc_8d7b_3bc2_19fb, 1),
            (0x8b79_32a9_c300_87ed, 0xf3b5_9e27_4e16_c1a9),
            (0x5bf6_9e14_4807_73d5, 0xf400_034e_16c1_a800),
        ];
        assert_eq!(kinds.map(|kind| numbers("shop", 5, kind, &message)), expected);
    }

    #[test]
    fn each_user_subject_and_kind_has_its_own_id() {
        let message = message("p");
        let kinds = [Kind::Http, Kind::Order(b""), Kind::Message(&message), Kind::Batch(0), Kind::Batch(1 << 16)];
        let callers = [("a", 0), ("b", 0), ("a", 1), ("a", 1 << 32)];
        let ids =
            callers.iter().flat_map(|(user, subject)| kinds.map(|kind| numbers(user, *subject, kind, &message).0));
        assert_eq!(ids.collect::<std::collections::BTreeSet<_>>().len(), kinds.len() * callers.len());
    }

    #[test]
    fn batches_with_other_content_have_other_sequences() {
        let sequence = |payload: u32| numbers("a", 0, Kind::Batch(7), &message(&payload.to_string())).1;
        assert_eq!((0..2_000).map(sequence).collect::<std::collections::BTreeSet<_>>().len(), 2_000);
    }
}
