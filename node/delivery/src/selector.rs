//! Finds which of a fixed list of interests want a pushed message, before the message is stored.
//!
//! The rules are those of subscriptions. The time per message does not grow with the number of interests that do not
//! want the message: an index finds interests by key, and a table finds those with key_partitions by token.

use broky_proto::SYSTEM_PREFIX;
use broky_proto::id::Token;
use broky_proto::wire::{Entry, Fields};
use bytes::Bytes;
use rustc_hash::FxHashMap;

use crate::blocks::{self, Block};
use crate::index::PatternIndex;
use crate::interest::{InterestKey, effective_partition};
use crate::matching::Piece;

/// Matches pushed messages with a list of interests.
#[derive(Debug)]
pub struct Selector {
    /// The patterns of the interests without key_partitions.
    wide: Lookup,
    /// The patterns of the other interests.
    narrow: Lookup,
    /// The wanted key_partitions, each with the number of its interest.
    by_token: FxHashMap<Token, Vec<(Bytes, usize)>>,
    found: Vec<usize>,
}

/// An index that remembers its last result, because consecutive messages often have similar keys.
#[derive(Debug)]
struct Lookup {
    index: PatternIndex<usize>,
    /// Keys that agree in this many leading bytes match the same patterns.
    deciding_bytes: usize,
    /// The deciding bytes of the last key, and its matches.
    key: Vec<u8>,
    found: Vec<usize>,
}

impl Selector {
    /// Creates a selector. The interests are numbered from 0, in this order.
    pub fn new<'a>(interests: impl IntoIterator<Item = &'a InterestKey>) -> Self {
        let (mut wide, mut narrow) = (PatternIndex::new(), PatternIndex::new());
        let mut by_token: FxHashMap<Token, Vec<_>> = FxHashMap::default();
        for (number, InterestKey { patterns, key_partitions }) in interests.into_iter().enumerate() {
            let index = if key_partitions.is_empty() { &mut wide } else { &mut narrow };
            patterns.iter().for_each(|pattern| index.insert(pattern, number));
            for partition in key_partitions {
                by_token.entry(Token::of(partition, partition)).or_default().push((partition.clone(), number));
            }
        }
        Self { wide: Lookup::new(wide), narrow: Lookup::new(narrow), by_token, found: Vec::new() }
    }

    /// The numbers of the interests that want a message of a scanned request, each once.
    #[inline]
    pub fn find(&mut self, request: &[u8], entry: &Entry) -> &[usize] {
        let message = entry.message.of(request);
        self.find_by(entry.key.of(message), entry.token, || Some((message, Fields::scan(message).ok()?)))
    }

    /// Like [`Selector::find`], for a message of a block.
    #[inline]
    #[expect(clippy::indexing_slicing, reason = "this node computed the entry from this block")]
    pub fn find_stored(&mut self, block: &Block, entry: &blocks::Entry) -> &[usize] {
        let key = &block.framed[entry.key_start as usize..][..entry.key_len as usize];
        self.find_by(key, entry.token, || Piece { start: entry.start, len: entry.len }.scan(block))
    }

    #[inline]
    fn find_by<'a>(&mut self, key: &[u8], token: Token, scan: impl FnOnce() -> Option<(&'a [u8], Fields)>) -> &[usize] {
        let wide = self.wide.find(key);
        let Some(partitions) = self.by_token.get(&token) else { return wide };
        let narrow = self.narrow.find(key);
        if narrow.is_empty() {
            return wide;
        }
        let Some((message, fields)) = scan() else { unreachable!("the message was scanned before") };
        let partition = effective_partition(message, &fields);
        let wanted = partitions.iter().filter(|(it, number)| it == partition && narrow.binary_search(number).is_ok());
        self.found.clear();
        self.found.extend(wanted.map(|(_, number)| number).chain(wide));
        &self.found
    }
}

impl Lookup {
    fn new(index: PatternIndex<usize>) -> Self {
        // Keys that agree in the length of the system prefix are both system keys, or both not.
        let deciding_bytes = index.deciding_bytes().max(SYSTEM_PREFIX.len());
        let mut lookup = Self { index, deciding_bytes, key: Vec::new(), found: Vec::new() };
        lookup.search(&[], &[]);
        lookup
    }

    /// The values of the patterns that match a key, ascending.
    #[inline]
    fn find(&mut self, key: &[u8]) -> &[usize] {
        let deciding = key.get(..self.deciding_bytes).unwrap_or(key);
        if deciding != self.key {
            self.search(key, deciding);
        }
        &self.found
    }

    fn search(&mut self, key: &[u8], deciding: &[u8]) {
        deciding.clone_into(&mut self.key);
        self.found.clear();
        self.index.matches(key, &mut self.found);
        self.found.sort_unstable();
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::v1::{Message, PushRequest};
    use broky_proto::wire::scan_push;
    use proptest::prelude::*;
    use proptest::sample::select;
    use prost::Message as _;

    use super::*;

    fn texts(of: &'static [&'static str]) -> impl Strategy<Value = Bytes> {
        select(of).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn selector_agrees_with_the_patterns_and_key_partitions(
            interests in prop::collection::vec((
                prop::collection::vec(texts(&["*", "", "a", "a*", "*b", "!*", "!system*", "abcdefgh?"]), 1..3),
                prop::collection::vec(texts(&["a", "p", "q"]), 0..3),
            ), 0..5),
            messages in prop::collection::vec((
                texts(&["", "a", "ab", "!s", "!system", "!system/b", "abcdefgh", "abcdefghi", "abcdefghib"]),
                texts(&["", "p", "q", "r"]),
            ), 1..20),
        ) {
            let keys: Vec<_> = interests.iter().map(|(patterns, of)| InterestKey::parse(patterns, of).unwrap()).collect();
            let message = |(key, key_partition)| Message { key, key_partition, ..Message::default() };
            let request = PushRequest { messages: messages.into_iter().map(message).collect(), ..Default::default() };
            let (bytes, mut selector) = (request.encode_to_vec(), Selector::new(&keys));
            for (entry, it) in scan_push(&bytes, usize::MAX).unwrap().entries.iter().zip(&request.messages) {
                let partition = if it.key_partition.is_empty() { &it.key } else { &it.key_partition };
                let wants = |key: &InterestKey| {
                    key.patterns.iter().any(|pattern| pattern.matches(&it.key))
                        && (key.key_partitions.is_empty() || key.key_partitions.contains(partition))
                };
                let mut found = selector.find(&bytes, entry).to_vec();
                found.sort_unstable();
                prop_assert_eq!(found, (0..keys.len()).filter(|at| wants(&keys[*at])).collect::<Vec<_>>());
            }
        }
    }
}
