//! The *debt* of a group with `reject`: the bytes that its gates have admitted, and that its coordinator has not read.
//!
//! These messages will need room in the backlog, so the coordinator must not grant that room again.
//!
//! Some admitted messages never arrive, for example when their leader dies. They cannot be told from those of a slow coordinator
//! while others arrive. So a debt fades only while the coordinator runs, reads, and gets nothing. Closed gates lead to that state.

use std::time::Duration;

use broky_proto::time::Timestamp;

/// A debt fades to half in the first turn after this time without arrivals. So a stall of the coordinator halves it only once.
const HALF_LIFE: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Debt {
    /// Negative when messages have arrived before their node has reported them, or when an earlier coordinator has admitted them.
    bytes: i64,
    /// The start of the present half-life.
    since: Timestamp,
}

impl Debt {
    pub(super) fn add(&mut self, admitted_bytes: u64) {
        self.bytes = self.bytes.saturating_add_unsigned(admitted_bytes);
    }

    /// Applies a turn of the coordinator. `is_reading` is false while the group takes no messages.
    pub(super) fn handle_turn(&mut self, now: Timestamp, arrived_bytes: usize, is_reading: bool) {
        if self.bytes >= 0 && (arrived_bytes > 0 || !is_reading) {
            self.since = now;
        } else if now.since(self.since) >= HALF_LIFE {
            self.bytes /= 2;
            self.since = now;
        }
        self.bytes = self.bytes.saturating_sub_unsigned(arrived_bytes as u64);
    }

    /// The bytes that all gates together may admit for a backlog with `free_bytes`.
    ///
    /// They admit nothing when the debt exceeds half of these bytes. A remnant of an allowance would keep the debt from fading.
    pub(super) fn room_bytes(&self, free_bytes: usize) -> usize {
        let bytes = usize::try_from(self.bytes).unwrap_or(0);
        if bytes > free_bytes / 2 { 0 } else { free_bytes - bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const FREE_BYTES: usize = 32 * MIB;

    fn at_ms(ms: u64) -> Timestamp {
        Timestamp::default().plus(Duration::from_millis(ms))
    }

    fn owing(bytes: usize) -> Debt {
        let mut debt = Debt::default();
        debt.add(bytes as u64);
        debt
    }

    #[test]
    fn long_flood_leaves_little_unread_at_a_slow_coordinator() {
        let (mut debt, mut unread_bytes) = (owing(0), 0);
        for round in 0..10_000 {
            let admitted_bytes = debt.room_bytes(FREE_BYTES).min(MIB);
            debt.add(admitted_bytes as u64);
            unread_bytes += admitted_bytes;
            assert!((MIB..=17 * MIB).contains(&unread_bytes), "{unread_bytes} bytes in round {round}");
            debt.handle_turn(at_ms(10 * round), MIB / 2, true);
            unread_bytes -= MIB / 2;
        }
    }

    #[test]
    fn debt_stays_while_the_group_does_not_read() {
        let mut debt = owing(20 * MIB);
        (0..100).for_each(|second| debt.handle_turn(at_ms(1_000 * second), 0, false));
        assert_eq!(debt.room_bytes(FREE_BYTES), 0);
    }

    #[test]
    fn messages_that_never_arrive_close_the_gates_briefly() {
        let mut debt = owing(20 * MIB);
        debt.handle_turn(at_ms(499), 0, true);
        assert_eq!(debt.room_bytes(FREE_BYTES), 0);
        debt.handle_turn(at_ms(500), 0, true);
        assert_eq!(debt.room_bytes(FREE_BYTES), 22 * MIB);
    }

    #[test]
    fn history_that_a_new_coordinator_reads_is_no_lasting_credit() {
        let mut debt = owing(0);
        debt.handle_turn(at_ms(0), 50 * MIB, true);
        (1..=20).for_each(|turn| debt.handle_turn(at_ms(500 * turn), 1, true));
        debt.add(17 * MIB as u64);
        assert_eq!(debt.room_bytes(FREE_BYTES), 0);
    }
}
