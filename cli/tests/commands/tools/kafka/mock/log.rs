//! A partition: its leader, its log, and the history of its leader epochs.

use super::batches::{Batch, Marker};

#[derive(Clone)]
pub(crate) struct Partition {
    /// The id of the leading broker.
    pub(super) leader: usize,
    pub(super) epoch: i64,
    /// Each leader epoch of the log, and its first offset.
    epochs: Vec<(i64, i64)>,
    pub(super) start: i64,
    pub(super) end: i64,
    batches: Vec<Stored>,
    transactions: Vec<Transaction>,
}

#[derive(Clone)]
struct Stored {
    /// The offset after the last record.
    end: i64,
    bytes: Vec<u8>,
}

#[derive(Clone)]
struct Transaction {
    producer: i64,
    first: i64,
    /// The marker and its offset. `None` while the transaction is open.
    end: Option<(Marker, i64)>,
}

impl Partition {
    pub(super) fn new(leader: usize) -> Self {
        let epochs = vec![(0, 0)];
        Self { leader, epoch: 0, epochs, start: 0, end: 0, batches: Vec::new(), transactions: Vec::new() }
    }

    /// Appends one batch with these values.
    pub(crate) fn append(&mut self, values: &[impl AsRef<str>]) -> &mut Self {
        self.append_batch(&Batch::of(values))
    }

    pub(crate) fn append_batch(&mut self, batch: &Batch) -> &mut Self {
        if let Some(producer) = batch.transaction {
            let open = self.transactions.iter_mut().find(|open| open.producer == producer && open.end.is_none());
            match (open, batch.marker) {
                (Some(open), Some(marker)) => open.end = Some((marker, self.end)),
                (None, None) => self.transactions.push(Transaction { producer, first: self.end, end: None }),
                (Some(_), None) | (None, Some(_)) => {}
            }
        }
        // The old formats have no leader epochs, so Kafka forgets the history.
        if batch.old_format.is_some() {
            self.epochs.clear();
        } else if self.epochs.is_empty() {
            self.epochs.push((self.epoch, self.end));
        }
        self.batches.push(Stored { end: self.end + batch.count(), bytes: batch.encode(self.end, self.epoch) });
        self.end += batch.count();
        self
    }

    /// Leaves an offset without a record, as compaction does.
    pub(crate) fn append_hole(&mut self) -> &mut Self {
        self.end += 1;
        self
    }

    /// Deletes the records before this offset, as retention does.
    pub(crate) fn delete_before(&mut self, offset: i64) -> &mut Self {
        self.start = offset;
        self.batches.retain(|batch| batch.end > offset);
        self
    }

    /// Elects a broker that has the whole log.
    pub(crate) fn elect(&mut self, leader: usize) -> &mut Self {
        self.elect_unclean(leader, self.end)
    }

    /// Elects a broker that has the log only up to this offset. The offset must lie between two batches.
    pub(crate) fn elect_unclean(&mut self, leader: usize, end: i64) -> &mut Self {
        (self.leader, self.epoch, self.end) = (leader, self.epoch + 1, end);
        self.batches.retain(|batch| batch.end <= end);
        self.epochs.retain(|(_, first)| *first < end);
        self.epochs.push((self.epoch, end));
        self
    }

    /// The end of the log for a reader. With `read_committed`, the log ends before the oldest open transaction.
    pub(super) fn visible_end(&self, is_read_committed: bool) -> i64 {
        let open = self.transactions.iter().find(|transaction| is_read_committed && transaction.end.is_none());
        open.map_or(self.end, |open| open.first)
    }

    /// The batches with records in this range of offsets.
    pub(super) fn read(&self, from: i64, to: i64) -> impl Iterator<Item = &[u8]> {
        self.batches.iter().filter(move |batch| from < batch.end && batch.end <= to).map(|batch| &batch.bytes[..])
    }

    /// The producer id and the first offset of each aborted transaction that ends at this offset or later.
    pub(super) fn aborted(&self, from: i64) -> Vec<(i64, i64)> {
        let is_aborted = |one: &&Transaction| matches!(one.end, Some((Marker::Abort, offset)) if offset >= from);
        self.transactions.iter().filter(is_aborted).map(|one| (one.producer, one.first)).collect()
    }

    /// The leader epoch at this offset, or -1.
    pub(super) fn epoch_at(&self, offset: i64) -> i64 {
        self.epochs.iter().rfind(|(_, first)| *first <= offset).map_or(-1, |(epoch, _)| *epoch)
    }

    /// The latest epoch of the log up to `asked`, and the offset where that epoch ends (KIP-279). `None` when `asked`
    /// is newer than the log.
    pub(super) fn end_of_epoch(&self, asked: i64) -> Option<(i64, i64)> {
        if self.epochs.last()?.0 == asked {
            return Some((asked, self.end));
        }
        let (_, end) = self.epochs.iter().find(|(epoch, _)| asked >= 0 && *epoch > asked)?;
        let before = self.epochs.iter().rfind(|(epoch, _)| *epoch <= asked);
        Some((before.map_or(asked, |(epoch, _)| *epoch), *end))
    }
}
