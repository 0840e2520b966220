//! [`Job`]: a message of a consumer group, which Python must settle.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use broky_client::{GroupMessage, JobId, Received};
use pyo3::exceptions::asyncio::CancelledError;
use pyo3::exceptions::{PyBaseException, PyKeyboardInterrupt, PySystemExit, PyValueError};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyString;
use slab::Slab;

use crate::convert::{ToPython, duration};
use crate::failure::Failure;
use crate::group::Membership;
use crate::lease::Lease;
use crate::message::Message;
use crate::runtime::{Guarded, Runtime, lock};

/// A message of a consumer group. Settle it with `with job:`, `async with job:`, or one of the methods.
///
/// The block acks the job at its end, and nacks it after an exception. Ctrl-C, `sys.exit` and a cancellation use no attempt.
/// While the block runs, the client extends the ack
/// deadline. The first settlement counts. No method waits: settlements are sent in the background. A job that is
/// garbage-collected without a settlement is nacked.
#[pyclass(frozen, extends = Message, module = "broky")]
pub(crate) struct Job {
    /// The number of deliveries of this message to members of the group, this one included.
    #[pyo3(get)]
    attempt: u32,
    /// The epoch of the coordinator that delivered the message. It rises with each new coordinator. 0 after `take`.
    #[pyo3(get)]
    coordinator_epoch: u64,
    timed_out: AtomicBool,
    /// `None` once the job is settled.
    claim: Guarded<Mutex<Option<Claim>>>,
}

/// A job that is not a Python object yet. If a cancellation drops it, it uses no attempt.
pub(crate) struct Taken {
    received: Received,
    attempt: u32,
    coordinator_epoch: u64,
    runtime: &'static Runtime,
    claim: Claim,
}

/// The unsettled messages that Python has taken from a member. The member's credit limits their number.
#[derive(Default)]
pub(crate) struct Jobs(Slab<Held>);

struct Held {
    message: GroupMessage,
    /// Whether the background thread extends the deadline.
    is_running: bool,
}

/// The right to settle a job. Dropping it settles the job in the way that `settle` says.
struct Claim {
    holder: Holder,
    settle: Settle,
    error: String,
}

enum Holder {
    /// A membership, and the job's key in its [`Jobs`].
    Member(Arc<Membership>, usize),
    Taker(Box<Lease>),
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Settle {
    Ack,
    Nack(std::time::Duration),
    Postpone(std::time::Duration),
    DeadLetter,
}

const RELEASE: Settle = Settle::Postpone(std::time::Duration::ZERO);
const NACK: Settle = Settle::Nack(std::time::Duration::ZERO);

#[pymethods]
impl Job {
    /// The id in lists of jobs, and in the result of an enqueue.
    #[getter]
    fn id(this: &Bound<'_, Self>) -> String {
        let message = &this.as_super().get().0;
        JobId::new(message.vbucket(), message.offset()).to_string()
    }

    /// Whether `work` has failed this run for the queue's `time_limit`. The handler should then return.
    #[getter]
    fn timed_out(&self) -> bool {
        self.timed_out.load(Ordering::Relaxed)
    }

    /// Fails the run for its time limit, and returns the text of the failure.
    fn _time_out(&self, py: Python<'_>, limit_ms: u64) -> PyResult<String> {
        let error = format!("the run has exceeded its time limit of {:?}", std::time::Duration::from_millis(limit_ms));
        self.settle(NACK, Some(&PyString::new(py, &error)))?;
        self.timed_out.store(true, Ordering::Relaxed);
        Ok(error)
    }

    /// Announces the work on a reserved job. Returns false if the job is settled, or if its member may have lost it.
    fn _begin(&self) -> PyResult<bool> {
        Ok(self.claim.with(|claim| match lock(claim).as_ref().map(|claim| &claim.holder) {
            Some(Holder::Member(membership, key)) => lock(&membership.jobs).held(*key).message.begin(),
            Some(Holder::Taker(_)) => true,
            None => false,
        })?)
    }

    /// Reports that the job is done. The group does not deliver it again.
    fn ack(&self) -> PyResult<()> {
        Ok(self.settle(Settle::Ack, None)?)
    }

    /// Returns the job to the group, which delivers it again: after its back-off, or after `delay` seconds.
    /// `error` is a text or an exception that says why the job has failed.
    #[pyo3(signature = (delay=None, *, error=None))]
    fn nack(&self, delay: Option<&Bound<'_, PyAny>>, error: Option<&Bound<'_, PyAny>>) -> PyResult<()> {
        let delay = delay.map(|delay| duration("delay", delay)).transpose()?;
        Ok(self.settle(delay.map_or(NACK, Settle::Nack), error)?)
    }

    /// Returns the job to the group for `delay` seconds, without using an attempt.
    fn postpone(&self, delay: &Bound<'_, PyAny>) -> PyResult<()> {
        let delay = duration("delay", delay)?;
        u32::try_from(delay.as_millis()).map_err(|_| PyValueError::new_err("delay must be at most 49 days"))?;
        Ok(self.settle(Settle::Postpone(delay), None)?)
    }

    /// Gives the job up. It stays with the group as a dead letter, or goes to the group's `dead_letter_key`.
    #[pyo3(signature = (*, error=None))]
    fn dead_letter(&self, error: Option<&Bound<'_, PyAny>>) -> PyResult<()> {
        Ok(self.settle(Settle::DeadLetter, error)?)
    }

    /// Restarts the ack deadline, once.
    fn extend(&self) -> PyResult<()> {
        Ok(self.change(Holder::extend)?)
    }

    /// Lets the client extend the ack deadline until the job is settled, as a `with` block does. That needs no GIL.
    fn keep_alive(&self) -> PyResult<()> {
        Ok(self.change(Holder::keep_alive)?)
    }

    fn __enter__(this: Bound<'_, Self>) -> PyResult<Bound<'_, Self>> {
        this.get().keep_alive()?;
        Ok(this)
    }

    #[pyo3(signature = (kind, error, _traceback, /))]
    fn __exit__(
        &self,
        kind: &Bound<'_, PyAny>,
        error: &Bound<'_, PyAny>,
        _traceback: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        if kind.is_none() {
            self.ack()
        } else if !is_interrupt(error) {
            self.nack(None, Some(error))
        } else {
            Ok(self.settle(RELEASE, None)?)
        }
    }

    fn __aenter__(this: Bound<'_, Self>) -> PyResult<Bound<'_, PyAny>> {
        ready(Self::__enter__(this)?.as_any())
    }

    #[pyo3(signature = (kind, error, traceback, /))]
    fn __aexit__<'py>(
        &self,
        kind: &Bound<'py, PyAny>,
        error: &Bound<'py, PyAny>,
        traceback: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.__exit__(kind, error, traceback)?;
        ready(kind.py().None().bind(kind.py()))
    }
}

impl Job {
    fn settle(&self, settle: Settle, error: Option<&Bound<'_, PyAny>>) -> Result<(), Failure> {
        let error = error.map(describe).unwrap_or_default();
        self.claim.with(|claim| {
            if let Some(mut claim) = lock(claim).take() {
                claim.settle = settle;
                claim.error = error;
                if settle != RELEASE && matches!(&claim.holder, Holder::Member(membership, _) if membership.has_ended())
                {
                    tracing::warn!("a job is settled after its member has closed, so it runs again; use drain()");
                }
            }
        })
    }

    /// Does nothing if the job is settled.
    fn change(&self, change: impl FnOnce(&mut Holder)) -> Result<(), Failure> {
        self.claim.with(|claim| {
            if let Some(claim) = &mut *lock(claim) {
                change(&mut claim.holder);
            }
        })
    }
}

impl Holder {
    fn extend(&mut self) {
        match self {
            Self::Member(membership, key) => lock(&membership.jobs).held(*key).message.extend(),
            Self::Taker(lease) => lease.extend(),
        }
    }

    fn keep_alive(&mut self) {
        match self {
            Self::Member(membership, key) => lock(&membership.jobs).held(*key).is_running = true,
            Self::Taker(lease) => lease.keep_alive(),
        }
    }
}

impl Taken {
    pub(crate) fn new(membership: &Arc<Membership>, message: GroupMessage) -> Self {
        let (received, attempt, epoch) = (message.received().clone(), message.attempt(), message.coordinator_epoch());
        let key = lock(&membership.jobs).0.insert(Held { message, is_running: membership.keeps_alive });
        let claim = Claim::new(Holder::Member(Arc::clone(membership), key));
        Self { received, attempt, coordinator_epoch: epoch.0, runtime: membership.connection.runtime, claim }
    }

    pub(crate) fn leased(lease: Lease) -> Self {
        let job = lease.taken.job();
        Self {
            received: job.message.clone(),
            attempt: job.attempt,
            coordinator_epoch: 0,
            runtime: lease.connection.runtime,
            claim: Claim::new(Holder::Taker(Box::new(lease))),
        }
    }
}

impl ToPython for Taken {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Self { received, attempt, coordinator_epoch, runtime, mut claim } = self;
        claim.settle = NACK;
        let job = Job {
            attempt,
            coordinator_epoch,
            timed_out: AtomicBool::new(false),
            claim: Guarded::new(runtime, Mutex::new(Some(claim))),
        };
        Ok(Py::new(py, PyClassInitializer::from(Message(received)).add_subclass(job))?.into_any())
    }
}

impl Jobs {
    pub(crate) fn extend_running(&self) {
        self.0.iter().filter(|(_, held)| held.is_running).for_each(|(_, held)| held.message.extend());
    }

    fn held(&mut self, key: usize) -> &mut Held {
        self.0.get_mut(key).unwrap_or_else(|| unreachable!("only the drop of its claim removes job {key}"))
    }
}

impl Claim {
    fn new(holder: Holder) -> Self {
        Self { holder, settle: RELEASE, error: String::new() }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let message = match &mut self.holder {
            Holder::Member(membership, key) => lock(&membership.jobs).0.remove(*key).message,
            Holder::Taker(lease) => return lease.settle(self.settle, std::mem::take(&mut self.error)),
        };
        match self.settle {
            Settle::Ack => message.ack(),
            Settle::Nack(delay) => message.with_error(&self.error).nack_after(delay),
            Settle::Postpone(delay) => message.postpone(delay),
            Settle::DeadLetter => message.with_error(&self.error).dead_letter(),
        }
    }
}

/// An awaitable that returns `value` at once.
fn ready<'py>(value: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    static READY: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    READY.import(value.py(), "broky._loop", "ready")?.call1((value,))
}

/// A text, or an exception with its class.
fn describe(error: &Bound<'_, PyAny>) -> String {
    let text = error.str().map(|text| text.to_string_lossy().into_owned()).unwrap_or_default();
    match error.get_type().name() {
        Ok(class) if error.is_instance_of::<PyBaseException>() => format!("{class}: {text}"),
        Ok(_) | Err(_) => text,
    }
}

/// Whether an exception ends the worker, and says nothing about its job.
fn is_interrupt(error: &Bound<'_, PyAny>) -> bool {
    error.is_instance_of::<PyKeyboardInterrupt>()
        || error.is_instance_of::<PySystemExit>()
        || error.is_instance_of::<CancelledError>()
        || error.get_type().name().is_ok_and(|name| name == "GreenletExit")
}
