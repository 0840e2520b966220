//! Finds the messages of a block that each subscription wants. A block is matched once with all *interests*: the
//! distinct sets of patterns and key_partitions of subscriptions.

use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::wire::{Fields, stored_messages};
use bytes::{BufMut, Bytes, BytesMut};

use crate::blocks::{Block, Entry};
use crate::interest::{InterestId, Interests};

/// The range of one message in a block, including the message's tag and length.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Piece {
    pub(crate) start: u32,
    pub(crate) len: u32,
}

impl Piece {
    /// The bytes in this range of a block.
    ///
    /// # Panics
    /// When the range is outside the block. This node computes each range from the block's own bytes, even for a block
    /// from another node.
    #[inline]
    #[expect(clippy::indexing_slicing, reason = "the range was computed from this block")]
    pub(crate) fn of(self, block: &Block) -> &[u8] {
        let start = self.start as usize;
        &block.framed[start..start + self.len as usize]
    }

    /// The message in this range of a block, and its fields.
    pub(crate) fn scan(self, block: &Block) -> Option<(&[u8], Fields)> {
        scan_stored(self.of(block))
    }
}

/// Scans a message that begins with its protobuf tag and length. Returns the bytes after this prefix, and the scanned
/// fields. Messages are validated when they are pushed, so the scan fails only on bytes from a faulty node.
pub(crate) fn scan_stored(stored: &[u8]) -> Option<(&[u8], Fields)> {
    let (_, message) = stored_messages(stored).next()?.ok()?;
    Some((message, Fields::scan(message).ok()?))
}

/// The messages of a block that one interest wants. `first` and `count` select them in [`Matches::pieces`].
#[derive(Debug)]
struct Matched {
    interest: InterestId,
    first: u32,
    count: u32,
    /// A framed delivery of these messages. It is built when the first reader needs it, and then shared.
    framed: Option<Bytes>,
}

impl Matched {
    /// This interest's part of [`Matches::pieces`]. An interest that wants every message can have no such part, so the
    /// caller must handle that case first.
    #[expect(clippy::indexing_slicing, reason = "`Matcher::collect` adds one piece for each counted message")]
    fn pieces<'a>(&self, all: &'a [Piece]) -> &'a [Piece] {
        &all[self.first as usize..(self.first + self.count) as usize]
    }
}

/// The messages of a block that each interest wants.
#[derive(Debug, Default)]
pub(crate) struct Matches {
    /// One entry for each interest that wants a message, ascending by interest.
    matched: Vec<Matched>,
    pieces: Vec<Piece>,
    gathered_bytes: usize,
}

/// The messages of a block that a reader wants: all of them, or only some.
#[derive(Debug)]
pub(crate) enum Found {
    All,
    Some(Vec<Piece>),
}

/// A framed delivery of those messages of a block that an interest wants.
#[derive(Debug)]
pub(crate) struct Wanted {
    pub(crate) framed: Bytes,
    /// Number of bytes that [`Matches::wanted`] copied to build `framed`. Zero if `framed` was cached, or is the whole
    /// block.
    pub(crate) gathered_bytes: usize,
}

impl Matches {
    /// The interests that want at least one message of the block.
    pub(crate) fn interests(&self) -> impl Iterator<Item = InterestId> {
        self.matched.iter().map(|matched| matched.interest)
    }

    /// The interests that want at least one message of the block, each with the number of wanted messages.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (InterestId, u32)> {
        self.matched.iter().map(|matched| (matched.interest, matched.count))
    }

    pub(crate) fn gathered_bytes(&self) -> usize {
        self.gathered_bytes
    }

    /// Looks up an interest. Returns the index to pass to [`Matches::wanted`], and the number of matching messages.
    /// `None` if no message of the block matches.
    pub(crate) fn find(&self, interest: InterestId) -> Option<(usize, u32)> {
        let at = self.matched.binary_search_by_key(&interest, |matched| matched.interest).ok()?;
        self.matched.get(at).map(|matched| (at, matched.count))
    }

    /// The messages that at least one of the selected interests wants, in order and without repetition. `is_asked`
    /// selects the interests.
    pub(crate) fn union(&self, is_asked: impl Fn(InterestId) -> bool, block: &Block) -> Option<Found> {
        let mut pieces = Vec::new();
        let mut lists = 0;
        for matched in self.matched.iter().filter(|matched| is_asked(matched.interest)) {
            if matched.count == block.messages {
                return Some(Found::All);
            }
            pieces.extend_from_slice(matched.pieces(&self.pieces));
            lists += 1;
        }
        if lists > 1 {
            pieces.sort_unstable_by_key(|piece| piece.start);
            pieces.dedup();
        }
        (!pieces.is_empty()).then_some(Found::Some(pieces))
    }

    /// Returns a framed delivery of the messages that one interest wants. `at` is the index from [`Matches::find`]. The
    /// caller must pass `gathered_bytes` to `Blocks::note_gathered`, which tracks the size of the cached deliveries.
    pub(crate) fn wanted(&mut self, at: usize, block: &Block) -> Wanted {
        #[expect(clippy::indexing_slicing, reason = "`find` returned this index")]
        let matched = &mut self.matched[at];
        if let Some(framed) = &matched.framed {
            return Wanted { framed: framed.clone(), gathered_bytes: 0 };
        }
        let pieces = matched.pieces(&self.pieces);
        let framed = frame_pieces(block, pieces);
        // A delivery of the whole block shares the block's bytes, so nothing was copied.
        let gathered_bytes = if matched.count == block.messages { 0 } else { framed.len() };
        matched.framed = Some(framed.clone());
        self.gathered_bytes += gathered_bytes;
        Wanted { framed, gathered_bytes }
    }
}

/// Every message of a block, with its range.
pub(crate) fn pieces_of(block: &Block) -> impl Iterator<Item = (Piece, &[u8])> {
    let mut start = PREFIX_LEN;
    stored_messages(block.encoded()).flatten().map(move |(span, message)| {
        let end = PREFIX_LEN + (span.start + span.len) as usize;
        #[expect(clippy::cast_possible_truncation, reason = "positions inside a block")]
        let piece = Piece { start: start as u32, len: (end - start) as u32 };
        start = end;
        (piece, message)
    })
}

/// Builds a framed delivery of these messages of a block. If they are all messages of the block, the result shares the
/// block's bytes.
pub(crate) fn frame_pieces(block: &Block, pieces: &[Piece]) -> Bytes {
    if pieces.len() == block.messages as usize {
        return block.framed.clone();
    }
    let len = pieces.iter().map(|piece| piece.len as usize).sum();
    let mut out = BytesMut::with_capacity(PREFIX_LEN + len);
    out.put_slice(&prefix(len));
    for piece in pieces {
        out.put_slice(piece.of(block));
    }
    out.freeze()
}

const SPARE_ITEMS_MAX: usize = 4;

/// Matches blocks with interests. It keeps its buffers, so that a block needs few allocations.
#[derive(Debug, Default)]
pub(crate) struct Matcher {
    /// Pairs of an interest and the index of a message that it wants, in the order of the messages.
    hits: Vec<(InterestId, u32)>,
    found: Vec<InterestId>,
    /// Empty lists for the next result.
    spare: Matches,
}

impl Matcher {
    /// Reuses the lists of a result that the feed has forgotten, if they are short.
    pub(crate) fn recycle(&mut self, mut used: Matches) {
        if used.matched.capacity() <= SPARE_ITEMS_MAX && used.pieces.capacity() <= SPARE_ITEMS_MAX {
            used.matched.clear();
            used.pieces.clear();
            self.spare = Matches { gathered_bytes: 0, ..used };
        }
    }

    pub(crate) fn match_block(&mut self, interests: &Interests, block: &Block, entries: &[Entry]) -> Matches {
        self.hits.clear();
        if interests.needs_entries(block) {
            self.match_entries(interests, block, entries);
        }
        let mut matches = self.collect(entries);
        if !block.has_system {
            let whole = interests.match_all.iter().map(|interest| Matched {
                interest: *interest,
                first: 0,
                count: block.messages,
                framed: Some(block.framed.clone()),
            });
            matches.matched.extend(whole);
        }
        matches.matched.sort_unstable_by_key(|matched| matched.interest);
        matches
    }

    fn match_entries(&mut self, interests: &Interests, block: &Block, entries: &[Entry]) {
        let deciding_bytes = interests.deciding_bytes(block);
        let mut previous: &[u8] = &[];
        for (number, entry) in (0_u32..).zip(entries) {
            let start = entry.key_start as usize;
            #[expect(clippy::indexing_slicing, reason = "this node computed the entries from this block")]
            let key = &block.framed[start..start + entry.key_len as usize];
            // Reuse the previous lookup if the keys agree in all bytes that the patterns examine. With the pattern
            // `orders.*`, one lookup serves `orders.1` and `orders.2`.
            let deciding = key.get(..deciding_bytes).unwrap_or(key);
            if number == 0 || deciding != previous {
                previous = deciding;
                self.found.clear();
                interests.find_by_key(key, block.has_system, &mut self.found);
            }
            for interest in self.found.iter().copied().chain(interests.find_by_token(key, entry.token)) {
                if wants_partition(interests, interest, block, entry) {
                    self.hits.push((interest, number));
                }
            }
        }
    }

    /// Groups the pairs in `hits` by interest. The messages of each interest stay in order.
    fn collect(&mut self, entries: &[Entry]) -> Matches {
        let mut matches = std::mem::take(&mut self.spare);
        if self.hits.is_empty() {
            return matches;
        }
        self.hits.sort_unstable();
        matches.pieces.reserve_exact(self.hits.len());
        for (interest, number) in &self.hits {
            #[expect(clippy::indexing_slicing, reason = "`match_entries` numbered these entries")]
            let entry = &entries[*number as usize];
            match matches.matched.last_mut() {
                Some(last) if last.interest == *interest => last.count += 1,
                _ => {
                    #[expect(clippy::cast_possible_truncation, reason = "bounded by the hits of one block")]
                    let first = matches.pieces.len() as u32;
                    matches.matched.push(Matched { interest: *interest, first, count: 1, framed: None });
                }
            }
            matches.pieces.push(Piece { start: entry.start, len: entry.len });
        }
        matches
    }
}

/// Whether an interest wants the key_partition of a message. The token is compared first, because that needs no scan of
/// the message.
fn wants_partition(interests: &Interests, interest: InterestId, block: &Block, entry: &Entry) -> bool {
    let interest = interests.at(interest);
    if !interest.is_narrowed() {
        return true;
    }
    if !interest.may_want_token(entry.token) {
        return false;
    }
    let scanned = Piece { start: entry.start, len: entry.len }.scan(block);
    scanned.is_some_and(|(message, fields)| interest.wants_partition_of(message, &fields))
}
