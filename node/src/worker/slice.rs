//! Keeps a task with a long queue from stalling the other tasks of its worker, such as those of replication.
//!
//! tokio interrupts a task after a number of operations, however long they take. These queues have urgent work, so their tasks
//! cannot be deferred.

use std::time::{Duration, Instant};

use crate::threads::TURN_TIME;

/// A task runs as long as the other tasks have just run, within these bounds. So a busy worker still gives it half of its time.
const SLICE_MIN: Duration = TURN_TIME;
const SLICE_MAX: Duration = Duration::from_millis(20);

/// The time for which a task may work on its queue.
#[derive(Default)]
pub(super) struct TimeSlice {
    until: Option<Instant>,
}

impl TimeSlice {
    /// Call this between two items of the queue.
    pub(super) async fn yield_if_over(&mut self) {
        let now = Instant::now();
        if *self.until.get_or_insert(now + SLICE_MIN) <= now {
            tokio::task::yield_now().await;
            self.until = Some(Instant::now() + now.elapsed().clamp(SLICE_MIN, SLICE_MAX));
        }
    }

    /// Call this before the task waits.
    pub(super) fn end(&mut self) {
        self.until = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_task_runs_while_a_queue_never_empties() {
        let other = tokio::spawn(async {});
        let deadline = Instant::now() + Duration::from_secs(30);
        let mut slice = TimeSlice::default();
        while !other.is_finished() {
            assert!(Instant::now() < deadline);
            slice.yield_if_over().await;
        }
    }
}
