//! Moves the values to new memory, so that the allocator can return its nearly empty pages.
//!
//! The allocator keeps values of similar size in one page. When the sizes drift and most values expire, a few survivors keep all
//! pages of their size. Their copies fill few pages, and the others become free.
//!
//! **Invariant:** a pass begins only after values of half its size were freed. So its cost follows that of the writes.

use broky_proto::id::{Offset, VBucketId};
use broky_proto::system::group_of_jobs;
use bytes::Bytes;

use super::{FREED_PER_STEP, Location, Retained};

/// Fewer freed bytes are not worth a pass.
const FREED_BYTES_MIN: usize = 1 << 20;
/// A step ends when it has copied this much.
const STEP_BYTES: usize = 256 << 10;

#[derive(Default, Debug)]
pub(super) struct Compaction {
    /// The messages of the values that were freed since the latest pass began.
    freed_bytes: usize,
    /// The value at which the pass continues. `None` between two passes.
    next: Option<Location>,
}

impl Compaction {
    pub(super) fn note_freed(&mut self, bytes: usize) {
        self.freed_bytes = self.freed_bytes.saturating_add(bytes);
    }
}

impl Retained {
    /// Takes one step of a pass that moves all values to new memory. Returns false when no pass is due.
    ///
    /// `moved_jobs` gets the keys of the records whose old memory a group's jobs still share. Tell their coordinator at once.
    pub fn compact(&mut self, moved_jobs: &mut Vec<Bytes>) -> bool {
        if self.compaction.next.is_none() {
            if self.compaction.freed_bytes < FREED_BYTES_MIN.max(self.bytes() / 2) {
                return false;
            }
            self.compaction = Compaction { freed_bytes: 0, next: Some(Location::FIRST) };
        }
        let mut copied_bytes = 0;
        for _ in 0..FREED_PER_STEP {
            let Some(location) = self.compaction.next.take().and_then(|next| self.first_from(next)) else { break };
            copied_bytes += self.move_value(location, moved_jobs);
            self.compaction.next = Some(Location { offset: Offset(location.offset.0.saturating_add(1)), ..location });
            if copied_bytes >= STEP_BYTES {
                break;
            }
        }
        true
    }

    /// The location of the first value at or after `start`.
    fn first_from(&self, start: Location) -> Option<Location> {
        let first_of = |vbucket: VBucketId| {
            let from = if vbucket == start.vbucket { start.offset } else { Offset::ZERO };
            self.from(vbucket, from).next().map(|(offset, _)| Location { vbucket, offset })
        };
        let vbuckets = self.extents.iter().skip(usize::from(start.vbucket.0));
        vbuckets.filter(|(_, extent)| extent.values > 0).find_map(|(vbucket, _)| first_of(vbucket))
    }

    /// Returns the copied bytes.
    fn move_value(&mut self, location: Location, moved_jobs: &mut Vec<Bytes>) -> usize {
        let (values, table) = self.values_mut(location.vbucket);
        let Some(&id) = values.by_offset.get(&location.offset) else { unreachable!("{location:?} has no value") };
        let old = table.slots.at(id);
        let is_shared = !old.stored.is_unique();
        let has_jobs = group_of_jobs(old.key()).is_some();
        if is_shared && has_jobs {
            moved_jobs.push(Bytes::copy_from_slice(old.key()));
        }
        // Other holders keep their slices, so a copy would free nothing.
        let copy = (!is_shared || has_jobs).then(|| old.copied());
        let bytes = copy.as_ref().map_or(0, |copy| copy.stored.len());
        if let Some(copy) = copy {
            table.slots.replace(id, copy);
        }
        if table.slots.has_room_before(id)
            && let Some(value) = values.remove(table, location.offset)
        {
            values.insert(table, value);
        }
        bytes
    }
}
