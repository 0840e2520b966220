//! The position of an event stream, and its form as an event id.
//!
//! A resume token of 1,024 vbuckets has 10 to 20 KiB, but proxies allow 8 KiB for a header. So an id holds only the
//! offsets, packed into bits ([`pack`]). A node needs neither epoch nor lineage to resume, because the offsets of a
//! vbucket never repeat.
//!
//! An id is base64url of: a version byte, the cluster id, a checksum of the patterns and key_partitions, the packed
//! offsets, and the CRC-32 of all that. The checksums detect mistakes, and do not protect against forgery.
//!
//! Packing takes too long for a stream that needs an id after each message. So version 2 has the latest changes before the
//! packed offsets: a byte with their number, and then a vbucket and an offset for each.
//!
//! A token of `PubSub` stays valid when patterns change, but must not pass for that of an unrelated subscription. So version 3
//! is version 2 with patterns before the changes: a byte with their length, and then each one after a byte with its own length.
//!
//! A reader can also append [suffixes](suffix_of) to its id, so that the node sends only the changes.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use broky_proto::id::{Token, VBucketCount};
use broky_proto::pack::{pack, unpack};
use broky_proto::resume::may_share_key;
use broky_proto::v1;
use bytes::{Buf as _, Bytes};
use thiserror::Error;

use crate::worker::common_prefix;

const VERSION: u8 = 1;
const VERSION_WITH_CHANGES: u8 = 2;
const VERSION_WITH_PATTERNS: u8 = 3;
/// An id has at most this many changes that are not packed.
const ID_CHANGES_MAX: u8 = 32;
const CLUSTER_ID_BYTES: usize = 16;
const CHANGE_BYTES: usize = 12;
/// The suffixes of one id have at most this many changes.
pub(super) const SUFFIX_CHANGES_MAX: usize = 128;
/// After this many changes, a position packs them.
const CHANGES_MAX: usize = 1024;

/// Why a subscription cannot continue at an event id. It must start without the id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub(super) enum IdError {
    #[error("Last-Event-ID or `after` is no event id of broky, or is cut or altered")]
    Damaged,
    #[error("the event id has version {0}, and this node knows versions up to {VERSION_WITH_PATTERNS}")]
    Version(u8),
    #[error("the event id belongs to a subscription with other patterns or partitions")]
    OtherSubscription,
    #[error("the event id belongs to a subscription with no key in common")]
    OtherKeys,
}

/// The next offset of a subscription in each of its vbuckets. Offsets only grow.
///
/// A node can have 10,000 event streams, and most are quiet. So the offsets stay packed between two ids.
pub(super) struct Position {
    /// The checksum of the patterns and key_partitions.
    filter: u32,
    /// The encoded patterns. Empty when the ids have none.
    patterns: Box<[u8]>,
    packed: Box<[u8]>,
    /// The number of offsets in `packed`.
    vbuckets: usize,
    /// Vbuckets and offsets that are not in `packed` yet.
    changes: Vec<(u32, u64)>,
}

impl Position {
    /// A position without any offset.
    pub(super) fn new(open: &v1::Open) -> Self {
        let packed = pack(&[]).into();
        Self { filter: filter_of(open), patterns: Box::default(), packed, vbuckets: 0, changes: Vec::new() }
    }

    /// A position whose ids have the patterns, or their common beginning if they are long. Nodes before 0.8.0 reject these ids.
    pub(super) fn with_patterns(open: &v1::Open) -> Self {
        let encoded = encode_patterns(&open.patterns).or_else(|| {
            let prefix = Some(common_prefix(&open.patterns)).filter(|prefix| !prefix.is_empty())?;
            encode_patterns(&[[&*prefix, b"*"].concat().into()])
        });
        Self { patterns: encoded.unwrap_or_default().into(), ..Self::new(open) }
    }

    /// Reads an event id for the subscription `open`, in a cluster with this many `vbuckets`.
    pub(super) fn resume(id: &[u8], open: &v1::Open, vbuckets: usize) -> Result<v1::Resume, IdError> {
        let (filter, _, resume) = Self::read(id, vbuckets)?;
        if filter == filter_of(open) { Ok(resume) } else { Err(IdError::OtherSubscription) }
    }

    /// Like [`Position::resume`], but `open` may have changed patterns, and fewer key_partitions. An offset holds for each key.
    pub(super) fn resume_changed(id: &[u8], open: &v1::Open, vbuckets: VBucketCount) -> Result<v1::Resume, IdError> {
        let (filter, patterns, mut resume) = Self::read(id, vbuckets.len())?;
        if filter == filter_of(open) {
            return Ok(resume);
        }
        if !patterns.is_empty() && !may_share_key(&patterns, &open.patterns) {
            return Err(IdError::OtherKeys);
        }
        let vbucket_of = |partition: &Bytes| u32::from(vbuckets.vbucket_of(Token::of(partition, b"")).0);
        let narrowed: BTreeSet<u32> = open.key_partitions.iter().map(vbucket_of).collect();
        resume.cursors.retain(|cursor| narrowed.is_empty() || narrowed.contains(&cursor.vbucket));
        let needed = if narrowed.is_empty() { vbuckets.len() } else { narrowed.len() };
        if resume.cursors.len() >= needed { Ok(resume) } else { Err(IdError::OtherSubscription) }
    }

    /// The checksum of the subscription, its patterns if the id has them, and its position.
    fn read(id: &[u8], vbuckets: usize) -> Result<(u32, Vec<Bytes>, v1::Resume), IdError> {
        let mut parts = trimmed(id).split(|byte| *byte == b'.');
        let bytes = URL_SAFE_NO_PAD.decode(parts.next().unwrap_or_default()).map_err(|_| IdError::Damaged)?;
        let checked = bytes.split_last_chunk().filter(|(it, crc)| crc32fast::hash(it) == u32::from_le_bytes(**crc));
        let (version, rest) = checked.and_then(|(content, _)| content.split_first()).ok_or(IdError::Damaged)?;
        if !(VERSION..=VERSION_WITH_PATTERNS).contains(version) {
            return Err(IdError::Version(*version));
        }
        let (cluster_id, rest) = rest.split_at_checked(CLUSTER_ID_BYTES).ok_or(IdError::Damaged)?;
        let (filter, mut packed) = rest.split_first_chunk().ok_or(IdError::Damaged)?;
        let mut patterns = Vec::new();
        if *version == VERSION_WITH_PATTERNS {
            let mut list = take_counted(&mut packed)?;
            while !list.is_empty() {
                patterns.push(Bytes::copy_from_slice(take_counted(&mut list)?));
            }
        }
        let cursor = |(vbucket, offset)| v1::Cursor { vbucket, offset, ..v1::Cursor::default() };
        let offsets = if *version == VERSION { unpack(packed) } else { unpack_with_changes(packed) };
        let offsets = offsets.and_then(|offsets| with_suffixes(offsets, parts));
        // Forty bytes can name 32,768 vbuckets. One that the cluster lacks is enough to get the subscription rejected.
        let cursors = offsets.ok_or(IdError::Damaged)?.into_iter().take(vbuckets + 1).map(cursor).collect();
        let resume = v1::Resume { cluster_id: Bytes::copy_from_slice(cluster_id), cursors, ..v1::Resume::default() };
        Ok((u32::from_le_bytes(*filter), patterns, resume))
    }

    /// Moves a vbucket to `offset`, unless it is further already.
    pub(super) fn advance(&mut self, vbucket: u32, offset: u64) {
        match self.changes.last_mut() {
            Some((last, known)) if *last == vbucket => *known = offset.max(*known),
            Some(_) | None => self.changes.push((vbucket, offset)),
        }
        if self.changes.len() >= CHANGES_MAX {
            self.pack_changes();
        }
    }

    /// Applies cursors. Returns whether they, or earlier changes, have moved the packed offsets.
    pub(super) fn advance_all(&mut self, cursors: &[v1::Cursor]) -> bool {
        self.changes.extend(cursors.iter().map(|cursor| (cursor.vbucket, cursor.offset)));
        self.pack_changes()
    }

    /// The event id of this position.
    pub(super) fn id(&mut self, cluster_id: &[u8]) -> String {
        self.pack_changes();
        self.encode(cluster_id, None)
    }

    /// An id that is a little longer, but packs the offsets only now and then.
    pub(super) fn quick_id(&mut self, cluster_id: &[u8]) -> String {
        let Some(count) = u8::try_from(self.changes.len()).ok().filter(|count| *count <= ID_CHANGES_MAX) else {
            return self.id(cluster_id);
        };
        let mut changes = vec![count];
        for (vbucket, offset) in &self.changes {
            changes.extend_from_slice(&vbucket.to_le_bytes());
            changes.extend_from_slice(&offset.to_le_bytes());
        }
        self.encode(cluster_id, Some(&changes))
    }

    /// The number of vbuckets in the latest id.
    pub(super) fn vbuckets(&self) -> usize {
        self.vbuckets
    }

    /// About the length of [`Position::quick_id`].
    pub(super) fn id_bytes(&self) -> usize {
        (2 * CLUSTER_ID_BYTES + self.patterns.len() + self.changes.len() * CHANGE_BYTES + self.packed.len()) * 4 / 3
    }

    fn encode(&self, cluster_id: &[u8], changes: Option<&[u8]>) -> String {
        let (version, changes) = match changes {
            _ if !self.patterns.is_empty() => (VERSION_WITH_PATTERNS, changes.unwrap_or(&[0])),
            Some(changes) => (VERSION_WITH_CHANGES, changes),
            None => (VERSION, &[][..]),
        };
        let mut bytes =
            [&[version][..], cluster_id, &self.filter.to_le_bytes(), &self.patterns, changes, &self.packed].concat();
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Returns whether an offset has changed.
    fn pack_changes(&mut self) -> bool {
        if self.changes.is_empty() {
            return false;
        }
        let Some(mut offsets) = unpack(&self.packed) else { unreachable!("packed offsets cannot be read") };
        offsets.extend(std::mem::take(&mut self.changes));
        keep_highest(&mut offsets);
        self.vbuckets = offsets.len();
        let before = std::mem::replace(&mut self.packed, pack(&offsets).into());
        before != self.packed
    }
}

/// The text that adds these changes to an id: a dot, and base64url of each vbucket and offset, and of 16 bits of their CRC-32.
pub(super) fn suffix_of(changes: &[(u16, u64)]) -> String {
    let mut bytes = Vec::with_capacity(changes.len() * CHANGE_BYTES + 2);
    for (vbucket, offset) in changes {
        bytes.extend_from_slice(&vbucket.to_le_bytes());
        bytes.extend_from_slice(&offset.to_le_bytes());
    }
    let [low, high, ..] = crc32fast::hash(&bytes).to_le_bytes();
    bytes.extend_from_slice(&[low, high]);
    let mut suffix = String::with_capacity(2 * bytes.len());
    suffix.push('.');
    URL_SAFE_NO_PAD.encode_string(bytes, &mut suffix);
    suffix
}

/// `None` when a suffix is damaged, or when they have more changes than a node sends.
fn with_suffixes<'a>(
    mut offsets: Vec<(u32, u64)>,
    suffixes: impl Iterator<Item = &'a [u8]>,
) -> Option<Vec<(u32, u64)>> {
    let len_max = offsets.len() + SUFFIX_CHANGES_MAX;
    for suffix in suffixes {
        let bytes = URL_SAFE_NO_PAD.decode(suffix).ok()?;
        let is_whole = |(changes, crc): &(&[u8], &[u8; 2])| crc32fast::hash(changes).to_le_bytes().starts_with(*crc);
        let (mut changes, _) = bytes.split_last_chunk().filter(is_whole)?;
        while !changes.is_empty() && offsets.len() < len_max {
            offsets.push((changes.try_get_u16_le().ok()?.into(), changes.try_get_u64_le().ok()?));
        }
        if !changes.is_empty() {
            return None;
        }
    }
    keep_highest(&mut offsets);
    Some(offsets)
}

/// An id without the byte order mark and the white space of a text file.
pub(super) fn trimmed(id: &[u8]) -> &[u8] {
    id.strip_prefix("\u{feff}".as_bytes()).unwrap_or(id).trim_ascii()
}

/// `None` when the patterns are too long for an id.
fn encode_patterns(patterns: &[Bytes]) -> Option<Vec<u8>> {
    let bytes: usize = patterns.iter().map(|pattern| 1 + pattern.len()).sum();
    let mut encoded = vec![u8::try_from(bytes).ok()?];
    for pattern in patterns {
        encoded.push(pattern.len().try_into().ok()?);
        encoded.extend_from_slice(pattern);
    }
    Some(encoded)
}

/// Takes a byte with a length, and returns that many bytes after it.
fn take_counted<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], IdError> {
    let count = bytes.split_off_first().ok_or(IdError::Damaged)?;
    bytes.split_off(..usize::from(*count)).ok_or(IdError::Damaged)
}

/// Reads the offsets of an id of version 2 or 3.
fn unpack_with_changes(bytes: &[u8]) -> Option<Vec<(u32, u64)>> {
    let (count, mut rest) = bytes.split_first()?;
    let mut offsets = Vec::new();
    for _ in 0..*count {
        offsets.push((rest.try_get_u32_le().ok()?, rest.try_get_u64_le().ok()?));
    }
    offsets.extend(unpack(rest)?);
    keep_highest(&mut offsets);
    Some(offsets)
}

/// Sorts by vbucket, and keeps the highest offset of each.
fn keep_highest(offsets: &mut Vec<(u32, u64)>) {
    offsets.sort_by_key(|(vbucket, offset)| (*vbucket, u64::MAX - offset));
    offsets.dedup_by_key(|(vbucket, _)| *vbucket);
}

/// A checksum of the patterns and key_partitions, whatever their order.
fn filter_of(open: &v1::Open) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for list in [&open.patterns, &open.key_partitions] {
        let sorted: BTreeSet<_> = list.iter().collect();
        hasher.update(&(sorted.len() as u64).to_le_bytes());
        for item in sorted {
            hasher.update(&(item.len() as u64).to_le_bytes());
            hasher.update(item);
        }
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: [u8; 16] = [7; 16];

    fn open(patterns: &[&'static str]) -> v1::Open {
        v1::Open { patterns: patterns.iter().map(|pattern| Bytes::from(*pattern)).collect(), ..v1::Open::default() }
    }

    fn id_of(offsets: impl IntoIterator<Item = (u32, u64)>) -> String {
        let mut position = Position::new(&open(&["a", "b"]));
        offsets.into_iter().for_each(|(vbucket, offset)| position.advance(vbucket, offset));
        position.id(&CLUSTER)
    }

    fn offsets_of(id: &str) -> Vec<(u32, u64)> {
        let resume = Position::resume(id.as_bytes(), &open(&["b", "a"]), 1_024).unwrap();
        assert_eq!(resume.cluster_id, CLUSTER[..]);
        resume.cursors.iter().map(|cursor| (cursor.vbucket, cursor.offset)).collect()
    }

    #[test]
    fn id_holds_the_highest_offset_of_each_vbucket() {
        let many = (0..5_000).map(|number| (number % 3, u64::from(number)));
        let id = id_of([(9, 4), (9, 3), (1, u64::MAX)].into_iter().chain(many).chain([(9, 2)]));
        assert_eq!(offsets_of(&id), [(0, 4_998), (1, u64::MAX), (2, 4_997), (9, 4)]);
    }

    #[test]
    fn short_id_expands_only_to_the_first_vbucket_beyond_the_cluster() {
        let id = id_of((0..1 << 15).map(|vbucket| (vbucket, 0)));
        assert!(id.len() < 100);
        assert_eq!(offsets_of(&id).last(), Some(&(1_024, 0)));
    }

    #[test]
    fn id_of_version_1_stays_valid() {
        assert_eq!(id_of([(3, 17), (700, (2 << 40) + 5)]), "AQcHBwcHBwcHBwcHBwcHBwcBdMISs4D_1RqAGYDmAh4Bv5GLxw");
    }

    #[test]
    fn id_of_version_2_stays_valid() {
        assert_eq!(
            offsets_of("AgcHBwcHBwcHBwcHBwcHBwcBdMISAQMAAAAUAAAAAAAAALOA_9UagBmA5gIeAQunEXM"),
            [(3, 20), (700, (2 << 40) + 5)]
        );
    }

    #[test]
    fn suffixes_stay_valid_and_a_damaged_one_is_refused() {
        let suffix = suffix_of(&[(3, 20), (700, 1)]);
        assert_eq!(suffix, ".AwAUAAAAAAAAALwCAQAAAAAAAAD2Hg");
        let id = id_of([(3, 17), (700, 5)]) + &suffix;
        assert_eq!(offsets_of(&(id.clone() + &suffix_of(&[(700, 6)]))), [(3, 20), (700, 6)]);
        let cut = (1..suffix.len()).map(|missing| id[..id.len() - missing].to_owned());
        for wrong in cut.chain([id.clone() + &suffix.repeat(SUFFIX_CHANGES_MAX / 2)]) {
            assert_eq!(Position::resume(wrong.as_bytes(), &open(&["a", "b"]), 1_024), Err(IdError::Damaged), "{wrong}");
        }
    }

    #[test]
    fn quick_id_is_exact_after_each_change() {
        let mut position = Position::new(&open(&["a", "b"]));
        let mut expected = std::collections::BTreeMap::new();
        for number in 0..100 {
            position.advance(number % 7, number.into());
            expected.insert(number % 7, u64::from(number));
            assert_eq!(offsets_of(&position.quick_id(&CLUSTER)), Vec::from_iter(expected.clone()));
        }
    }

    #[test]
    fn id_of_1024_vbuckets_fits_a_header_of_8_kib() {
        let random = |number: u32| u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24;
        let lineage = |number: u32| u64::from(number % 16).pow(6) << 40;
        let id = id_of((0..1024).map(|vbucket| (vbucket, lineage(vbucket) | random(vbucket))));
        assert!(format!("Last-Event-ID: {id}\r\n").len() <= 8 << 10, "{}", id.len());
        assert!(id_of((0..1024).map(|vbucket| (vbucket, 0))).len() < 100, "a new cluster has short ids");
    }

    #[test]
    fn id_of_another_subscription_is_refused() {
        let id = id_of([(1, 2)]);
        let narrowed = v1::Open { key_partitions: vec!["p".into()], ..open(&["a", "b"]) };
        for other in [open(&["a"]), open(&["ab"]), narrowed] {
            assert_eq!(Position::resume(id.as_bytes(), &other, 1_024), Err(IdError::OtherSubscription));
        }
    }

    #[test]
    fn every_truncation_and_every_flipped_bit_is_refused() {
        let (id, open) = (id_of([(1, 2), (5, 1 << 41)]).into_bytes(), open(&["a", "b"]));
        for len in 0..id.len() {
            assert_eq!(Position::resume(&id[..len], &open, 1_024), Err(IdError::Damaged), "{len} bytes");
        }
        for bit in 0..id.len() * 8 {
            let mut wrong = id.clone();
            wrong[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Position::resume(&wrong, &open, 1_024), Err(IdError::Damaged), "bit {bit}");
        }
    }
}
