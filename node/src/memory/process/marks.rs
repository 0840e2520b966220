//! Decides what a measurement of the process' memory means.
//!
//! The marks lie within a *margin* below the limit. Three quarters of it stay free for the program's code, and for the work that is
//! under way when clients begin to wait.

use super::Pressure;

/// The margin is a twelfth of the limit, but at least this much with one node thread, and at most a quarter of the limit.
const MARGIN_BYTES_MIN: usize = 56 << 20;
/// Each further thread can be decoding a request when clients begin to wait. Up to eight threads count.
const THREAD_BYTES: usize = 8 << 20;
const THREADS_MAX: usize = 8;
/// A byte of traffic is assumed to allocate at most this many bytes.
const GROWTH_MAX: usize = 16;
/// The bounds of the traffic between two measurements.
const TRAFFIC_BYTES_MIN: usize = 128 << 10;
const TRAFFIC_BYTES_MAX: usize = 16 << 20;

/// The marks for one limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Marks {
    limit_bytes: usize,
    margin_bytes: usize,
}

impl Marks {
    pub(super) fn of(limit_bytes: usize, threads: usize) -> Self {
        let least_bytes = MARGIN_BYTES_MIN + THREAD_BYTES * (threads.clamp(1, THREADS_MAX) - 1);
        Self { limit_bytes, margin_bytes: (limit_bytes / 12).max(least_bytes).min(limit_bytes / 4) }
    }

    /// The mark that lies so many eighths of the margin below the limit.
    fn mark_bytes(self, eighths: usize) -> usize {
        self.limit_bytes - self.margin_bytes / 8 * eighths
    }

    /// Whether a process of this size must return memory to the system.
    pub(super) fn needs_room(self, used_bytes: usize) -> bool {
        used_bytes > self.mark_bytes(8)
    }

    /// Whether one long step of a shard could take a process of this size to the limit.
    pub(super) fn is_near(self, used_bytes: usize) -> bool {
        used_bytes > self.mark_bytes(16)
    }

    pub(super) fn pressure(self, used_bytes: usize) -> Pressure {
        if used_bytes > self.mark_bytes(6) {
            Pressure::Critical
        } else if used_bytes > self.mark_bytes(7) {
            Pressure::High
        } else {
            Pressure::None
        }
    }

    /// The memory that the shards may use from now on. They use `shard_bytes` of the process' `used_bytes`.
    ///
    /// The ceiling aims below the first mark, so that the allocator can keep some memory. It falls only above that mark, because
    /// a lower measurement includes such memory.
    pub(super) fn ceiling_bytes(self, used_bytes: usize, shard_bytes: usize, before_bytes: usize) -> usize {
        let fitting = (self.mark_bytes(9) + shard_bytes).saturating_sub(used_bytes);
        if self.needs_room(used_bytes) { fitting.min(before_bytes) } else { fitting.max(before_bytes) }
    }

    /// The traffic that cannot take the process beyond its last mark.
    pub(super) fn traffic_bytes(self, used_bytes: usize) -> usize {
        (self.mark_bytes(6).saturating_sub(used_bytes) / GROWTH_MAX).clamp(TRAFFIC_BYTES_MIN, TRAFFIC_BYTES_MAX)
    }
}

/// The memory that the shards may take whatever their ceiling, and do not use yet. Buffers must not take it.
///
/// The history keeps half of its room, and several shards also keep their reserve. That makes nine sixteenths of `--memory`.
pub(super) fn unused_floor_bytes(memory_bytes: usize, shard_bytes: usize) -> usize {
    (memory_bytes / 16 * 9).saturating_sub(shard_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn history_gives_way_before_clients_wait() {
        let marks = Marks::of(256 * MIB, 1);
        let state = |mib| (marks.needs_room(mib * MIB), marks.pressure(mib * MIB));
        let expected =
            [(false, Pressure::None), (true, Pressure::None), (true, Pressure::High), (true, Pressure::Critical)];
        assert_eq!([200, 201, 208, 215].map(state), expected);
    }

    #[test]
    fn ceiling_falls_by_the_excess_once_and_returns_with_the_room() {
        let marks = Marks::of(256 * MIB, 1);
        let ceiling = |used, shards, before| marks.ceiling_bytes(used * MIB, shards * MIB, before * MIB) / MIB;
        assert_eq!(ceiling(198, 184, 208), 208, "the process is below the first mark");
        assert_eq!(ceiling(206, 184, 208), 171);
        assert_eq!(ceiling(206, 184, 171), 171, "the shards have not evicted yet");
        assert_eq!(ceiling(197, 171, 171), 171, "the allocator keeps some memory");
        assert_eq!(ceiling(181, 171, 171), 183);
        assert_eq!(ceiling(900, 194, 194), 0);
    }

    #[test]
    fn buffers_leave_an_empty_history_its_floor() {
        assert_eq!([0, 179, 400].map(|mib| unused_floor_bytes(448 * MIB, mib * MIB) / MIB), [252, 73, 0]);
    }

    #[test]
    fn more_threads_get_a_wider_margin() {
        let margin = |(limit, threads)| Marks::of(limit * MIB, threads).margin_bytes / MIB;
        assert_eq!([(256, 1), (256, 4), (256, 64), (512, 64), (2_048, 64)].map(margin), [56, 64, 64, 112, 170]);
    }

    #[test]
    fn measurements_come_sooner_near_the_limit() {
        let marks = Marks::of(1_536 * MIB, 1);
        assert_eq!([0, 1_408, 1_500].map(|mib| marks.traffic_bytes(mib * MIB)), [16 * MIB, 2 * MIB, 128 << 10]);
    }
}
