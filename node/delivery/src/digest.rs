//! Lets many readers of old blocks share one search.
//!
//! After a failover, thousands of subscribers and consumer groups read the same old blocks, and most of them want no message
//! there. The first reader searches a run of blocks, and leaves a *digest*. It has the present interests that may want a
//! message, and the [stems](crate::stems) of all messages for later interests. The other readers skip the run unless the digest
//! has their interest or their stems.
//!
//! **Invariant:** the list of interests says nothing about an interest that began after it. A digest covers no gap note.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::planted::Bug;
use broky_proto::wire::Fields;

use crate::blocks::{BlockSeq, Blocks};
use crate::interest::{InterestId, Interests};
use crate::matching::pieces_of;
use crate::stems::{Stem, WantedStems};
use crate::work::Work;

/// The digests may always take 1 MiB.
const BYTES_MIN: usize = 1 << 20;

#[derive(Debug)]
struct Digest {
    /// The block after the run.
    end: BlockSeq,
    /// The digest knows the interests up to this `Interest::serial`.
    serial: u64,
    /// In ascending order.
    wanting: Vec<InterestId>,
    /// In ascending order.
    stems: Vec<Stem>,
    /// The work of searching the run.
    work: Work,
}

/// The digests of a feed, by their first block.
#[derive(Debug)]
pub(crate) struct Digests {
    all: BTreeMap<BlockSeq, Digest>,
    bytes: usize,
    /// Beyond this size, the digests of the oldest blocks are dropped.
    bytes_max: usize,
}

impl Digests {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { all: BTreeMap::new(), bytes: 0, bytes_max: bytes_max.max(BYTES_MIN) }
    }

    /// The first block from `next` on that may hold something for an interest, as far as one step of
    /// searching tells. Also returns whether the search is incomplete.
    pub(crate) fn skip(
        &mut self,
        blocks: &Blocks,
        interests: &Interests,
        id: InterestId,
        mut next: BlockSeq,
        work: &mut Work,
    ) -> (BlockSeq, bool) {
        let interest = interests.at(id);
        let is_matched = |seq| interest.is_since(seq) && blocks.remembers_matches(seq);
        let mut stems = None;
        next = blocks.at_or_after(next);
        while blocks.slot(next).is_some_and(|slot| slot.gaps.is_none()) && !is_matched(next) {
            let is_step_over = work.is_enough();
            work.count_entries(1);
            let found = self.all.range(..=next).next_back().map(|(_, digest)| digest).filter(|it| next < it.end);
            let unwanted_until = match found {
                Some(digest) if interest.serial <= digest.serial || Bug::StaleDigest.is_planted() => {
                    if digest.wanting.binary_search(&id).is_ok() {
                        break;
                    }
                    Some(digest.end)
                }
                Some(digest) => {
                    let stems = stems.get_or_insert_with(|| WantedStems::new(&interest.key));
                    match stems.may_be_in(&digest.stems) {
                        true if stems.is_exact => break,
                        true => None,
                        false => {
                            work.count_entries(stems.len());
                            Some(digest.end)
                        }
                    }
                }
                None => None,
            };
            match unwanted_until {
                Some(end) => next = blocks.at_or_after(end),
                None if is_step_over => return (next, true),
                None => {
                    work.add(self.search(blocks, interests, next));
                    // Use the digest at once: another search may drop it before this reader's next poll.
                    continue;
                }
            }
            if work.is_enough() {
                return (next, true);
            }
        }
        (next, false)
    }

    /// Adds the digest of a run that begins at the block `first`, and takes about one step. Returns its work.
    fn search(&mut self, blocks: &Blocks, interests: &Interests, first: BlockSeq) -> Work {
        let following = self.all.range(first.next()..).next().map(|(seq, _)| *seq);
        let mut wanting = BTreeSet::from_iter(interests.match_all.iter().copied());
        let mut stems = Vec::new();
        let mut found = Vec::new();
        let mut end = first;
        let mut work = Work::default();
        while let Some(slot) = blocks.slot(end).filter(|slot| slot.gaps.is_none())
            && !work.is_enough()
            && following.is_none_or(|following| end < following)
        {
            for (_, message) in pieces_of(&slot.block) {
                // Messages are validated when they are pushed, so this does not fail.
                let Ok(fields) = Fields::scan(message) else { continue };
                interests.find(fields.key.of(message), fields.key_partition.of(message), false, &mut found);
                wanting.extend(found.drain(..).filter(|id| interests.at(*id).wants_partition_of(message, &fields)));
                stems.extend(Stem::of_message(fields.key.of(message), fields.key_partition.of(message)));
            }
            work.count_entries(1);
            work.count_messages(slot.block.messages);
            end = blocks.at_or_after(end.next());
        }
        while let Some((seq, oldest)) = self.all.first_key_value()
            && (self.bytes > self.bytes_max || oldest.end <= blocks.oldest())
        {
            self.remove(*seq);
        }
        self.insert(first, Digest { end, serial: interests.serial, wanting: Vec::from_iter(wanting), stems, work });
        work
    }

    /// Each reader finds a few new blocks at the end of the feed. Their digest extends a short one before it. Otherwise each
    /// reader would visit a digest for each earlier reader.
    fn insert(&mut self, mut first: BlockSeq, mut digest: Digest) {
        let is_renewed = self.remove(first).is_some();
        let previous = self.all.range(..first).next_back();
        let short = previous.filter(|(_, it)| it.end == first && !it.work.is_enough() && !is_renewed);
        if let Some(seq) = short.map(|(seq, _)| *seq)
            && let Some(earlier) = self.remove(seq)
        {
            first = seq;
            digest.serial = earlier.serial;
            digest.wanting.extend(earlier.wanting);
            digest.stems.extend(earlier.stems);
            digest.work.add(earlier.work);
        }
        make_set(&mut digest.wanting);
        make_set(&mut digest.stems);
        self.bytes += digest.bytes();
        self.all.insert(first, digest);
    }

    fn remove(&mut self, first: BlockSeq) -> Option<Digest> {
        let digest = self.all.remove(&first)?;
        self.bytes -= digest.bytes();
        Some(digest)
    }
}

impl Digest {
    fn bytes(&self) -> usize {
        2 * size_of::<Self>() + size_of_val(self.wanting.as_slice()) + size_of_val(self.stems.as_slice())
    }
}

fn make_set<T: Ord>(list: &mut Vec<T>) {
    list.sort();
    list.dedup();
    list.shrink_to_fit();
}
