//! Loads the saved messages at a new coordinator.
//!
//! The previous coordinator may have died in the middle of a batch of records. Then a chunk can hold messages that the
//! progress does not skip yet, or two chunks can hold the same message. The group ignores these copies, and marks them as
//! settled before it stores any progress. Otherwise a later coordinator would deliver them again.

use std::collections::BTreeMap;

use super::codec::{BacklogRecord, SavedMessage, States, saved_messages};
use crate::group::Group;
use crate::message::Message;
use crate::pool::Key;
use crate::record::RecordError;

/// A stored chunk.
struct Found {
    number: u64,
    payload_bytes: usize,
    states: States,
    /// For each message of the record: its key, if the group has restored the message from this chunk.
    keys: Vec<Option<Key<Message>>>,
}

/// An unsettled message of the chunk `found[chunk]`.
struct Entry {
    saved: SavedMessage,
    chunk: usize,
    index: usize,
}

impl Group {
    /// Adds the unsettled messages of the stored chunks. The read positions must be at the floors of the progress.
    pub(crate) fn restore_backlog(&mut self, records: &[BacklogRecord]) -> Result<(), RecordError> {
        let numbers = records.iter().filter_map(|record| record.chunk_number().or_else(|| record.states_number()));
        self.backlog.chunks.next_number = numbers.max().map_or(0, |number| number.wrapping_add(1));
        let states = records.iter().filter_map(|record| Some((record.states_number()?, &record.payload)));
        let mut states: BTreeMap<_, _> = states.collect();
        let (mut found, mut entries) = (Vec::new(), Vec::new());
        for (number, payload) in records.iter().filter_map(|record| Some((record.chunk_number()?, &record.payload))) {
            let states = states.remove(&number).map(|payload| States::decode(payload)).transpose()?.unwrap_or_default();
            let (messages, chunk) = (saved_messages(payload)?, found.len());
            let keys = vec![None; messages.len()];
            let unsettled = messages.into_iter().enumerate().filter(|(index, _)| !states.is_settled(*index));
            entries.extend(unsettled.map(|(index, saved)| Entry { saved, chunk, index }));
            found.push(Found { number, payload_bytes: payload.len(), states, keys });
        }
        self.backlog.chunks.repairs.extend(states.into_keys().flat_map(BacklogRecord::removals));
        self.restore_messages(entries, &mut found);
        found.into_iter().for_each(|found| self.restore_chunk(found));
        Ok(())
    }

    fn restore_messages(&mut self, mut entries: Vec<Entry>, found: &mut [Found]) {
        let vbuckets = &self.vbuckets;
        entries.retain(|Entry { saved, .. }| {
            vbuckets.position(saved.vbucket).is_some_and(|(_, next)| saved.offset < next)
        });
        // Of two copies, keep the older one. The states of the newer one may be missing.
        let number = |chunk: usize| found.get(chunk).map(|found| found.number);
        entries.sort_unstable_by_key(|Entry { saved, chunk, .. }| (saved.vbucket, saved.offset, number(*chunk)));
        entries.dedup_by_key(|Entry { saved, .. }| (saved.vbucket, saved.offset));
        // The backlog gets the messages by their age. Clocks can go back, but a vbucket must keep its order.
        let (mut by_age, mut previous) = (Vec::with_capacity(entries.len()), None);
        for Entry { saved: SavedMessage { vbucket, offset, token, stored_at, body }, chunk, index } in entries {
            let Some(Found { states, keys, .. }) = found.get_mut(chunk) else { unreachable!("no chunk {chunk}") };
            let (attempts, mark) = states.tried(index);
            let body = Some(body).filter(|body| !body.is_empty());
            let key = self.messages.insert(Message {
                token,
                stored_at,
                body,
                has_terms: true,
                ..Message::new(vbucket, offset, attempts)
            });
            keys.iter_mut().skip(index).take(1).for_each(|slot| *slot = Some(key));
            self.vbuckets.at(vbucket).restore(offset, key);
            self.restore_mark(key, mark);
            self.parked.set_error(&mut self.messages[key], states.error(index));
            let time = previous.filter(|(id, _)| *id == vbucket).map_or(stored_at, |(_, time)| stored_at.max(time));
            previous = Some((vbucket, time));
            by_age.push((time, key));
        }
        by_age.sort_by_key(|(time, _)| *time);
        for (_, key) in by_age {
            self.backlog.saved.add(&self.messages[key]);
            self.backlog.arrivals.push_back(&mut self.messages, key);
        }
    }

    fn restore_chunk(&mut self, Found { number, payload_bytes, mut states, keys }: Found) {
        let chunks = &mut self.backlog.chunks;
        if keys.iter().all(Option::is_none) {
            return chunks.repairs.extend(BacklogRecord::removals(number));
        }
        let is_ignored = |(index, key): &(usize, &Option<_>)| key.is_none() && !states.is_settled(*index);
        let ignored: Vec<_> = keys.iter().enumerate().filter(is_ignored).map(|(index, _)| index).collect();
        ignored.iter().for_each(|index| states.settle(*index));
        let chunk = chunks.insert(number, keys, payload_bytes, &mut self.messages);
        let record = chunks.encode_states(chunk, &states);
        chunks.repairs.extend((!ignored.is_empty()).then_some(record));
    }
}
