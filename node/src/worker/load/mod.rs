//! Measures who loads a worker: its connections, the users and keys of its pushes, and the holders of its values.
//!
//! A request for a report starts the measurement, which ends [`LINGER`] after the last request. At other times, a push or a
//! transfer only reads one number. Counts belong to numbered windows, and a rate covers the current and the previous one. So
//! no task visits the connections to reset them.
//!
//! **Invariant:** the memory, the size of a report and the length of a step depend on neither keys nor connections.

mod gauge;
mod heavy;
mod listing;
mod pushes;
mod report;
#[cfg(test)]
mod tests;
mod values;

use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

pub(crate) use self::gauge::Gauge;
pub(crate) use self::listing::Selection;
use self::pushes::Pushes;
pub use self::report::{ConnectionReport, LoadReport, Usage};
use super::{Clients, OwnShard};
use crate::access::Access;
use crate::threads::{Cell, lock};

const WINDOW: Duration = Duration::from_secs(3);
const LINGER: Duration = Duration::from_secs(15);

/// The measurement of one worker.
#[derive(Default)]
pub(super) struct Load {
    /// The number of the current window. Zero while no measurement runs.
    window: AtomicU64,
    /// The number of the last window of the previous measurement.
    last_window: Cell<u64>,
    /// The start of the older window.
    since: Cell<Option<Instant>>,
    asked_at: Cell<Option<Instant>>,
    /// The current and the previous window.
    pushes: Mutex<[Pushes; 2]>,
    /// The result of the latest scan of the values. `None` before the first one of a measurement.
    values: Mutex<Option<Vec<Usage>>>,
}

impl Load {
    /// Starts or prolongs the measurement. Returns whether it is new, so that the caller has to run [`Load::measure`].
    pub(super) fn ask(&self) -> bool {
        self.asked_at.set(Some(Instant::now()));
        let is_new = self.window().is_none();
        if is_new {
            self.begin();
        }
        is_new
    }

    /// Runs a measurement to its end.
    pub(super) async fn measure(&self, shard: &OwnShard, access: &Access) {
        tokio::select! {
            () = self.advance_while_asked() => {}
            () = self.keep_scanning_values(shard, access) => {}
        }
        self.end();
    }

    /// Reports the load so far. The connections name no node yet.
    pub(super) async fn report(&self, clients: &Clients, selection: &Selection) -> LoadReport {
        let mut report = listing::list(clients, selection).await;
        report.is_partial = self.elapsed() < LoadReport::MEASURING_TIME;
        for pushes in lock(&self.pushes).iter() {
            report.users.extend(pushes.users.heaviest(self.seconds()));
            report.keys.extend(pushes.keys.heaviest(self.seconds()));
        }
        match &*lock(&self.values) {
            Some(values) => report.values.clone_from(values),
            None => report.is_partial = true,
        }
        report
    }

    #[inline]
    fn window(&self) -> Option<u64> {
        Some(self.window.load(Relaxed)).filter(|window| *window > 0)
    }

    fn begin(&self) {
        // The skipped number keeps the old counts of connections out of the previous window.
        self.window.store(self.last_window.get() + 2, Relaxed);
        self.since.set(Some(Instant::now()));
    }

    async fn advance_while_asked(&self) {
        while self.asked_at.get().is_some_and(|at| at.elapsed() < LINGER) {
            let begun = Instant::now();
            tokio::time::sleep(WINDOW).await;
            self.window.fetch_add(1, Relaxed);
            self.since.set(Some(begun));
            let [current, previous] = &mut *lock(&self.pushes);
            *previous = std::mem::take(current);
        }
    }

    fn end(&self) {
        self.last_window.set(self.window.swap(0, Relaxed));
        *lock(&self.pushes) = Default::default();
        *lock(&self.values) = None;
    }

    fn elapsed(&self) -> Duration {
        self.since.get().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The divisor for rates. It has a minimum, because a single push in the first moment is no flood.
    fn seconds(&self) -> f64 {
        self.elapsed().max(LoadReport::MEASURING_TIME).as_secs_f64()
    }
}
