//! Applies committed messages to the values.
//!
//! A replacement waits for three loads from memory: of the hash table, of the slot, and of the old value. So a block is applied in
//! batches, and short loops first load these for a whole batch. The processor then waits for all of them at once.

use std::hint::black_box;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::wire::{Fields, Span, stored_messages};
use smallvec::SmallVec;

use super::{FREED_PER_VALUE, Retained, Value, name_of};

const BATCH_LEN: usize = 16;

/// A message with `retain`.
struct Incoming<'a> {
    vbucket: VBucketId,
    /// The message with its protobuf tag and length.
    stored: &'a [u8],
    message: &'a [u8],
    fields: Fields,
}

/// What [`Retained::take_block`] has found.
#[derive(Clone, Copy, Default, Debug)]
pub struct Taken {
    /// The number of messages with `retain`.
    pub messages: usize,
    /// Whether any of them has a time to live.
    pub has_ttl: bool,
}

impl Retained {
    /// Sets the retained value of a key. `stored` is a committed message that has the `retain` flag, including its
    /// protobuf tag and length. An empty payload removes the value. Ignores the message when a newer value is known.
    pub fn take(&mut self, vbucket: VBucketId, stored: &[u8]) {
        if let Some(incoming) = scan_block(stored).next() {
            self.apply(&Incoming { vbucket, ..incoming });
        }
    }

    /// Like [`Retained::take`], for the messages of a block that have `retain`, and whose vbucket `is_wanted`.
    pub fn take_block(&mut self, encoded: &[u8], is_wanted: impl Fn(VBucketId) -> bool) -> Taken {
        let mut all = scan_block(encoded).filter(|it| it.fields.retain && is_wanted(it.vbucket));
        let mut batch = SmallVec::<Incoming<'_>, BATCH_LEN>::new();
        let mut taken = Taken::default();
        loop {
            batch.extend(all.by_ref().take(BATCH_LEN));
            if batch.len() == BATCH_LEN {
                self.load_old_values(&batch);
            }
            for incoming in &batch {
                self.apply(incoming);
                taken.has_ttl |= incoming.fields.ttl_ms > 0;
            }
            taken.messages += batch.len();
            if batch.len() < BATCH_LEN {
                return taken;
            }
            batch.clear();
        }
    }

    fn load_old_values(&self, batch: &[Incoming<'_>]) {
        let hashes: [_; BATCH_LEN] = std::array::from_fn(|at| {
            let incoming = batch.get(at)?;
            let log = self.vbuckets.at(incoming.vbucket).as_deref()?.number;
            Some(self.table.names.hash(log, name_of(incoming.message, &incoming.fields)))
        });
        let ids = hashes.map(|hash| self.table.names.guess(hash?));
        let values = ids.map(|id| Some(&self.table.slots.at(id?).stored[..]));
        for stored in values.into_iter().flatten() {
            black_box((stored.first().copied(), stored.last().copied()));
        }
    }

    fn apply(&mut self, &Incoming { vbucket, stored, message, ref fields }: &Incoming<'_>) {
        let offset = Offset(fields.offset);
        let is_removal = fields.payload.len == 0;
        if !is_removal {
            self.free_dropped_at(vbucket, offset);
        }
        let (values, table) = self.values_mut(vbucket);
        let known = values.find(table, name_of(message, fields)).map(|id| (id, table.slots.at(id).location().offset));
        match known {
            Some((_, known)) if known >= offset => return,
            Some((_, known)) if is_removal => self.remove(vbucket, known),
            None if is_removal => {}
            Some((id, _)) => {
                let old = values.replace(table, id, Value::new(stored, message, fields, vbucket, values.number));
                self.values_mut(vbucket).0.kept_bytes -= self.uncount(vbucket, &old);
                self.count(vbucket, stored, message, fields);
            }
            None => {
                values.insert(table, Value::new(stored, message, fields, vbucket, values.number));
                self.extents.at_mut(vbucket).values += 1;
                self.count(vbucket, stored, message, fields);
            }
        }
        if fields.ttl_ms > 0 {
            self.expire_up_to(self.cluster_ns, FREED_PER_VALUE);
        }
    }
}

/// The push has validated each message, so none is omitted.
fn scan_block(encoded: &[u8]) -> impl Iterator<Item = Incoming<'_>> {
    let mut start = 0;
    stored_messages(encoded).flatten().filter_map(move |(Span { start: first, len }, message)| {
        let end = (first + len) as usize;
        let stored = encoded.get(std::mem::replace(&mut start, end)..end)?;
        let fields = Fields::scan(message).ok()?;
        Some(Incoming { vbucket: VBucketId(fields.vbucket.try_into().ok()?), stored, message, fields })
    })
}
