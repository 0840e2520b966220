//! The state that a producer's tasks share, behind one lock. It holds the lanes, and the wakers of the tasks that serve
//! them. A *lane* is a stream to one node, with its unsettled messages.
//!
//! A push takes the lock once. A lane's HTTP/2 task competes for the lock when it takes a batch to send. A push wakes
//! that task only if the task is waiting and a batch is ready, so at most once per batch. Under a light load, the push
//! sends the batch itself ([`super::direct`]).
//!
//! [`super::lane`] has the methods that a lane's tasks call.

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;
use std::time::Duration;

use broky_proto::id::ProducerId;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::answer::FlushSummary;
use super::direct::Direct;
use super::error::PushError;
use super::lane::LaneHandle;
use super::options::ProducerOptions;
use super::patience::Patience;
use super::router::{Mark, Router, Slot};
use super::throttle::OnBacklogFull;
use super::ticket::Outcomes;
use crate::backoff::random;
use crate::encode::Encoder;
use crate::sync::{lock, wake};
use crate::topology::Topology;
use crate::transport::{Life, Sending};

/// The error of a lane before its first answer.
pub(super) const NOT_REACHED: &str = "no node was reached yet";

/// The lanes (streams to nodes, with their unsettled messages) of one producer.
pub(crate) struct Lanes {
    state: Mutex<State>,
    pub(super) silence_timeout: Duration,
    /// Wakes the tasks that wait for progress: messages are settled, there is room for a push, or a lane has ended.
    progress: Notify,
    /// Wakes the task that starts a driver task for each lane. Notified when a lane is added, when a driver ends, and
    /// when the producer closes.
    pub(super) keeper: Notify,
    /// Notified when a new cluster map arrives. Tasks that wait before a retry then retry at once, because the map may
    /// name a new leader.
    pub(super) map_changed: Notify,
}

pub(super) struct State {
    pub(super) router: Router,
    pub(super) on_backlog_full: OnBacklogFull,
    /// The task state of each lane, indexed by [`Slot`].
    ports: Vec<Port>,
    /// Number of streams that the producer has opened. Each new stream gets the next number as its id. A request body
    /// compares its id with `Port::stream` to detect that its stream has ended.
    pub(super) streams: u64,
    /// Number of running driver tasks. Each lane (stream to a node) has one driver.
    drivers: usize,
}

/// The state of a lane's tasks: wakers, timestamps for timeouts, and the latest error. The lane's messages are in the
/// router.
pub(super) struct Port {
    /// Waker of the task that sends the request body. Only set while the body waits for a request.
    pub(super) parked: Option<Waker>,
    pub(super) sending: Sending,
    direct: Direct,
    pub(super) stream: u64,
    /// The start of the node's current silence, for `silence_timeout`. Set to the current time when a stream opens or
    /// an answer arrives. Also set when the lane sends a request while all earlier requests are answered.
    pub(super) heard: Instant,
    /// Whether `heard` is the time at which the lane sent its oldest unanswered request.
    pub(super) is_timed: bool,
    /// The signs of life on the connection of the stream.
    pub(super) life: Option<Arc<Life>>,
    pub(super) patience: Patience,
    /// The latest error on this stream. Messages that reach the delivery timeout fail with this reason.
    pub(super) last_error: String,
    /// Whether the driver task checks the timeouts regularly. The driver stops its checks when every message has an
    /// outcome.
    pub(super) is_ticking: bool,
    /// The time at which the driver task found every message settled. `None` before the lane was first idle. The value
    /// is outdated while `is_ticking` is true.
    pub(super) idle_since: Option<Instant>,
    /// Wakes the driver task when an idle lane gets a push, when a new map arrives, and when the producer closes.
    pub(super) driver: Arc<Notify>,
}

impl Lanes {
    pub(super) fn new(options: ProducerOptions) -> Self {
        let silence_timeout = options.silence_timeout;
        let router = Router::new(options, ProducerId(random().max(1)));
        let state = State {
            router,
            on_backlog_full: OnBacklogFull::default(),
            ports: vec![Port::new()],
            streams: 0,
            drivers: 0,
        };
        Self {
            state: Mutex::new(state),
            silence_timeout,
            progress: Notify::new(),
            keeper: Notify::new(),
            map_changed: Notify::new(),
        }
    }

    /// Appends a message to the open batch of its lane. Fails when the producer is closed, or when unsettled messages
    /// fill `in_flight_bytes_max`.
    ///
    /// Calls `handle` with the table that will hold the batch's outcomes, and the message's index in that table. From
    /// these, `handle` can create a ticket. Returns the result of `handle`, and whether a full batch was closed.
    #[inline]
    pub(super) fn append<T>(
        &self,
        message: &Encoder<'_>,
        handle: impl FnOnce(&Arc<Outcomes>, u32) -> T,
    ) -> Result<(T, bool), PushError> {
        let mut state = self.lock();
        if state.router.is_closing() {
            return Err(PushError::Closed);
        }
        if !state.router.has_room(message.field_len()) {
            self.ask_for_room(state);
            return Err(PushError::WouldBlock);
        }
        let (slot, handle, is_closed) = state.router.append(message, Instant::now, handle);
        let port = state.port(slot);
        let is_driver_asleep = !std::mem::replace(&mut port.is_ticking, true);
        let is_parked = port.parked.is_some();
        // Wake a task only in two cases:
        // - The lane was idle or is new, so a driver must start to check its timeouts.
        // - The request body is waiting, and a batch is now ready to send.
        //
        // Under load, most pushes wake no task, because the open batch waits until it is full or the previous request
        // is answered.
        if is_driver_asleep || is_parked && state.router.window(slot).has_request() {
            self.wake_for(slot, state, is_driver_asleep);
        } else {
            state.port(slot).direct.handle_push(false, Instant::now);
        }
        Ok((handle, is_closed))
    }

    /// A large message may wait until all others are settled, so the nodes must not keep their answers.
    #[cold]
    fn ask_for_room(&self, state: MutexGuard<'_, State>) {
        if state.router.live().any(|slot| state.router.window(slot).is_silent()) {
            drop(state);
            self.hurry();
        }
    }

    /// After a push, runs or wakes the lane's request body, and wakes its driver task, if they have work. For a new lane,
    /// wakes the keeper task, which starts the lane's driver.
    #[inline(never)]
    fn wake_for(&self, slot: Slot, mut state: MutexGuard<'_, State>, is_driver_asleep: bool) {
        let waker = state.unpark(slot);
        let is_lone = waker.is_some() && state.router.window(slot).has_lone_message();
        let port = state.port(slot);
        let sending = port.direct.handle_push(is_lone, Instant::now).then(|| port.sending.clone());
        let driver = is_driver_asleep.then(|| Arc::clone(&port.driver));
        let has_new_lane = state.router.has_unattended();
        drop(state);
        match (sending, waker) {
            (Some(sending), Some(waker)) => {
                sending.run(waker);
                self.lock().port(slot).direct.handle_write(Instant::now());
            }
            (_, waker) => wake(waker),
        }
        if let Some(driver) = driver {
            driver.notify_one();
        }
        if has_new_lane {
            self.keeper.notify_one();
        }
    }

    /// Calls `attempt` until it no longer fails with [`PushError::WouldBlock`]. Between two calls, waits until messages
    /// are settled.
    pub(super) async fn when_room<T>(&self, mut attempt: impl FnMut() -> Result<T, PushError>) -> Result<T, PushError> {
        loop {
            // Register for the notification before the attempt. Otherwise a notification between the attempt and the
            // wait would be lost.
            let progress = self.progress.notified();
            match attempt() {
                Err(PushError::WouldBlock) => progress.await,
                outcome => return outcome,
            }
        }
    }

    /// Waits until every message that was pushed before the call has an outcome.
    pub(super) async fn flush(&self) -> FlushSummary {
        let mut marks = self.hurry();
        self.wait_for(|state| {
            marks.retain(|mark| !state.router.is_settled(mark));
            marks.is_empty()
        })
        .await;
        self.summary()
    }

    /// Sends the open batches, and asks for the kept answers. Returns the end of each lane.
    pub(super) fn hurry(&self) -> Vec<Mark> {
        let (marks, wakers) = {
            let mut state = self.lock();
            (state.router.send_open(), state.unpark_all())
        };
        wakers.into_iter().for_each(Waker::wake);
        marks
    }

    /// Takes no more messages. The producer still sends the messages that were already pushed.
    pub(crate) fn close(&self) {
        let (wakers, drivers) = {
            let mut state = self.lock();
            state.router.close();
            state.router.send_open();
            // Also wake request bodies that have nothing to send, because they must end now.
            let wakers: Vec<Waker> = state.ports.iter_mut().filter_map(|port| port.parked.take()).collect();
            (wakers, state.drivers())
        };
        wakers.into_iter().for_each(Waker::wake);
        drivers.iter().for_each(|driver| driver.notify_one());
        self.notify_progress();
        self.keeper.notify_one();
    }

    /// Waits until every message is settled and all streams have ended. Call [`Lanes::close`] first.
    pub(crate) async fn finished(&self) -> FlushSummary {
        self.wait_for(|state| state.is_finished()).await;
        self.summary()
    }

    pub(super) fn summary(&self) -> FlushSummary {
        self.lock().router.summary()
    }

    /// Why the producer cannot send its unsettled messages now, as text. `None` while all streams send normally.
    pub(super) fn obstacle(&self) -> Option<String> {
        let state = self.lock();
        let is_stuck = |slot: &Slot| {
            let window = state.router.window(*slot);
            !window.is_empty() && !window.is_flowing()
        };
        let port = state.router.live().find(is_stuck).and_then(|slot| state.ports.get(slot.at()));
        port.map(|port| port.last_error.clone()).filter(|error| !error.is_empty())
    }

    /// The rejection that names the group, while a full backlog slows a lane.
    pub(super) fn back_pressure(&self) -> Option<PushError> {
        let state = self.lock();
        state.router.live().find_map(|slot| state.router.window(slot).back_pressure().cloned())
    }

    async fn wait_for(&self, mut is_met: impl FnMut(&State) -> bool) {
        loop {
            let progress = self.progress.notified();
            if is_met(&self.lock()) {
                return;
            }
            progress.await;
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn notify_progress(&self) {
        self.progress.notify_waiters();
    }
}

/// Methods for the keeper, the task that starts a driver task for each stream ([`super::keeper`]).
impl Lanes {
    /// Returns the lanes (streams to nodes) without a driver task. The caller must start a driver for each of them.
    pub(super) fn take_unattended(self: &Arc<Self>) -> Vec<LaneHandle> {
        let mut state = self.lock();
        let slots = state.router.take_unattended();
        state.drivers += slots.len();
        slots.into_iter().map(|slot| LaneHandle::new(self, slot, Arc::clone(&state.port(slot).driver))).collect()
    }

    /// Records that a driver (the task that keeps one stream open) has ended.
    pub(super) fn handle_driver_end(&self) {
        self.lock().drivers -= 1;
        self.notify_progress();
        self.keeper.notify_one();
    }

    /// Applies a newer cluster map.
    pub(super) fn handle_map(&self, map: &Topology) {
        let drivers = {
            let mut state = self.lock();
            state.router.handle_map(map, Instant::now());
            state.drivers()
        };
        // Wake each driver, so that it checks whether its lane (stream to a node) is still needed.
        drivers.iter().for_each(|driver| driver.notify_one());
        self.map_changed.notify_waiters();
    }

    /// Whether the producer is closed and has nothing left to do.
    pub(super) fn is_finished(&self) -> bool {
        self.lock().is_finished()
    }
}

impl State {
    /// Returns the task state of a lane. Creates the state on first use.
    #[inline]
    #[expect(clippy::indexing_slicing, reason = "the port was made if there was none")]
    pub(super) fn port(&mut self, slot: Slot) -> &mut Port {
        if slot.at() >= self.ports.len() {
            self.add_ports(slot);
        }
        &mut self.ports[slot.at()]
    }

    #[cold]
    fn add_ports(&mut self, slot: Slot) {
        self.ports.resize_with(slot.at() + 1, Port::new);
    }

    /// Takes the waker of the task that sends a lane's requests. The caller must wake that task. Returns `Some` only if
    /// the task is waiting and now has work: a request to send, or a stream to end.
    pub(super) fn unpark(&mut self, slot: Slot) -> Option<Waker> {
        let is_wanted = self.router.window(slot).has_request() || self.router.is_over(slot);
        if is_wanted { self.port(slot).parked.take() } else { None }
    }

    /// Does the same as [`State::unpark`] for every lane (stream to a node).
    pub(super) fn unpark_all(&mut self) -> Vec<Waker> {
        let live: Vec<Slot> = self.router.live().collect();
        live.into_iter().filter_map(|slot| self.unpark(slot)).collect()
    }

    /// Removes a lane (stream to a node). Returns the waker of its request body.
    pub(super) fn remove(&mut self, slot: Slot) -> Option<Waker> {
        self.router.remove(slot);
        std::mem::replace(self.port(slot), Port::new()).parked
    }

    fn drivers(&self) -> Vec<Arc<Notify>> {
        self.ports.iter().map(|port| Arc::clone(&port.driver)).collect()
    }

    fn is_finished(&self) -> bool {
        self.router.is_closing() && self.drivers == 0 && !self.router.has_unattended()
    }
}

impl Port {
    fn new() -> Self {
        Self {
            parked: None,
            sending: Sending::default(),
            direct: Direct::default(),
            stream: 0,
            heard: Instant::now(),
            is_timed: false,
            life: None,
            patience: Patience::default(),
            last_error: NOT_REACHED.to_owned(),
            is_ticking: false,
            idle_since: None,
            driver: Arc::default(),
        }
    }
}

impl std::fmt::Debug for Lanes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lanes").field("summary", &self.summary()).finish_non_exhaustive()
    }
}
