//! The numbers that 0.7.0 gives a request with a retry key. They serve the upgrade from that release, and its saved files.

use std::collections::BTreeMap;

use broky_net::tls::sha256;
use broky_proto::id::{ProducerId, Sequence};
use broky_proto::v1::Message;
use bytes::Bytes;

use super::{Form, Kind, Numbers};
use crate::worker::Session;

pub(super) struct Older {
    /// The id of a call of `PubSub`, which does not depend on the content.
    caller: u64,
    content: Content,
}

struct Content(Vec<u8>);

impl Older {
    pub(super) fn new(session: &Session, kind: Kind<'_>, key: &[u8]) -> Self {
        Self::of_user(session.user_name(), session.subject(), kind, key)
    }

    fn of_user(user: &str, subject: u64, kind: Kind<'_>, key: &[u8]) -> Self {
        let subject = (subject & u64::from(u32::MAX)).max((subject != 0).into());
        match kind {
            Kind::Http => Self { caller: 0, content: Content::new(key) },
            Kind::Order(terms) => Self { caller: 0, content: Content::new(&[key, b"\n", terms].concat()) },
            Kind::Message(message) => {
                let mut scope = Content::new(&[b"\n", key].concat());
                scope.add_message(&Message {
                    key: message.key.clone(),
                    key_partition: message.key_partition.clone(),
                    payload: Bytes::copy_from_slice(user.as_bytes()),
                    ..Message::default()
                });
                Self { caller: scope.hash() ^ subject, content: Content::new(b"") }
            }
            Kind::Batch(_) => {
                let scope = Content::new(&[format!("{user}\n{subject}\n").as_bytes(), key].concat());
                Self { caller: scope.hash(), content: Content::new(b"") }
            }
        }
    }

    pub(super) fn add_message(&mut self, message: &Message) {
        self.content.add_message(message);
    }

    pub(super) fn numbers(&self, form: Form, messages: usize) -> Numbers {
        let (id, sequence) = match form {
            Form::Http if messages == 1 => (self.content.hash(), Sequence::of_retry_key(0)),
            Form::Http | Form::Order => (self.content.hash(), Sequence(1)),
            Form::Message => {
                let [a, b, c, d, ..] = self.content.hash().to_le_bytes();
                (self.caller, Sequence::of_retry_key(u32::from_le_bytes([a, b, c, d])))
            }
            Form::Batch(number) => (self.caller, Sequence::of_older_batch(number, crc32fast::hash(&self.content.0))),
        };
        (ProducerId(id), sequence)
    }
}

impl Content {
    fn new(key: &[u8]) -> Self {
        let mut content = Self(Vec::new());
        content.add(key);
        content
    }

    fn add_message(&mut self, message: &Message) {
        [&message.key, &message.key_partition, &message.payload].into_iter().for_each(|field| self.add(field));
        for number in [message.retain.into(), message.ttl_ms.into(), message.headers.len() as u64] {
            self.add(&number.to_le_bytes());
        }
        for (name, value) in message.headers.iter().collect::<BTreeMap<_, _>>() {
            self.add(name.as_bytes());
            self.add(value);
        }
        Some(message.encode_terms()).filter(|terms| !terms.is_empty()).into_iter().for_each(|terms| self.add(&terms));
    }

    fn add(&mut self, field: &[u8]) {
        self.0.extend_from_slice(&(field.len() as u64).to_le_bytes());
        self.0.extend_from_slice(field);
    }

    fn hash(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = sha256(&self.0);
        u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(subject: u64, (kind, form): (Kind<'_>, Form), key: &str, message: &Message) -> (u64, u64) {
        let mut older = Older::of_user("shop", subject, kind, key.as_bytes());
        older.add_message(message);
        let (producer, sequence) = older.numbers(form, 1);
        (producer.0, sequence.0)
    }

    #[test]
    fn numbers_are_those_of_the_last_release() {
        let message = Message { key: "k".into(), payload: "p".into(), ..Message::default() };
        let single = (Kind::Message(&message), Form::Message);
        assert_eq!(numbers(0, single, "order-17", &message), (0xc070_5a67_d7d3_cb0a, 0xf3b5_9e27_25dc_ebf2));
        let batch = (Kind::Batch(3), Form::Batch(3));
        assert_eq!(numbers(5, batch, "run-17", &message), (0x1769_b8b4_19a0_9acb, 0xf200_0000_03ef_ec00));
        let headers = ["a", "b", "c", "d"].map(|name| (name.to_owned(), Bytes::from(name))).into();
        let message = Message { headers, ..message };
        assert_eq!(numbers(0, (Kind::Http, Form::Http), "order-17", &message).0, 1_747_106_624_982_502_719);
    }
}
