//! Decides when a push writes its request *directly*, instead of waking the task of the request body.
//!
//! A direct write saves a switch of tasks, and often one of threads. But it would split a burst of pushes, which that task
//! sends as one batch. So a lane writes directly only after a series of *lone* pushes: each is small, finds nothing
//! unsent, and can be sent at once.
//!
//! After a direct write, the next push of a burst also finds nothing unsent. Only its time shows the burst.

use std::time::Duration;

use tokio::time::Instant;

/// The number of lone pushes before the first direct write.
const SERIES_MIN: u8 = 4;
/// A push that follows a direct write within this time belongs to a burst. A write takes about as long.
const PAUSE_MIN: Duration = Duration::from_micros(10);

/// The latest pushes of one lane.
#[derive(Default)]
pub(super) struct Direct {
    /// The number of lone pushes in a row.
    series: u8,
    written_at: Option<Instant>,
}

impl Direct {
    /// Returns whether this push should write directly.
    #[inline]
    pub(super) fn handle_push(&mut self, is_lone: bool, now: impl FnOnce() -> Instant) -> bool {
        let continues = is_lone && self.written_at.take().is_none_or(|at| now() >= at + PAUSE_MIN);
        self.series = if continues { self.series.saturating_add(1) } else { 0 };
        self.series > SERIES_MIN
    }

    /// Records the end of a direct write.
    pub(super) fn handle_write(&mut self, now: Instant) {
        self.written_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of direct writes for bursts of these sizes.
    fn direct_writes(bursts: impl IntoIterator<Item = usize>) -> usize {
        let mut direct = Direct::default();
        let mut now = Instant::now();
        let mut writes = 0;
        for pushes in bursts {
            now += PAUSE_MIN;
            let mut is_all_sent = true;
            for _ in 0..pushes {
                is_all_sent = direct.handle_push(is_all_sent, || now);
                if is_all_sent {
                    direct.handle_write(now);
                    writes += 1;
                }
            }
        }
        writes
    }

    #[test]
    fn lone_pushes_write_directly() {
        assert_eq!(direct_writes([1; 1_000]), 1_000 - usize::from(SERIES_MIN));
    }

    #[test]
    fn only_the_first_burst_after_lone_pushes_is_split() {
        for size in [2, 20, 200] {
            assert_eq!(direct_writes([1; 10].into_iter().chain([size; 100])), direct_writes([1; 10]) + 1);
        }
    }
}
