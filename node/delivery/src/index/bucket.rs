//! A bucket holds globs that have the same literal prefix and the same literal suffix, and finds those that match a
//! key.
//!
//! For example, `a.*.0007.*.z` has the prefix `a.`, the suffix `.z`, and the *middle* `*.0007.*`. The caller removes
//! the prefix and the suffix from the key. The bucket compares the rest of the key with the middles.
//!
//! Usually a bucket has few globs, and a lookup tries each of them. Once the list `few` is full, a new glob goes into a
//! hash table. Its table key is a *gram*: four consecutive literal bytes of its middle, such as `0007`. A lookup tries
//! such a glob only if the message key contains its gram.
//!
//! A glob with several grams is stored under the one with the fewest globs so far. Otherwise a common gram, such as
//! `.000`, would collect most globs.
//!
//! Before the full comparison, a 64-bit Bloom filter rejects most globs that cannot match. It checks that each pair of
//! consecutive literal bytes of the middle may occur in the key.
//!
//! **Invariant:** each glob is stored once, either in `few` or under one of its grams. The choice depends on the globs
//! that were present when it was added. So insert and remove check all these places.

use foldhash::HashMap;
use smallvec::SmallVec;

use super::text_map::Slot;
use super::values::{Hits, Values};
use crate::pattern::{Token, tokens_match};

/// Once the list `few` has this many globs, new globs go to `by_gram` instead, if they have a [`Gram`].
const FEW_GLOBS_MAX: usize = 16;
/// With at most this many globs, trying each glob is faster than computing the key's 64-bit Bloom filter first.
const UNFILTERED_GLOBS_MAX: usize = 3;
/// A lookup skips the 64-bit Bloom filter when it must match more bytes of the key than this. A longer key sets nearly
/// every bit, and the filter would reject no glob.
const FILTERED_BYTES_MAX: usize = 256;
/// A lookup collects up to this many matching grams without a heap allocation.
const GRAMS_INLINE: usize = 32;

/// Four literal bytes in a row.
type Gram = [u8; 4];

/// Globs with the same literal prefix and the same literal suffix.
#[derive(Debug)]
pub(super) struct Bucket<V> {
    /// Globs that every lookup tries. New globs go here while the list has fewer than [`FEW_GLOBS_MAX`]. A glob without
    /// four consecutive literal bytes (a [`Gram`]) always goes here.
    few: Globs<V>,
    /// All globs that are not in `few`. The map key is a [`Gram`]: four consecutive literal bytes of the glob. No
    /// result depends on the map's iteration order.
    by_gram: HashMap<Gram, Globs<V>>,
}

/// Globs that a lookup tries one after the other, sorted by `middle`. The middle of a glob is the part from its first
/// wildcard to its last.
#[derive(Debug)]
struct Globs<V>(Vec<Glob<V>>);

#[derive(Debug)]
struct Glob<V> {
    /// The Bloom filter of `middle` ([`pairs_of_tokens`]). A lookup skips this glob if the key's filter lacks one of
    /// these bits.
    pairs: u64,
    middle: Box<[Token]>,
    values: Values<V>,
}

impl<V: Copy + Ord> Bucket<V> {
    /// Adds the values of each matching glob to `hits`. `text` is the key without the globs' literal prefix and suffix.
    pub(super) fn matches(&self, text: &[u8], hits: &mut Hits<'_, V>) {
        let is_crowded = self.few.0.len() > UNFILTERED_GLOBS_MAX || !self.by_gram.is_empty();
        let pairs = if is_crowded && text.len() <= FILTERED_BYTES_MAX { pairs_of_text(text) } else { u64::MAX };
        self.few.matches(text, pairs, hits);
        if self.by_gram.is_empty() {
            return;
        }
        // A gram can occur several times in the text. Remove duplicates, so that each glob is tried only once.
        let grams = text.array_windows::<4>().filter_map(|gram| self.by_gram.get_key_value(gram));
        let mut grams = grams.collect::<SmallVec<_, GRAMS_INLINE>>();
        grams.sort_unstable_by_key(|(gram, _)| **gram);
        grams.dedup_by_key(|(gram, _)| **gram);
        for (_, globs) in grams {
            globs.matches(text, pairs, hits);
        }
    }

    /// Adds a value to a glob. `middle` is the glob without its literal prefix and suffix. Returns false if the glob
    /// already had the value.
    pub(super) fn insert(&mut self, middle: &[Token], value: V) -> bool {
        if let Some(gram) = grams_of(middle).find(|gram| self.gram_has(*gram, middle)) {
            return self.by_gram.entry(gram).or_default().insert(middle, value);
        }
        let is_few = self.few.0.len() < FEW_GLOBS_MAX || self.few.position(middle).is_ok();
        let rarest = grams_of(middle).min_by_key(|gram| self.by_gram.get(gram).map_or(0, |globs| globs.0.len()));
        match rarest {
            Some(gram) if !is_few => self.by_gram.entry(gram).or_default().insert(middle, value),
            Some(_) | None => self.few.insert(middle, value),
        }
    }

    /// Removes a value from a glob. `middle` is the glob without its literal prefix and suffix. Returns false if the
    /// glob did not have the value.
    pub(super) fn remove(&mut self, middle: &[Token], value: V) -> bool {
        let Some(gram) = grams_of(middle).find(|gram| self.gram_has(*gram, middle)) else {
            return self.few.remove(middle, value);
        };
        let Some(globs) = self.by_gram.get_mut(&gram) else { return false };
        let is_removed = globs.remove(middle, value);
        if globs.0.is_empty() {
            self.by_gram.remove(&gram);
            if self.by_gram.len() < self.by_gram.capacity() / 8 {
                self.by_gram.shrink_to(self.by_gram.len() * 2);
            }
        }
        is_removed
    }

    /// Panics when an invariant is broken. Returns the number of values.
    pub(super) fn check_invariants(&self) -> usize {
        let mut len = self.few.check_invariants();
        for (gram, globs) in &self.by_gram {
            assert!(!globs.0.is_empty(), "a gram without globs is kept");
            for glob in &globs.0 {
                assert!(self.few.position(&glob.middle).is_err(), "a glob is in two places");
                let places = grams_of(&glob.middle).filter(|gram| self.gram_has(*gram, &glob.middle));
                assert!(places.clone().count() > 0, "a glob is under a gram it does not have");
                assert!(places.into_iter().all(|place| place == *gram), "a glob is under two grams");
            }
            len += globs.check_invariants();
        }
        len
    }

    fn gram_has(&self, gram: Gram, middle: &[Token]) -> bool {
        self.by_gram.get(&gram).is_some_and(|globs| globs.position(middle).is_ok())
    }
}

impl<V> Default for Bucket<V> {
    fn default() -> Self {
        Self { few: Globs::default(), by_gram: HashMap::default() }
    }
}

impl<V: Copy + Ord> Slot for Bucket<V> {
    fn is_empty(&self) -> bool {
        self.few.0.is_empty() && self.by_gram.is_empty()
    }
}

impl<V: Copy + Ord> Globs<V> {
    fn matches(&self, text: &[u8], pairs: u64, hits: &mut Hits<'_, V>) {
        for glob in &self.0 {
            if glob.pairs & !pairs == 0 && tokens_match(&glob.middle, text) {
                hits.add(&glob.values);
            }
        }
    }

    fn insert(&mut self, middle: &[Token], value: V) -> bool {
        let at = self.position(middle).unwrap_or_else(|at| {
            let glob = Glob { pairs: pairs_of_tokens(middle), middle: middle.into(), values: Values::default() };
            self.0.insert(at, glob);
            at
        });
        self.0.get_mut(at).is_some_and(|glob| glob.values.insert(value))
    }

    fn remove(&mut self, middle: &[Token], value: V) -> bool {
        let Ok(at) = self.position(middle) else { return false };
        let Some(glob) = self.0.get_mut(at) else { return false };
        let is_removed = glob.values.remove(value);
        if glob.values.is_empty() {
            self.0.remove(at);
            if self.0.len() < self.0.capacity() / 4 {
                self.0.shrink_to(self.0.len() * 2);
            }
        }
        is_removed
    }

    fn check_invariants(&self) -> usize {
        assert!(self.0.is_sorted_by(|left, right| left.middle < right.middle), "globs out of order");
        assert!(self.0.iter().all(|glob| !glob.values.is_empty()), "a glob without values is kept");
        self.0.iter().map(|glob| glob.values.check_invariants()).sum()
    }

    /// The position of the glob with this middle, or the position where it must be inserted.
    fn position(&self, middle: &[Token]) -> Result<usize, usize> {
        self.0.binary_search_by(|glob| (*glob.middle).cmp(middle))
    }
}

impl<V> Default for Globs<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

/// All grams of a glob: every four consecutive literal bytes of its middle.
fn grams_of(middle: &[Token]) -> impl Iterator<Item = Gram> + Clone {
    middle.array_windows::<4>().filter_map(|tokens| match *tokens {
        [Token::Literal(a), Token::Literal(b), Token::Literal(c), Token::Literal(d)] => Some([a, b, c, d]),
        _ => None,
    })
}

/// A 64-bit Bloom filter of a text: one bit for each pair of neighbouring bytes.
fn pairs_of_text(text: &[u8]) -> u64 {
    text.array_windows().fold(0, |bits, [left, right]| bits | pair(*left, *right))
}

/// The Bloom filter of a glob: one bit for each pair of neighbouring literal bytes. A text can match only if its own
/// filter ([`pairs_of_text`]) has all these bits.
fn pairs_of_tokens(middle: &[Token]) -> u64 {
    middle.array_windows().fold(0, |bits, tokens| match *tokens {
        [Token::Literal(left), Token::Literal(right)] => bits | pair(left, right),
        _ => bits,
    })
}

/// Maps two neighbouring bytes to one bit of the Bloom filter. The top six bits of a multiplicative hash give the bit's
/// position.
fn pair(left: u8, right: u8) -> u64 {
    1 << (u32::from(u16::from_be_bytes([left, right])).wrapping_mul(0x9E37_79B1) >> 26)
}
