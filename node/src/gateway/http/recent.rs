//! The JSON of the messages that several event streams of one thread send, so that each stream need not convert them again.
//!
//! Most messages have one reader. So the first stream only notes a message's tag, and the second one keeps its text.
//! While the kept texts find further readers, the first stream keeps its text too.
//!
//! **Invariant:** a text is used only for the very bytes that it was made from. A tag merely finds it.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};

use broky_proto::v1::Message;
use twox_hash::XxHash3_64;

use super::json::Json;
use crate::memory::account::{Account, Charge, Purpose};

/// A longer message is converted piece by piece, as its client reads.
const MESSAGE_BYTES_MAX: usize = 6 << 10;
/// The texts of a thread take at most this much, and at most this fraction of `--connection-memory`.
const BYTES_MAX: usize = 2 << 20;
const MEMORY_DIVISOR: usize = 128;
/// The memory of an entry, besides its bytes.
const ENTRY_BYTES: usize = 160;
const TAGS: usize = 8_192;
/// A stored message ends with its checksum, its time and its place.
const TAGGED_BYTES: usize = 32;

thread_local! {
    static OF_THREAD: RefCell<Weak<Mutex<Recent>>> = const { RefCell::new(Weak::new()) };
}

pub(super) struct Recent {
    /// The tags of the latest messages. A new one displaces any other at its index.
    seen: Box<[u32]>,
    entries: HashMap<u32, Entry>,
    /// The tags of `entries`, oldest first.
    order: VecDeque<u32>,
    /// Set when a stream uses a kept text. Cleared when a text leaves unused.
    is_worth_keeping: bool,
    bytes_max: usize,
    charge: Charge,
}

/// A converted message.
pub(super) struct Entry {
    encoded: Box<[u8]>,
    was_used: bool,
    pub(super) vbucket: u32,
    pub(super) offset: u64,
    /// The fields that follow others in an object, and the end of that object.
    pub(super) text: String,
}

/// The result of a search.
pub(super) enum Found<'a> {
    Text(&'a Entry),
    /// Another stream has sent this message, or probably will. Pass it to [`Recent::keep`].
    Shared,
    Nothing,
}

impl Recent {
    /// The texts of this thread. They end with the last stream that holds them.
    pub(super) fn of_thread(account: &Arc<Account>) -> Arc<Mutex<Self>> {
        OF_THREAD.with_borrow_mut(|known| {
            let recent = known.upgrade().unwrap_or_else(|| Arc::new(Mutex::new(Self::new(account))));
            *known = Arc::downgrade(&recent);
            recent
        })
    }

    fn new(account: &Arc<Account>) -> Self {
        Self {
            seen: vec![0; TAGS].into(),
            entries: HashMap::new(),
            order: VecDeque::new(),
            is_worth_keeping: false,
            bytes_max: BYTES_MAX.min(account.connection_bytes_max() / MEMORY_DIVISOR),
            charge: account.force(Purpose::Reader, 0),
        }
    }

    pub(super) fn find(&mut self, encoded: &[u8]) -> Found<'_> {
        let tag = tag_of(encoded);
        let seen = self.seen.get_mut(tag as usize % TAGS).filter(|_| encoded.len() <= MESSAGE_BYTES_MAX);
        if seen.is_none_or(|seen| std::mem::replace(seen, tag) != tag && !self.is_worth_keeping) {
            return Found::Nothing;
        }
        match self.entries.get_mut(&tag) {
            Some(entry) if *entry.encoded == *encoded => {
                entry.was_used = true;
                self.is_worth_keeping = true;
                Found::Text(entry)
            }
            Some(_) => Found::Nothing,
            None => Found::Shared,
        }
    }

    /// Converts a message for this stream and the later ones. `message` is the decoded form of `encoded`.
    pub(super) fn keep(&mut self, encoded: &[u8], message: Message) -> &Entry {
        let Message { vbucket, offset, .. } = message;
        let mut json = Json::default();
        json.message(message, "");
        let entry = Entry { encoded: encoded.into(), was_used: false, vbucket, offset, text: json.into_text() };
        let mut bytes = self.charge.bytes() + entry.bytes();
        while bytes > self.bytes_max
            && let Some(oldest) = self.order.pop_front()
        {
            let Some(entry) = self.entries.remove(&oldest) else { unreachable!("the tag {oldest} has no entry") };
            bytes -= entry.bytes();
            self.is_worth_keeping &= entry.was_used;
        }
        self.charge.resize(bytes);
        let tag = tag_of(encoded);
        self.order.push_back(tag);
        self.entries.entry(tag).insert_entry(entry).into_mut()
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        self.encoded.len() + self.text.capacity() + ENTRY_BYTES
    }
}

#[expect(clippy::cast_possible_truncation, reason = "any bits of a hash will do")]
fn tag_of(encoded: &[u8]) -> u32 {
    XxHash3_64::oneshot(encoded.split_at(encoded.len().saturating_sub(TAGGED_BYTES)).1) as u32
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    const MIB: usize = 1 << 20;

    fn message(offset: u64, payload: String) -> Message {
        Message { key: "k".into(), payload: payload.into(), offset, ..Message::default() }
    }

    /// Sends a message as a stream does. Returns the text that an earlier stream has left.
    fn send(recent: &mut Recent, message: Message) -> Option<String> {
        let encoded = message.encode_to_vec();
        match recent.find(&encoded) {
            Found::Text(entry) => return Some(entry.text.clone()),
            Found::Shared => _ = recent.keep(&encoded, message),
            Found::Nothing => {}
        }
        None
    }

    #[test]
    fn third_stream_gets_the_text_but_not_that_of_other_bytes_with_the_same_tag() {
        let mut recent = Recent::new(&Account::new(0, 256 * MIB, Arc::default()));
        let [one, other] = ["a\n", "b\n"].map(|start| message(7, format!("{start}{}", "x".repeat(TAGGED_BYTES))));
        assert_eq!(tag_of(&one.encode_to_vec()), tag_of(&other.encode_to_vec()));
        let [first, second, third] = [(); 3].map(|()| send(&mut recent, one.clone()));
        assert_eq!((first, second), (None, None));
        let fields: serde_json::Value = serde_json::from_str(&format!(r#"{{"a":1{}"#, third.unwrap())).unwrap();
        assert_eq!(
            (&fields["offset"], fields["payload"].as_str().unwrap().as_bytes()),
            (&"7".into(), &one.payload[..])
        );
        assert_eq!([(); 3].map(|()| send(&mut recent, other.clone())), [None, None, None]);
    }

    #[test]
    fn second_stream_gets_the_text_only_while_texts_are_used() {
        let mut recent = Recent::new(&Account::new(0, 128 * MIB, Arc::default()));
        let mut is_shared = |offset, streams| {
            let sent = (0..streams).map(|_| send(&mut recent, message(offset, "x".repeat(1_000))));
            sent.flatten().count() > 0
        };
        assert_eq!([is_shared(1, 2), is_shared(2, 3), is_shared(3, 2)], [false, true, true]);
        assert!(!(4..1_000).any(|offset| is_shared(offset, 1)));
        assert!(!is_shared(1_000, 2));
    }

    #[test]
    fn texts_are_charged_within_their_limit_until_the_last_stream_ends() {
        let account = Account::new(0, 128 * MIB, Arc::default());
        let streams = [(); 2].map(|()| Recent::of_thread(&account));
        for offset in 0..2_000 {
            for recent in &streams {
                send(&mut recent.lock().unwrap(), message(offset, "\0".repeat(1_000)));
            }
        }
        assert!((MIB * 9 / 10..=MIB).contains(&account.connection_bytes()), "{}", account.connection_bytes());
        drop(streams);
        assert_eq!(account.connection_bytes(), 0);
    }
}
