//! The records of a group, decoded. The rules read them without the group's own code for a failover.

use std::collections::BTreeMap;

use broky_group::{CHUNK_PREFIX, Progress, Roster, STATES_PREFIX, saved_messages};
use broky_proto::id::{Token, VBucketId};
use bytes::Bytes;
use prost::Message as _;

use super::records::is_listed;

/// The newest value of each record of a group.
#[derive(Clone, PartialEq, Default, Debug)]
pub(in crate::sim) struct Stored {
    /// `None` while the group does not exist.
    pub(in crate::sim) roster: Option<Roster>,
    /// The positions of `page`, and otherwise those of `table`.
    pub(in crate::sim) progress: BTreeMap<VBucketId, Progress>,
    page: Vec<(VBucketId, Progress)>,
    table: Vec<(VBucketId, Progress)>,
    /// The messages of each chunk, by its number.
    chunks: BTreeMap<u64, Vec<Saved>>,
    /// One bit for each settled message of a chunk, by the chunk's number.
    states: BTreeMap<u64, Vec<u8>>,
    /// For each message, the number of chunks that show it as unsettled. Never 0.
    copies: BTreeMap<(VBucketId, u64), usize>,
}

/// A message in a chunk.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(in crate::sim) struct Saved {
    pub(super) vbucket: VBucketId,
    pub(super) offset: u64,
    pub(super) token: Token,
    pub(super) stored_at: i64,
    /// The size of the message. 0 when the log had evicted the message, and only a member had it.
    pub(super) bytes: usize,
}

/// The part of a `states/N` record that says which messages are settled.
#[derive(prost::Message)]
struct States {
    #[prost(bytes = "vec", tag = "2")]
    settled: Vec<u8>,
}

impl Stored {
    /// Decodes the records with these names and payloads.
    pub(in crate::sim) fn of<'a>(records: impl IntoIterator<Item = (&'a str, &'a Bytes)>) -> Self {
        let mut stored = Self::default();
        records.into_iter().for_each(|(name, payload)| drop(stored.commit(name, payload)));
        stored
    }

    /// Replaces a record, or removes it when the payload is empty. Returns the messages that were saved before, and are in
    /// no chunk now.
    pub(super) fn commit(&mut self, name: &str, payload: &Bytes) -> Vec<Saved> {
        let (chunk, states) = (name.strip_prefix(CHUNK_PREFIX), name.strip_prefix(STATES_PREFIX));
        let Some(number) = chunk.or(states).map(|number| number.parse().unwrap()) else {
            match name {
                "roster" => self.roster = (!payload.is_empty()).then(|| Roster::decode(payload).unwrap()),
                // A run has at most 16 vbuckets, whose positions fit into one record.
                "progress/0" => self.page = Progress::decode_all(payload).unwrap(),
                "progress/table" if payload.is_empty() => self.table.clear(),
                "progress/table" => self.table = Progress::decode_table(payload).unwrap(),
                _ => return Vec::new(),
            }
            self.progress = self.table.iter().cloned().collect();
            self.progress.extend(self.page.iter().cloned());
            return Vec::new();
        };
        let mut before: Vec<_> = self.unsettled_in(number).collect();
        match (chunk, payload.is_empty()) {
            (Some(_), true) => drop(self.chunks.remove(&number)),
            (Some(_), false) => drop(self.chunks.insert(number, decode_chunk(payload))),
            (None, true) => drop(self.states.remove(&number)),
            (None, false) => drop(self.states.insert(number, States::decode(&payload[..]).unwrap().settled)),
        }
        for saved in self.unsettled_in(number).collect::<Vec<_>>() {
            *self.copies.entry((saved.vbucket, saved.offset)).or_default() += 1;
        }
        before.retain(|saved| {
            let place = (saved.vbucket, saved.offset);
            let copies = self.copies.remove(&place).unwrap() - 1;
            self.copies.extend((copies > 0).then_some((place, copies)));
            copies == 0 && self.is_passed(saved.vbucket, saved.offset)
        });
        before
    }

    /// Whether the next coordinator finds this message in a chunk.
    pub(super) fn is_saved(&self, vbucket: VBucketId, offset: u64) -> bool {
        self.copies.contains_key(&(vbucket, offset)) && self.is_passed(vbucket, offset)
    }

    /// The messages that the next coordinator finds in the chunks.
    pub(in crate::sim) fn saved(&self) -> impl Iterator<Item = Saved> {
        let unsettled = self.chunks.keys().flat_map(|number| self.unsettled_in(*number));
        unsettled.filter(|saved| self.is_passed(saved.vbucket, saved.offset))
    }

    /// The messages in the chunks that a seek may have kept, although the log has them after the progress.
    pub(super) fn perhaps_kept(&self) -> impl Iterator<Item = Saved> {
        let unsettled = self.chunks.keys().flat_map(|number| self.unsettled_in(*number));
        unsettled.filter(|saved| {
            self.progress.get(&saved.vbucket).is_some_and(|it| (it.end.0..it.kept_end.0).contains(&saved.offset))
        })
    }

    /// The number of a chunk that has a record.
    pub(super) fn first_chunk(&self) -> Option<u64> {
        self.chunks.keys().chain(self.states.keys()).next().copied()
    }

    /// Whether the next coordinator starts to read the log after this offset, or passes it as one that a seek has kept.
    fn is_passed(&self, vbucket: VBucketId, offset: u64) -> bool {
        let is_kept =
            |progress: &Progress| offset < progress.kept_end.min(progress.end).0 && !is_listed(progress, offset);
        self.progress.get(&vbucket).is_some_and(|progress| offset < progress.floor().0 || is_kept(progress))
    }

    fn unsettled_in(&self, number: u64) -> impl Iterator<Item = Saved> {
        let bits = self.states.get(&number).map_or(&[][..], Vec::as_slice);
        let is_settled = |index: usize| bits.get(index / 8).is_some_and(|bits| bits >> (index % 8) & 1 == 1);
        let messages = self.chunks.get(&number).into_iter().flatten().enumerate();
        messages.filter(move |(index, _)| !is_settled(*index)).map(|(_, saved)| *saved)
    }
}

fn decode_chunk(payload: &Bytes) -> Vec<Saved> {
    let messages = saved_messages(payload).unwrap().into_iter();
    messages
        .map(|it| Saved {
            vbucket: it.vbucket,
            offset: it.offset.0,
            token: it.token,
            stored_at: it.stored_at,
            bytes: it.body.len(),
        })
        .collect()
}
