//! Converts the key with which a client marks its retries to a producer id.

use std::collections::BTreeMap;

use broky_net::tls::sha256;
use broky_proto::v1::Message;

/// The content of a small message.
const USUAL_BYTES: usize = 512;

/// The producer id of a request with an `Idempotency-Key`. It depends on the messages too. Otherwise two programs that
/// both use the key "1" would lose each other's messages.
///
/// All nodes must compute the same id, also during an upgrade.
pub(super) fn producer_of(key: &[u8], messages: &[Message]) -> u64 {
    let mut content = Content::new(key);
    messages.iter().for_each(|message| content.add_message(message));
    content.producer()
}

/// Computes [`producer_of`] one message at a time.
pub(super) struct Content(Vec<u8>);

impl Content {
    pub(super) fn new(key: &[u8]) -> Self {
        let mut content = Self(Vec::with_capacity(USUAL_BYTES));
        content.add(key);
        content
    }

    pub(super) fn add_message(&mut self, message: &Message) {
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

    pub(super) fn producer(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = sha256(&self.0);
        u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1)
    }

    /// Tells a retry from a mistake. It is much cheaper than the producer id.
    pub(super) fn fingerprint(&self) -> u32 {
        crc32fast::hash(&self.0)
    }

    fn add(&mut self, field: &[u8]) {
        self.0.extend_from_slice(&(field.len() as u64).to_le_bytes());
        self.0.extend_from_slice(field);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn producer_of_an_idempotency_key_never_changes() {
        let headers = ["a", "b", "c", "d"].map(|name| (name.to_owned(), Bytes::from(name))).into();
        let message = Message { key: "k".into(), payload: "p".into(), headers, ..Message::default() };
        assert_eq!(producer_of(b"order-17", &[message]), 1_747_106_624_982_502_719);
    }
}
