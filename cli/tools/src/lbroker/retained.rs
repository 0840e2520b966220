//! The last message of each topic, for clients that subscribe later.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

use super::pattern::{is_system, matches, split};

/// For each topic, the last message that this gateway has delivered. `!system` topics are not included.
#[derive(Debug)]
pub(super) struct Retained {
    /// The messages by topic, encoded as clients receive them.
    frames: BTreeMap<Box<str>, Box<[u8]>>,
    /// Memory of the topics and frames, in bytes.
    memory_bytes: usize,
    memory_bytes_max: usize,
    /// Number of messages that did not fit into `memory_bytes_max`. The gateway resets it when it publishes its
    /// statistics.
    pub(super) omitted: u64,
}

/// Memory overhead of one retained message, in addition to its topic and frame.
const ENTRY_BYTES: usize = 64;

impl Retained {
    pub(super) fn new(memory_bytes_max: usize) -> Self {
        Self { frames: BTreeMap::new(), memory_bytes: 0, memory_bytes_max, omitted: 0 }
    }

    /// Replaces the message of a topic. If the new message would exceed the memory limit, only removes the old one, so
    /// that no subscriber gets an outdated value.
    pub(super) fn set(&mut self, topic: &str, frame: &[u8]) {
        if is_system(topic) {
            return;
        }
        let size = |frame: &[u8]| ENTRY_BYTES + topic.len() + frame.len();
        let entry = self.frames.entry(topic.into());
        let old = if let Entry::Occupied(old) = &entry { size(old.get()) } else { 0 };
        let memory_bytes = self.memory_bytes - old + size(frame);
        if memory_bytes <= self.memory_bytes_max {
            self.memory_bytes = memory_bytes;
            entry.insert_entry(frame.into());
        } else {
            self.omitted += 1;
            self.memory_bytes -= old;
            if let Entry::Occupied(old) = entry {
                old.remove();
            }
        }
    }

    /// The topics that match a pattern, with the frames of their messages.
    pub(super) fn matching<'a>(&'a self, pattern: &'a str) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        let prefix = split(pattern).map_or(pattern, |(prefix, _)| prefix);
        let from = self.frames.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let near = from.take_while(move |(topic, _)| topic.starts_with(prefix));
        near.filter(move |(topic, _)| matches(pattern, topic)).map(|(topic, frame)| (&**topic, &**frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(retained: &Retained, pattern: &str) -> Vec<u8> {
        retained.matching(pattern).flat_map(|(_, frame)| frame.to_vec()).collect()
    }

    /// The gateway can keep the last message of each topic for new subscribers.
    #[test]
    fn last_message_of_each_topic_is_found() {
        let mut retained = Retained::new(1_000);
        for (topic, frame) in [("ab", b"1"), ("b", b"2"), ("ac", b"3"), ("ab", b"4"), ("!system/x", b"5")] {
            retained.set(topic, frame);
        }
        assert_eq!([found(&retained, "a*"), found(&retained, "*"), found(&retained, "ab")], [&b"43"[..], b"432", b"4"]);
        assert!(found(&retained, "!system*").is_empty() && found(&retained, "a").is_empty());
    }

    #[test]
    fn message_beyond_the_memory_is_omitted_and_counted() {
        let mut retained = Retained::new(2 * ENTRY_BYTES + 20);
        retained.set("a", &[1; 5]);
        retained.set("b", &[2; 5]);
        retained.set("c", &[3; 5]);
        retained.set("b", &[4; 50]);
        assert_eq!((found(&retained, "*"), retained.omitted), (vec![1; 5], 2));
        retained.set("c", &[5; 5]);
        assert_eq!(found(&retained, "*"), [[1; 5], [5; 5]].concat());
        assert_eq!(retained.memory_bytes, 2 * (ENTRY_BYTES + 6));
    }
}
