//! Counts the pushes of one window: each request for its user, and a sample of the messages for their keys.
//!
//! The gaps between samples grow with the number of messages, so a million messages need about 2,500 samples. The gaps are
//! random, because a fixed gap could always hit the same key of a producer that cycles through its keys.

use std::hash::{BuildHasher as _, RandomState};

use super::heavy::{Amount, Heavy};

/// The first messages of a window all count. After each further run of this length, the longest gap grows by one.
const RUN_MESSAGES: u64 = 128;
/// Messages of this mean size all count. A sample would miss a few large messages among many small ones.
const LARGE_BYTES: usize = 8 << 10;

#[derive(Default)]
pub(super) struct Pushes {
    pub(super) users: Heavy,
    pub(super) keys: Heavy,
    /// The number of messages that the samples so far represent.
    represented: u64,
    /// The number of messages between the latest sample and the next one.
    gap: u64,
    /// The part of `gap` that has not arrived yet.
    to_skip: u64,
    random: RandomState,
}

impl Pushes {
    pub(super) fn count<'a, M>(
        &mut self,
        user: &str,
        request_bytes: usize,
        messages: &'a [M],
        describe: impl Fn(&'a M) -> (&'a [u8], usize),
    ) {
        self.users.add(user, None, Amount { messages: messages.len() as u64, bytes: request_bytes as u64 });
        let mut sample = |message, weight| {
            let (key, bytes) = describe(message);
            self.keys.add(user, Some(key), Amount { messages: weight, bytes: bytes as u64 * weight });
        };
        if request_bytes / LARGE_BYTES >= messages.len() {
            return messages.iter().for_each(|message| sample(message, 1));
        }
        let mut next = self.to_skip;
        while let Some(message) = usize::try_from(next).ok().and_then(|next| messages.get(next)) {
            sample(message, self.gap + 1);
            self.represented += self.gap + 1;
            self.gap = self.random.hash_one(self.represented) % (self.represented / RUN_MESSAGES + 1);
            next += self.gap + 1;
        }
        self.to_skip = next - messages.len() as u64;
    }
}
