//! Decides which records store the positions of a group.
//!
//! A *page* (`progress/N`) has the whole [`Progress`] of 32 vbuckets. Work changes a few pages, and the group stores those.
//! Cursors move all positions at once. Then the group stores the *table* (`progress/table`), which has only the offsets, and
//! removes the pages that say no more than that. So an idle group has one small record of positions.
//!
//! **Invariant:** a page overrides the table. A batch has the needed pages first, then the table, and then the removals. When
//! only its first records commit, each vbucket has its new position or its previous one.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::{Offset, VBucketId};
use broky_proto::system::{PROGRESS, PROGRESS_TABLE as TABLE};
use broky_records::ShardView;

use super::partition::stored_record;
use crate::group::Group;
use crate::options::GroupName;
use crate::outbox::Outbox;
use crate::record::{BacklogRecord, Progress, RecordError};

/// Under load, most positions change between two batches. With one record per vbucket, each batch would have far more
/// messages, and each record has a memory overhead.
const PAGE_VBUCKETS: u16 = 32;

/// The numbers of the pages that a group has.
#[derive(Default)]
pub(crate) struct Positions {
    pages: BTreeSet<u16>,
}

impl Positions {
    /// Adds the positions of a stored record to `all`, in any order of the records.
    pub(crate) fn decode(
        &mut self,
        record: &BacklogRecord,
        all: &mut BTreeMap<VBucketId, Progress>,
    ) -> Result<(), RecordError> {
        if record.name == TABLE {
            let pages = std::mem::replace(all, Progress::decode_table(&record.payload)?.into_iter().collect());
            all.extend(pages);
        } else {
            self.pages.extend(record.name.strip_prefix(PROGRESS).and_then(|number| number.parse::<u16>().ok()));
            all.extend(Progress::decode_all(&record.payload)?);
        }
        Ok(())
    }

    /// Takes the changed positions out of `out`, and returns their records.
    pub(crate) fn take_records(&mut self, group: &Group, out: &mut Outbox) -> Vec<BacklogRecord> {
        let mut changed = std::mem::take(&mut out.progress);
        changed.sort_unstable_by_key(|(id, _)| *id);
        let uses_table = out.has_cursors;
        let changed_pages: BTreeSet<u16> = changed.iter().map(|(id, _)| page_of(*id)).collect();
        let mut changed = changed.into_iter().peekable();
        let progress = |id| changed.next_if(|(of, _)| *of == id).or_else(|| Some((id, group.stored_progress(id)?)));
        let all: Vec<_> = match uses_table {
            true => group.progress().vbucket_ids().filter_map(progress).collect(),
            false => changed_pages.iter().flat_map(|page| vbuckets_of(*page)).filter_map(progress).collect(),
        };
        let (mut records, mut removals) = (Vec::new(), Vec::new());
        for page in all.chunk_by(|(one, _), (other, _)| page_of(*one) == page_of(*other)) {
            let Some(number) = page.first().map(|(id, _)| page_of(*id)) else { continue };
            if uses_table && page.iter().all(|(_, progress)| progress.is_plain()) {
                removals.extend(self.pages.remove(&number).then(|| page_record(number, Vec::new())));
            } else if self.pages.insert(number) || changed_pages.contains(&number) {
                records.push(page_record(number, Progress::encode_all(page.iter().map(|(id, it)| (*id, it)))));
            }
        }
        if uses_table {
            let plain = all.iter().filter(|(_, progress)| progress.is_plain()).map(|(id, progress)| (*id, progress));
            records.push(BacklogRecord { name: TABLE.to_owned(), payload: Progress::encode_table(plain).into() });
        }
        records.extend(removals);
        records
    }
}

/// The floors in a group's committed records, at least for these vbuckets. Empty when the shard lacks the records.
pub(crate) fn stored_floors(
    shard: &dyn ShardView,
    group: &GroupName,
    vbuckets: impl Iterator<Item = VBucketId>,
) -> BTreeMap<VBucketId, Offset> {
    let mut all = BTreeMap::new();
    let mut table = Some(TABLE.to_owned());
    for page in vbuckets.map(page_of).collect::<BTreeSet<_>>() {
        let record = stored_record(shard, group, format!("{PROGRESS}{page}"));
        let Some(record) = record.or_else(|| stored_record(shard, group, table.take()?)) else { continue };
        if Positions::default().decode(&record, &mut all).is_err() {
            return BTreeMap::new();
        }
    }
    all.into_iter().map(|(id, progress)| (id, progress.floor())).collect()
}

fn page_of(vbucket: VBucketId) -> u16 {
    vbucket.0 / PAGE_VBUCKETS
}

fn vbuckets_of(page: u16) -> impl Iterator<Item = VBucketId> {
    (0..PAGE_VBUCKETS).map(move |index| VBucketId(page * PAGE_VBUCKETS + index))
}

fn page_record(number: u16, payload: Vec<u8>) -> BacklogRecord {
    BacklogRecord { name: format!("{PROGRESS}{number}"), payload: payload.into() }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Epoch, Lineage, Offset};
    use bytes::Bytes;

    use super::*;
    use crate::clock::Clock;
    use crate::options::Options;

    /// A group with 1,024 vbuckets, and its committed records of positions.
    struct Stored {
        group: Group,
        positions: Positions,
        records: BTreeMap<String, Bytes>,
    }

    impl Stored {
        fn new() -> Self {
            let group = Group::new(Clock::default(), Epoch(1), Options::default());
            Self { group, positions: Positions::default(), records: BTreeMap::new() }
        }

        fn move_all(&mut self, offset: u64) {
            (0..1_024).for_each(|id| self.group.handle_cursor(VBucketId(id), Lineage(1), Offset(offset)));
        }

        /// Commits the next batch, and returns its names. Checks the positions after each record.
        fn store(&mut self) -> Vec<String> {
            let mut out = Outbox::default();
            while !out.has_records() {
                self.group.flush(self.group.next_timeout().unwrap(), &mut out);
            }
            self.group.handle_stored();
            let before = self.load();
            let batch = self.positions.take_records(&self.group, &mut out);
            for BacklogRecord { name, payload } in batch.clone() {
                self.records.insert(name, payload);
                self.records.retain(|_, payload| !payload.is_empty());
                let found = self.load();
                for id in (0..1_024).map(VBucketId) {
                    assert!([before.get(&id), self.group.stored_progress(id).as_ref()].contains(&found.get(&id)));
                }
            }
            assert!(self.load().into_iter().all(|(id, found)| self.group.stored_progress(id) == Some(found)));
            assert_eq!(self.load().len(), 1_024);
            batch.into_iter().map(|record| record.name).collect()
        }

        fn load(&self) -> BTreeMap<VBucketId, Progress> {
            let mut all = BTreeMap::new();
            for (name, payload) in self.records.clone() {
                Positions::default().decode(&BacklogRecord { name, payload }, &mut all).unwrap();
            }
            all
        }
    }

    #[test]
    fn table_replaces_the_stored_pages() {
        let mut stored = Stored::new();
        let at_five = Progress { lineage: Lineage(1), end: Offset(5), ..Progress::default() };
        let ids: Vec<_> = (0..1_024).map(VBucketId).collect();
        for (number, page) in (0..).zip(ids.chunks(PAGE_VBUCKETS.into())) {
            let record = page_record(number, Progress::encode_all(page.iter().map(|id| (*id, &at_five))));
            stored.positions.decode(&record, &mut BTreeMap::new()).unwrap();
            stored.records.insert(record.name, record.payload);
        }
        stored.move_all(9);
        assert_eq!(stored.store().len(), 33);
        assert_eq!(stored.records.keys().collect::<Vec<_>>(), [TABLE]);
        assert!(stored.records[TABLE].len() < 1_100, "{} bytes", stored.records[TABLE].len());
    }

    #[test]
    fn page_stays_while_it_says_more_than_the_table() {
        let mut stored = Stored::new();
        stored.move_all(5);
        assert_eq!(stored.store(), [TABLE]);
        stored.group.handle_gap(VBucketId(40), Offset(5), Offset(7));
        assert_eq!(stored.store(), ["progress/1"]);
        stored.move_all(9);
        assert_eq!(stored.store(), ["progress/1", TABLE]);
    }

    #[test]
    fn reader_of_pages_refuses_the_table() {
        assert_eq!(Progress::decode_all(&Progress::encode_table([])), Err(RecordError::Version(3)));
    }
}
