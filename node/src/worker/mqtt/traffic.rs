//! Shares the counters of each worker's broker with the other workers, for the figures under `$SYS/`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use broky_mqtt::Figures;

/// The MQTT traffic of a node.
pub(crate) struct Traffic {
    started: Instant,
    workers: Box<[Counters]>,
}

/// Only one worker writes this cache line.
#[derive(Default)]
#[repr(align(128))]
struct Counters([AtomicU64; 3]);

impl Traffic {
    pub(crate) fn new(workers: usize) -> Self {
        Self { started: Instant::now(), workers: (0..workers).map(|_| Counters::default()).collect() }
    }

    /// `counts` is the result of [`Broker::traffic`](broky_mqtt::Broker::traffic).
    pub(super) fn publish(&self, worker: usize, counts: [u64; 3]) {
        let own = self.workers.get(worker).into_iter().flat_map(|it| &it.0);
        own.zip(counts).for_each(|(counter, count)| counter.store(count, Ordering::Relaxed));
    }

    pub(super) fn figures(&self) -> Figures {
        let sum =
            |at: usize| self.workers.iter().filter_map(|it| it.0.get(at)).map(|it| it.load(Ordering::Relaxed)).sum();
        Figures {
            uptime: self.started.elapsed(),
            connections: sum(0),
            received_messages: sum(1),
            sent_messages: sum(2),
        }
    }
}
