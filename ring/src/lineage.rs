//! Lineages: each history of a vbucket has its own range of offsets.
//!
//! When every copy of a vbucket is lost, its log starts again. If it started at 0, an old resume token (offset 5000)
//! would point to unrelated messages (KIP-320). So each history starts above all offsets that clients can have seen in
//! the previous history.
//!
//! No surviving node knows the last offset of a lost history, and the control log cannot carry an entry per message. So
//! leaders reserve ranges of offsets (*stretches*) in advance, as a sequence generator reserves ids.
//!
//! The number of a lineage sets its start: lineage `n` starts at offset `n << 40`. So a stretch is 2^40 offsets, and
//! each reserved stretch uses up one lineage number. A new vbucket has lineage 0 and one stretch. When half of the last
//! stretch is left, the leader reserves one more (`Command::ExtendLineage`). That is early enough: at a million
//! messages a second into one vbucket, a stretch lasts twelve days. The next lineage gets the first number that is not
//! reserved.
//!
//! **Invariant:** a leader assigns offsets below `lineage_base(lineage_end)` only. Hence a new lineage starts above
//! every offset of its predecessors.
//!
//! A rejected alternative is to start each lineage at `index << 40`, where `index` is that of the control-log entry
//! that begins it. This overflows after 16 million entries. Without a reservation, it also guarantees nothing for logs
//! longer than a stretch.

use broky_proto::id::{Lineage, Offset};

/// A leader reserves offsets in ranges (*stretches*) of 2^40.
pub const STRETCH_BITS: u32 = 40;

/// The first lineage number that does not exist: its offsets would need more than 64 bits. A vbucket reaches it after
/// all its copies were lost 16 million times. From then on it has no leader.
pub const LINEAGE_END: Lineage = Lineage(1 << (u64::BITS - STRETCH_BITS));

/// The first offset of a lineage. The log of the previous lineage ends below it.
///
/// For [`LINEAGE_END`] and higher numbers, the result is `u64::MAX`.
#[must_use]
pub const fn lineage_base(lineage: Lineage) -> Offset {
    if lineage.0 < LINEAGE_END.0 { Offset(lineage.0 << STRETCH_BITS) } else { Offset(u64::MAX) }
}

/// Decides whether a leader must reserve more offsets. If so, returns the `end` for `Command::ExtendLineage`. The
/// current reservation covers the offsets below `lineage_base(reserved)`.
///
/// Returns `None` while more than 2^39 reserved offsets are unused. Also returns `None` when no lineage number is left.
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
