//! Lets many readers of old blocks share one search.
//!
//! After a failover, thousands of consumer groups read the same old blocks, and most of them want no message there. The first
//! reader matches a run of blocks with all interests, and leaves a *digest*: the interests that may want a message. The other
//! readers skip the run unless the digest lists their interest.
//!
//! **Invariant:** a digest says nothing about an interest that began after it, and covers no gap note.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::planted::Bug;
use broky_proto::wire::Fields;

use crate::blocks::{BlockSeq, Blocks};
use crate::interest::{InterestId, Interests};
use crate::matching::pieces_of;
use crate::work::Work;

/// The digests list at most this many interests together, in 1 MiB. Beyond that, all are dropped.
const ENTRIES_MAX: usize = 1 << 18;
/// The memory of a digest without interests, in entries.
const DIGEST_ENTRIES: usize = 16;

#[derive(Debug)]
struct Digest {
    /// The block after the run.
    end: BlockSeq,
    /// The digest knows the interests up to this `Interest::serial`.
    serial: u64,
    /// In ascending order.
    wanting: Box<[InterestId]>,
}

/// The digests of a feed, by their first block.
#[derive(Default, Debug)]
pub(crate) struct Digests {
    all: BTreeMap<BlockSeq, Digest>,
    entries: usize,
}

impl Digests {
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
        next = blocks.at_or_after(next);
        while blocks.slot(next).is_some_and(|slot| slot.gaps.is_none()) && !is_matched(next) {
            work.count_entries(1);
            let found = self.all.range(..=next).next_back().map(|(_, digest)| digest);
            let is_valid =
                |it: &&Digest| next < it.end && (interest.serial <= it.serial || Bug::StaleDigest.is_planted());
            match found.filter(is_valid) {
                Some(digest) if digest.wanting.binary_search(&id).is_ok() => break,
                Some(digest) => next = blocks.at_or_after(digest.end),
                None if work.is_enough() => return (next, true),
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
                interests.find(fields.key.of(message), false, &mut found);
                wanting.extend(found.drain(..).filter(|id| interests.at(*id).wants_partition_of(message, &fields)));
            }
            work.count_entries(1);
            work.count_messages(slot.block.messages);
            end = blocks.at_or_after(end.next());
        }
        self.entries += DIGEST_ENTRIES + wanting.len();
        if self.entries > ENTRIES_MAX {
            *self = Self::default();
        }
        self.all.insert(first, Digest { end, serial: interests.serial, wanting: wanting.into_iter().collect() });
        work
    }
}
