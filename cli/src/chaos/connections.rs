//! The connections of the user's command: the faults that hit only them, and their report.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broky_proxy::{Guest, Proxy};
use serde::Serialize;

use super::silence::{Meter, Sample};
use crate::verify::lock;
use crate::verify::timeline::millis;

const SAMPLE_PERIOD: Duration = Duration::from_millis(100);

/// Clones share the connections.
#[derive(Clone)]
pub(super) struct Connections(Arc<Mutex<State>>);

#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Summary {
    pub(super) connections: u64,
    /// Whether the command has had a connection since the first fault.
    pub(super) tested: bool,
    pub(super) longest_silence_ms: u64,
    /// The number of the fault that has caused that silence, or 0.
    pub(super) longest_silence_fault: u64,
}

/// The treatment of new connections.
#[derive(Clone, Copy, Default)]
pub(super) enum Admission {
    #[default]
    Open,
    WithoutAnswers,
    Refused,
}

#[derive(Default)]
struct State {
    open: Vec<Connection>,
    admission: Admission,
    blocked: Option<usize>,
    has_faults: bool,
    /// The traffic of each node since the latest fault.
    recent_bytes: Vec<u64>,
    summary: Summary,
}

struct Connection {
    guest: Guest,
    meter: Meter,
    /// The number of the latest fault that has silenced it.
    fault: u64,
    is_hung: bool,
}

impl Connections {
    /// Without a proxy, no connection ever appears.
    pub(super) fn new(proxy: Option<&Proxy>, nodes: usize) -> Self {
        let state = Arc::new(Mutex::new(State { recent_bytes: vec![0; nodes], ..State::default() }));
        let connections = Self(state.clone());
        if let Some(proxy) = proxy {
            proxy.receive_guests(move |guest| lock(&state).admit(guest));
        }
        connections
    }

    pub(super) async fn keep_sampling(&self) -> Infallible {
        loop {
            tokio::time::sleep(SAMPLE_PERIOD).await;
            lock(&self.0).sample(Instant::now());
        }
    }

    pub(super) fn summary(&self) -> Summary {
        lock(&self.0).summary
    }

    /// Notes a fault at a node, or at all. Returns the number of open connections there.
    pub(super) fn note_fault(&self, node: Option<usize>) -> usize {
        let mut state = lock(&self.0);
        state.has_faults = true;
        state.summary.tested |= !state.open.is_empty();
        state.working(node).count()
    }

    /// The node `planned`, unless the command uses another one clearly more.
    pub(super) fn aim(&self, planned: usize) -> usize {
        let state = lock(&self.0);
        let usable = || state.recent_bytes.iter().copied().enumerate().filter(|(at, _)| Some(*at) != state.blocked);
        let Some((busiest, most)) = usable().max_by_key(|(_, bytes)| *bytes) else { return planned };
        if usable().any(|(at, bytes)| at == planned && bytes >= most - most / 8) { planned } else { busiest }
    }

    /// Measures the silence that this fault causes at a node, or at all.
    pub(super) fn measure(&self, node: Option<usize>, fault: u64) {
        for connection in lock(&self.0).working(node) {
            connection.meter.handle_fault(Instant::now());
            connection.fault = fault;
        }
    }

    pub(super) fn note_healed(&self) {
        let mut state = lock(&self.0);
        state.recent_bytes.fill(0);
        state.working(None).for_each(|connection| connection.meter.handle_healing());
    }

    /// Applies to the open connections too.
    pub(super) fn set_admission(&self, admission: Admission) {
        let mut state = lock(&self.0);
        state.admission = admission;
        state.working(None).for_each(|connection| admission.apply(&connection.guest));
    }

    /// Silences the open connections to a node for the rest of the run.
    pub(super) fn hang(&self, node: usize) {
        for connection in lock(&self.0).working(Some(node)) {
            connection.guest.hold_requests();
            connection.guest.hold_answers();
            connection.is_hung = true;
        }
    }

    /// Refuses the connections to a node for the rest of the run.
    pub(super) fn block(&self, node: usize) {
        let mut state = lock(&self.0);
        state.blocked = Some(node);
        state.working(Some(node)).for_each(|connection| connection.guest.reset());
    }
}

impl Admission {
    fn apply(self, guest: &Guest) {
        match self {
            Self::Open => {}
            Self::WithoutAnswers => guest.hold_answers(),
            Self::Refused => guest.reset(),
        }
    }
}

impl State {
    fn admit(&mut self, guest: Guest) {
        let admission = if self.blocked == Some(guest.node) { Admission::Refused } else { self.admission };
        admission.apply(&guest);
        self.summary.connections += 1;
        self.summary.tested |= self.has_faults;
        self.open.push(Connection { guest, meter: Meter::default(), fault: 0, is_hung: false });
    }

    /// No later fault touches a hung connection, because its reset would rescue a program without time-outs.
    fn working(&mut self, node: Option<usize>) -> impl Iterator<Item = &mut Connection> {
        self.open.iter_mut().filter(move |it| !it.is_hung && node.is_none_or(|node| it.guest.node == node))
    }

    fn sample(&mut self, now: Instant) {
        self.open.retain_mut(|Connection { guest, meter, fault, is_hung }| {
            let requests = guest.requests();
            let answers = guest.answers();
            let before = meter.latest();
            let sample = Sample {
                sent_bytes: requests.bytes_taken,
                answered_bytes: answers.bytes_taken,
                received_bytes: answers.bytes,
                is_closed: requests.ends_taken > 0,
            };
            if let Some(bytes) = self.recent_bytes.get_mut(guest.node) {
                *bytes += sample.sent_bytes - before.sent_bytes + sample.received_bytes - before.received_bytes;
            }
            let silence_ms = meter.handle_sample(now, sample).map_or(0, millis);
            if silence_ms > self.summary.longest_silence_ms {
                self.summary.longest_silence_ms = silence_ms;
                self.summary.longest_silence_fault = *fault;
            }
            if *is_hung && sample.is_closed {
                guest.reset();
            }
            requests.connections_open > 0
        });
    }
}
