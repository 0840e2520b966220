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
//! A lineage has the number of its first stretch: stretch `n` starts at offset `n << 40`. Take a vbucket of lineage 7,
//! with stretch 7 reserved. If it also reserves stretch 8 and then loses all copies, its next lineage is 9. The
//! vbucket's `lineage_end` is the number of its first unreserved stretch.
//!
//! Users keep offsets for longer than a cluster lives: as job ids, versions of values, and fences of locks. So a later
//! cluster must not repeat them either. The cluster id holds the time of the founding, in microseconds. The high bits of
//! that time are the first lineage. The low 38 bits are the distance of each lineage's first offset from the start of its
//! stretch. So two clusters differ even when losses have brought both to the same lineage. The id of a cluster that broky
//! 0.4 or older has founded holds no time, and both numbers are 0. Each later [generation](crate::generation) takes
//! that distance from its own founding time.
//!
//! **Invariant:** a leader assigns offsets below `lineage_base(lineage_end)` only.
//!
//! A rejected alternative is to start each lineage at `index << 40`, with the index of the raft entry that creates the
//! lineage. This overflows after 16 million entries. Also, a log of more than 2^40 messages could overlap the next
//! lineage.

use std::time::Duration;

use broky_proto::id::{ClusterId, Lineage, Offset, Token};

/// A leader reserves offsets in ranges (*stretches*) of 2^40.
pub const STRETCH_BITS: u32 = 40;

/// The exclusive upper bound of lineage numbers, 2^24. A lineage with this number would start at offset 2^64, which
/// does not fit into a `u64`. A vbucket runs out of lineages after losing all its copies about 16 million times. It
/// then stays without a leader.
pub const LINEAGE_END: Lineage = Lineage(1 << (u64::BITS - STRETCH_BITS));

/// The low bits of the founding time, which lie within a stretch. They fill at most a quarter of it, so a new lineage needs no
/// extension soon. The first lineage of new clusters rises every 3.2 days.
const PHASE_BITS: u32 = 38;
/// The founding time counts from 1 January 2025. So offsets stay below 2^53, the exact range of JavaScript, for 70 years.
/// Each re-founding uses 210 days of that.
const TIME_ZERO: Duration = Duration::from_hours(20_089 * 24);
/// A cluster id consists of 5 random bytes, 7 bytes of time, and the CRC-32 of both.
const TIME_BITS: u32 = 56;
const CHECK_BITS: u32 = 32;

/// The id of a cluster that is founded at `unix_time`.
///
/// A clock before 2025 was never set, and may show the same time at each start. The id then gets a random time of
/// lineage 0.
#[must_use]
pub fn dated_cluster_id(random: [u8; 16], unix_time: Duration) -> ClusterId {
    let micros = dated_micros(random, unix_time);
    let content = (u128::from_be_bytes(random) >> (TIME_BITS + CHECK_BITS) << TIME_BITS) | u128::from(micros);
    ClusterId(with_check(content).to_be_bytes())
}

/// The Unix time of a cluster's founding, by the clock of its founder.
#[must_use]
pub fn founded_at(cluster: ClusterId) -> Duration {
    TIME_ZERO + Duration::from_micros(founding_micros(cluster))
}

/// The time of a founding, as [`dated_cluster_id`] counts it.
pub(crate) fn dated_micros(random: [u8; 16], unix_time: Duration) -> u64 {
    let unset = u128::from_be_bytes(random) % (1 << PHASE_BITS);
    let micros = unix_time.checked_sub(TIME_ZERO).map_or(unset, |time| time.as_micros());
    u64::try_from(micros).unwrap_or(u64::MAX).min((1 << TIME_BITS) - 1)
}

/// The two parts of a founding time: a lineage, and the distance from the start of a stretch.
pub(crate) fn period_and_phase(micros: u64) -> (Lineage, u64) {
    (Lineage(micros >> PHASE_BITS), micros % (1 << PHASE_BITS))
}

/// The lineage with which the vbuckets of a cluster begin. Each later lineage follows a loss.
#[must_use]
pub fn first_lineage(cluster: ClusterId) -> Lineage {
    Lineage(founding_micros(cluster) >> PHASE_BITS)
}

/// When a cluster was founded, since the Unix epoch. `None` when its id has no time, or the founder's clock was never set.
#[must_use]
pub fn founding_time(cluster: ClusterId) -> Option<Duration> {
    (first_lineage(cluster) > Lineage(0)).then(|| TIME_ZERO + Duration::from_micros(founding_micros(cluster)))
}

/// The offset of the first message of a lineage, in a cluster without a re-founding. For any cluster, see
/// [`ClusterMap::first_offset`](crate::map::ClusterMap::first_offset).
#[must_use]
pub fn first_offset(cluster: ClusterId, lineage: Lineage) -> Offset {
    Offset(lineage_base(lineage).0.saturating_add(founding_micros(cluster) % (1 << PHASE_BITS)))
}

/// The start of a lineage's first stretch. The log of the previous lineage ends below it, and the lineage's own log
/// begins at [`first_offset`].
///
/// For [`LINEAGE_END`] and higher numbers, the result is `u64::MAX`.
#[must_use]
pub const fn lineage_base(lineage: Lineage) -> Offset {
    if lineage.0 < LINEAGE_END.0 { Offset(lineage.0 << STRETCH_BITS) } else { Offset(u64::MAX) }
}

/// The lineage that names `offset` in a log that has continued in `newest`. An older lineage that has outgrown its first
/// stretch is named by the stretch.
#[must_use]
pub fn lineage_at(offset: Offset, newest: Lineage) -> Lineage {
    newest.min(Lineage(offset.0 >> STRETCH_BITS))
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

/// The time in a cluster id. 0 for an id that is only random.
fn founding_micros(cluster: ClusterId) -> u64 {
    let id = u128::from_be_bytes(cluster.0);
    let content = id >> CHECK_BITS;
    u64::try_from(content % (1 << TIME_BITS)).ok().filter(|_| with_check(content) == id).unwrap_or(0)
}

fn with_check(content: u128) -> u128 {
    (content << CHECK_BITS) | u128::from(Token::of(&content.to_be_bytes(), &[]).0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_from_before_a_recovery_keeps_its_lineage() {
        let at = |stretch| lineage_at(lineage_base(Lineage(stretch)).plus(5), Lineage(9));
        assert_eq!([at(7), at(9), at(10)], [Lineage(7), Lineage(9), Lineage(9)]);
    }

    fn founded_after(time: Duration) -> ClusterId {
        dated_cluster_id([0xa7; 16], TIME_ZERO + time)
    }

    fn start_of(cluster: ClusterId) -> u64 {
        first_offset(cluster, first_lineage(cluster)).0
    }

    #[test]
    fn later_cluster_begins_at_least_one_offset_higher_for_each_microsecond() {
        for micros in [0, 1, (1 << PHASE_BITS) - 1, 1 << PHASE_BITS, 63_000_000_000_000] {
            let earlier = start_of(founded_after(Duration::from_micros(micros)));
            assert!(start_of(founded_after(Duration::from_micros(micros + 1_000))) >= earlier + 1_000, "{micros}");
        }
        assert!(start_of(founded_after(Duration::from_hours(70 * 366 * 24))) < 1 << 53);
        assert!(first_lineage(dated_cluster_id([0xff; 16], Duration::MAX)).0 < LINEAGE_END.0 / 2);
    }

    #[test]
    fn clusters_differ_in_the_same_later_lineage() {
        let [one, other] = [5, 6].map(|seconds| first_offset(founded_after(Duration::from_secs(seconds)), Lineage(9)));
        assert_eq!(other.since(one), 1_000_000);
        assert_eq!(extension_due(Lineage(10), other), None);
    }

    #[test]
    fn clusters_with_an_unset_clock_differ() {
        let [one, other] = [[1; 16], [2; 16]].map(|random| start_of(dated_cluster_id(random, Duration::ZERO)));
        assert!(one.abs_diff(other) > 1 << 30);
    }

    #[test]
    fn cluster_with_a_random_id_begins_at_zero() {
        for byte in 0..=u8::MAX {
            assert_eq!(start_of(ClusterId([byte; 16])), 0);
            assert_eq!(first_offset(ClusterId([byte; 16]), Lineage(3)), Offset(3 << 40));
        }
    }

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
