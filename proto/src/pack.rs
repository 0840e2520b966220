//! Packs the offsets of many vbuckets into few bits.
//!
//! An offset consists of its *stretch* (the top 24 bits, see `broky_ring::lineage`) and a low part of 40 bits. A
//! cluster has few different stretches. So the packed form has four columns: the steps between vbuckets, the different
//! stretches, the index of each offset's stretch, and the low parts.
//!
//! A column stores its length, its minimum, and each value's distance from the minimum as an exponential Golomb code.
//! The order of the code is the one that needs the fewest bits. So a low part takes at most 41 bits on average, and a
//! column of equal values takes none.

use crate::v1::{Cursor, PackedCursors};

/// The bits of a low part. Stored tokens and event ids depend on this number.
const STRETCH_BITS: u32 = 40;
/// The most vbuckets of a cluster.
const VALUES_MAX: u64 = 1 << 15;
/// The order that marks a column of equal values.
const ALL_EQUAL: u64 = 63;
const ORDER_BITS: u32 = 6;
/// No value of a column has more bits.
const VALUE_BITS_MAX: u32 = STRETCH_BITS;

impl PackedCursors {
    /// Packs cursors. `None` unless their vbuckets ascend, and lie below 32,768.
    #[must_use]
    pub fn new(cursors: &[Cursor]) -> Option<Self> {
        let is_ascending = cursors.is_sorted_by(|one, next| one.vbucket < next.vbucket);
        if !is_ascending || cursors.last().is_some_and(|last| u64::from(last.vbucket) >= VALUES_MAX) {
            return None;
        }
        let field = |value: fn(&Cursor) -> u64| {
            let pairs: Vec<_> = cursors.iter().map(|cursor| (cursor.vbucket, value(cursor))).collect();
            pack(&pairs).into()
        };
        Some(Self { offsets: field(|it| it.offset), lineages: field(|it| it.lineage), epochs: field(|it| it.epoch) })
    }

    /// The CRC-32 of the offsets.
    #[must_use]
    pub fn crc32(&self) -> u32 {
        crc32fast::hash(&self.offsets)
    }

    /// The cursors, ascending. `None` when the fields are no result of [`PackedCursors::new`].
    #[must_use]
    pub fn unpack(&self) -> Option<Vec<Cursor>> {
        let offsets = unpack(&self.offsets)?;
        let lineages = unpack(&self.lineages).filter(|it| it.len() == offsets.len())?;
        let epochs = unpack(&self.epochs).filter(|it| it.len() == offsets.len())?;
        let cursor = |(((vbucket, offset), (_, lineage)), (_, epoch))| Cursor { vbucket, lineage, epoch, offset };
        Some(offsets.into_iter().zip(lineages).zip(epochs).map(cursor).collect())
    }
}

/// Packs pairs of a vbucket and an offset. The vbuckets must ascend, and lie below 32,768.
#[must_use]
pub fn pack(offsets: &[(u32, u64)]) -> Vec<u8> {
    let mut stretches: Vec<_> = offsets.iter().map(|(_, offset)| offset >> STRETCH_BITS).collect();
    stretches.sort_unstable();
    stretches.dedup();
    let column = |value: &mut dyn FnMut(u32, u64) -> u64| -> Vec<u64> {
        offsets.iter().map(|(vbucket, offset)| value(*vbucket, *offset)).collect()
    };
    let (mut next, mut bits) = (0, Writer::default());
    bits.column(&column(&mut |vbucket, _| u64::from(vbucket - std::mem::replace(&mut next, vbucket + 1))));
    bits.column(&stretches);
    bits.column(&column(&mut |_, offset| stretches.partition_point(|it| *it < offset >> STRETCH_BITS) as u64));
    bits.column(&column(&mut |_, offset| offset & mask(STRETCH_BITS)));
    bits.finish()
}

/// Reverses [`pack`]. `None` when the bytes are no result of it.
#[must_use]
pub fn unpack(bytes: &[u8]) -> Option<Vec<(u32, u64)>> {
    let mut bits = Reader { bytes, pending: 0, count: 0 };
    let (steps, stretches, indices, lows) = (bits.column()?, bits.column()?, bits.column()?, bits.column()?);
    if steps.len() != indices.len() || steps.len() != lows.len() {
        return None;
    }
    let mut next = 0;
    let pair = |((step, index), low): ((u64, u64), u64)| {
        let vbucket = Some(next + step).filter(|vbucket| *vbucket < VALUES_MAX)?;
        next = vbucket + 1;
        let base = stretches.get(usize::try_from(index).ok()?)?.checked_mul(1 << STRETCH_BITS)?;
        Some((u32::try_from(vbucket).ok()?, base.checked_add(low)?))
    };
    steps.into_iter().zip(indices).zip(lows).map(pair).collect()
}

fn mask(bits: u32) -> u64 {
    (1 << bits) - 1
}

fn bit_len(value: u64) -> u32 {
    u64::BITS - value.leading_zeros()
}

/// Writes bits, the lowest first.
#[derive(Default)]
struct Writer {
    bytes: Vec<u8>,
    /// The `count` bits that do not fill a byte yet.
    pending: u64,
    count: u32,
}

impl Writer {
    fn column(&mut self, values: &[u64]) {
        let min = values.iter().copied().min().unwrap_or_default();
        self.code(values.len() as u64, 0);
        self.code(min, 0);
        let longest = bit_len(values.iter().copied().max().unwrap_or_default() - min);
        if longest == 0 {
            return self.put(ALL_EQUAL, ORDER_BITS);
        }
        let mut lengths = [0_u64; VALUE_BITS_MAX as usize + 1];
        for value in values {
            lengths.get_mut(bit_len(value - min) as usize).into_iter().for_each(|count| *count += 1);
        }
        let bits = |len: u32, order: u32| u64::from(if len <= order { order + 1 } else { 2 * len - order });
        let total = |order: &u32| (0..).zip(lengths).map(|(len, count)| count * bits(len, *order)).sum::<u64>();
        let order = (0..=longest).min_by_key(total).unwrap_or_default();
        self.put(order.into(), ORDER_BITS);
        values.iter().for_each(|value| self.code(value - min, order));
    }

    /// Writes a one for each bit by which the value is longer than `order`, a zero, and the value. The highest bit of a
    /// longer value is always one, and is left out.
    fn code(&mut self, value: u64, order: u32) {
        let excess = bit_len(value).saturating_sub(order);
        self.put(mask(excess), excess + 1);
        let stored = order + excess.saturating_sub(1);
        self.put(value & mask(stored), stored);
    }

    fn put(&mut self, value: u64, bits: u32) {
        self.pending |= value << self.count;
        self.count += bits;
        while self.count >= 8 {
            let [byte, ..] = self.pending.to_le_bytes();
            self.bytes.push(byte);
            (self.pending, self.count) = (self.pending >> 8, self.count - 8);
        }
    }

    fn finish(mut self) -> Vec<u8> {
        self.put(0, 7);
        self.bytes
    }
}

struct Reader<'a> {
    bytes: &'a [u8],
    /// The `count` bits that are read from `bytes`, and not taken yet.
    pending: u64,
    count: u32,
}

impl Reader<'_> {
    fn column(&mut self) -> Option<Vec<u64>> {
        let (len, min) = (self.code(0).filter(|len| *len <= VALUES_MAX)?, self.code(0)?);
        match self.take(ORDER_BITS)? {
            ALL_EQUAL => Some(vec![min; usize::try_from(len).ok()?]),
            order => (0..len).map(|_| Some(min + self.code(u32::try_from(order).ok()?)?)).collect(),
        }
    }

    fn code(&mut self, order: u32) -> Option<u64> {
        let mut len = order;
        while len <= VALUE_BITS_MAX && self.take(1)? == 1 {
            len += 1;
        }
        match len {
            _ if len > VALUE_BITS_MAX => None,
            _ if len == order => self.take(order),
            _ => Some(1 << (len - 1) | self.take(len - 1)?),
        }
    }

    fn take(&mut self, bits: u32) -> Option<u64> {
        while self.count < bits {
            self.pending |= u64::from(*self.bytes.split_off_first()?) << self.count;
            self.count += 8;
        }
        let value = self.pending & mask(bits);
        (self.pending, self.count) = (self.pending >> bits, self.count - bits);
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn offsets_round_trip(offsets in btree_map(0..1_u32 << 15, (any::<u64>(), 0..64_u32), 0..40)) {
            let offsets: Vec<_> = offsets.into_iter().map(|(vbucket, (bits, shift))| (vbucket, bits >> shift)).collect();
            prop_assert_eq!(unpack(&pack(&offsets)), Some(offsets));
        }

        #[test]
        fn cursors_round_trip(fields in btree_map(0..1_u32 << 15, any::<[u64; 3]>(), 0..40)) {
            let cursor = |(vbucket, [lineage, epoch, offset]): (u32, [u64; 3])| Cursor { vbucket, lineage, epoch, offset };
            let cursors: Vec<_> = fields.into_iter().map(cursor).collect();
            prop_assert_eq!(PackedCursors::new(&cursors).unwrap().unpack(), Some(cursors));
        }

        #[test]
        fn any_bytes_give_ascending_vbuckets_or_nothing(bytes in vec(any::<u8>(), 0..60)) {
            let offsets = unpack(&bytes).unwrap_or_default();
            prop_assert!(offsets.is_sorted_by(|one, other| one.0 < other.0));
            prop_assert_eq!(unpack(&pack(&offsets)), Some(offsets));
        }
    }

    #[test]
    fn vbucket_beyond_every_cluster_is_refused() {
        assert!(unpack(&pack(&[((1 << 15) - 1, 0)])).is_some());
        assert_eq!(unpack(&pack(&[(1 << 15, 0)])), None);
    }
}
