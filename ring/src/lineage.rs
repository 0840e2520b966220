//! Keeps the offsets of a vbucket unique, even after the vbucket has lost all its data.
//!
//! When every copy of a vbucket is lost, the vbucket starts a new, empty log. Each of these successive logs is a
//! *lineage*. If a new lineage started at offset 0, an old resume token (offset 5000) would point to unrelated messages
//! (KIP-320). So it starts above all offsets that clients can have seen.
//!
//! No surviving node knows the last offset of the lost log, and the raft log cannot carry an entry per message. So
//! leaders reserve offsets in advance through raft, and a new lineage starts at the first unreserved offset.
//!
//! A leader reserves 2^40 offsets at a time, a *stretch*. When half of the last stretch is left, the leader reserves
//! one more (`Command::ExtendLineage`). That is early enough: at a million messages a second into one vbucket, a
//! stretch lasts twelve days.
//!
//! A lineage has the number of its first stretch: lineage `n` starts at offset `n << 40`. A new vbucket has lineage 0,
//! with stretch 0 reserved. If it also reserves stretch 1 and then loses all copies, its next lineage is 2. The
//! vbucket's `lineage_end` is the number of its first unreserved stretch.
//!
//! **Invariant:** a leader assigns offsets below `lineage_base(lineage_end)` only.
//!
//! A rejected alternative is to start each lineage at `index << 40`, with the index of the raft entry that creates the
//! lineage. This overflows after 16 million entries. Also, a log of more than 2^40 messages could overlap the next
//! lineage.

use broky_proto::id::{Lineage, Offset};

/// A leader reserves offsets in ranges (*stretches*) of 2^40.
pub const STRETCH_BITS: u32 = 40;

/// The exclusive upper bound of lineage numbers, 2^24. A lineage with this number would start at offset 2^64, which
/// does not fit into a `u64`. A vbucket runs out of lineages after losing all its copies about 16 million times. It
/// then stays without a leader.
pub const LINEAGE_END: Lineage = Lineage(1 << (u64::BITS - STRETCH_BITS));

/// The first offset of a lineage. The log of the previous lineage ends below it.
///
/// For [`LINEAGE_END`] and higher numbers, the result is `u64::MAX`.
#[must_use]
pub const fn lineage_base(lineage: Lineage) -> Offset {
    if lineage.0 < LINEAGE_END.0 { Offset(lineage.0 << STRETCH_BITS) } else { Offset(u64::MAX) }
}

/// Decides whether a leader must reserve more offsets. So far, it may assign offsets below `lineage_base(reserved)`.
///
/// When `log_end` is within 2^39 offsets of this limit, returns `reserved + 1`, to propose as `end` in
/// `Command::ExtendLineage`. Returns `None` before that, or when all 64-bit offsets are already reserved.
#[must_use]
pub fn extension_due(reserved: Lineage, log_end: Offset) -> Option<Lineage> {
    let left = lineage_base(reserved).since(log_end);
    (left <= 1 << (STRETCH_BITS - 1) && reserved < LINEAGE_END).then(|| Lineage(reserved.0 + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_lineage_starts_at_zero_and_each_above_the_one_before() {
        assert_eq!(lineage_base(Lineage(0)), Offset::ZERO);
        assert_eq!(lineage_base(Lineage(1)), Offset(1 << 40));
        assert_eq!(lineage_base(Lineage(LINEAGE_END.0 - 1)), Offset(u64::MAX - ((1 << 40) - 1)));
        assert_eq!(lineage_base(LINEAGE_END), Offset(u64::MAX));
        assert_eq!(lineage_base(Lineage(u64::MAX)), Offset(u64::MAX));
    }

    #[test]
    fn extension_is_due_in_the_last_half_stretch() {
        assert_eq!(extension_due(Lineage(1), Offset(0)), None);
        assert_eq!(extension_due(Lineage(1), Offset((1 << 39) - 1)), None);
        assert_eq!(extension_due(Lineage(1), Offset(1 << 39)), Some(Lineage(2)));
        assert_eq!(extension_due(Lineage(1), Offset(1 << 41)), Some(Lineage(2)));
        assert_eq!(extension_due(LINEAGE_END, Offset(u64::MAX)), None);
    }
}
