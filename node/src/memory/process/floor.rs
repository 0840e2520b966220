//! Decides when the history gives up a part of its floor.
//!
//! The history keeps half of its room, so that a burst of heavy clients costs subscribers little. But values and queues can keep
//! the process under pressure for good, and light clients would then be refused. So the floor sinks while a pressure lasts
//! or recurs: a refused crowd ends the pressure at once, and causes it again with its next attempt.
//!
//! It sinks in steps, because groups and subscribers store their positions after each quarter of the log. It stays above that quarter.

use std::time::{Duration, Instant};

/// A step takes an eighth of the memory from which the shards derive their floor.
const STEPS_MAX: usize = 3;
/// Each step needs pressure for this long.
const SINK_AFTER: Duration = Duration::from_millis(500);
/// A shorter pause does not interrupt a pressure.
const RECURS_WITHIN: Duration = Duration::from_secs(5);
/// One step returns after so long without pressure.
const RISE_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Floor {
    steps: usize,
    /// The latest measurement with pressure.
    pressed_at: Option<Instant>,
    /// The latest step, or the start of the latest pressure.
    since: Instant,
}

impl Floor {
    pub(super) fn new(now: Instant) -> Self {
        Self { steps: 0, pressed_at: None, since: now }
    }

    /// Handles a measurement. Returns whether the floor has moved.
    pub(super) fn handle_pressure(&mut self, now: Instant, is_pressed: bool) -> bool {
        let pause = self.pressed_at.map_or(Duration::MAX, |at| now.duration_since(at));
        if is_pressed {
            self.pressed_at = Some(now);
            if pause > RECURS_WITHIN {
                self.since = now;
            }
        }
        let lasted = now.duration_since(self.since);
        self.steps = match is_pressed {
            true if lasted >= SINK_AFTER && self.steps < STEPS_MAX => self.steps + 1,
            false if lasted.min(pause) >= RISE_AFTER && self.steps > 0 => self.steps - 1,
            true | false => return false,
        };
        self.since = now;
        true
    }

    /// The part of `memory_bytes` from which the shards derive their floor.
    pub(super) fn fitting_bytes(&self, memory_bytes: usize) -> usize {
        memory_bytes - memory_bytes / 8 * self.steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_sinks_only_under_lasting_or_recurring_pressure_and_returns_slowly() {
        let mut now = Instant::now();
        let mut floor = Floor::new(now);
        let mut after = |milliseconds: u64, is_pressed| {
            for _ in 0..milliseconds / 100 {
                now += Duration::from_millis(100);
                floor.handle_pressure(now, is_pressed);
            }
            floor.fitting_bytes(80)
        };
        assert_eq!([after(400, true), after(6_000, false), after(400, true)], [80; 3]);
        assert_eq!([after(2_000, false), after(100, true), after(9_000, true)], [80, 70, 50]);
        assert_eq!([after(29_000, false), after(2_000, false), after(900_000, false)], [50, 60, 80]);
    }
}
