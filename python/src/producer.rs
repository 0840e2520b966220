//! [`Producer`] and [`Ticket`]: pipelined pushes.
//!
//! Python programs rarely look at tickets, and errors must not pass silently. So a producer keeps a ticket for each
//! unsettled push. `flush` raises the first failure, and the interpreter's exit reports the unsettled pushes.

use std::sync::{Arc, Mutex};

use broky_client::{Acks, AsMessage, MessageRef, OnBacklogFull, ProducerOptions, PushError};
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::client::Connection;
use crate::convert::{ToPython as _, data, to_python_as_is};
use crate::failure::Failure;
use crate::message::outgoing;
use crate::operation::{Operation, without_yield};
use crate::options::keywords;
use crate::runtime::{Guarded, Runtime, lock};
use crate::source::Turn;

/// The smallest number of kept tickets at which a producer removes the settled ones.
const SWEEP_TICKETS_MIN: usize = 1024;

/// A producer of the Rust client.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct Producer(Guarded<Owner>);

/// The outcome of a pipelined push. In asyncio, await the ticket. Dropping it does not cancel the push.
#[pyclass(frozen, module = "broky")]
pub(crate) struct Ticket(Guarded<broky_client::Ticket>);

/// The state of a producer. It outlives the Python object until all pushes are settled.
pub(crate) struct Pipeline {
    connection: Arc<Connection>,
    producer: broky_client::Producer,
    /// Whether `flush` and `close` raise the failures of pipelined pushes.
    is_checked: bool,
    kept: Mutex<Kept>,
    turn: Turn,
}

struct Owner(Arc<Pipeline>);

#[derive(Default)]
struct Kept {
    /// Each ticket, and whether `flush` must raise its failure. At most twice as many as were unsettled at the last sweep.
    tickets: Vec<(broky_client::Ticket, bool)>,
    sweep_at: usize,
    /// The first failure that Python has not seen.
    failure: Option<PushError>,
}

to_python_as_is!(Ticket);

impl Producer {
    pub(crate) fn start(client: &Guarded<Arc<Connection>>, stated: &Bound<'_, PyDict>) -> PyResult<Self> {
        let (mut options, mut on_backlog_full, mut is_checked) =
            (ProducerOptions::default(), OnBacklogFull::Wait, true);
        for option in keywords(stated)? {
            match option.name.as_str() {
                "acks" => {
                    let choices = [("committed", Acks::Committed), ("leader", Acks::Leader), ("none", Acks::None)];
                    options.acks = option.choice(&choices)?;
                }
                "on_backlog_full" => {
                    on_backlog_full = option.choice(&[
                        ("wait", OnBacklogFull::Wait),
                        ("wait_forever", OnBacklogFull::WaitForever),
                        ("fail_all", OnBacklogFull::FailAll),
                        ("fail_one", OnBacklogFull::FailOne),
                    ])?;
                }
                "check" => is_checked = option.flag()?,
                "positions" => options.want_positions = option.flag()?,
                "delivery_timeout" => options.delivery_timeout = option.duration()?,
                "silence_timeout" => options.silence_timeout = option.duration()?,
                "batch_bytes_max" => options.batch_bytes_max = option.number()?,
                "in_flight_bytes_max" => options.in_flight_bytes_max = option.number()?,
                "message_bytes_max" => options.message_bytes_max = option.number()?,
                "unanswered_requests_max" => options.unanswered_requests_max = option.number()?,
                _ => return Err(option.unexpected()),
            }
        }
        let pipeline = client.with(|connection| {
            let producer = connection.client.producer_with(options)?;
            producer.on_backlog_full(on_backlog_full);
            let (connection, kept, turn) = (Arc::clone(connection), Mutex::default(), Turn::default());
            Ok::<_, Failure>(Arc::new(Pipeline { connection, producer, is_checked, kept, turn }))
        })??;
        client.runtime.pipelines.add(&pipeline);
        Ok(Self(Guarded::new(client.runtime, Owner(pipeline))))
    }

    fn pipeline(&self) -> Result<Arc<Pipeline>, Failure> {
        self.0.with(|owner| Arc::clone(&owner.0))
    }
}

#[pymethods]
impl Producer {
    /// Pushes without waiting. Returns `None` if the caller must use `push`.
    fn try_push(
        &self,
        key: &Bound<'_, PyAny>,
        payload: &Bound<'_, PyAny>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Option<Ticket>> {
        let push = |message: &dyn AsMessage| {
            self.0.with(|Owner(pipeline)| match pipeline.turn.lasts().then(|| pipeline.producer.try_push(message)) {
                Some(Ok(ticket)) => Ok(Some(pipeline.keep(ticket, pipeline.is_checked))),
                Some(Err(PushError::WouldBlock)) | None => Ok(None),
                Some(Err(error)) => Err(Failure::from(error)),
            })?
        };
        Ok(match options.is_empty() {
            true => push(&MessageRef::new(data("key", key)?.as_bytes(), data("payload", payload)?.as_bytes()))?,
            false => push(&outgoing(key, payload, Some(options))?)?,
        })
    }

    /// Waits for room, and pushes. If the operation is cancelled, the message is not pushed.
    fn push(
        &self,
        key: &Bound<'_, PyAny>,
        payload: &Bound<'_, PyAny>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Operation> {
        let (pipeline, message) = (self.pipeline()?, outgoing(key, payload, Some(options))?);
        Ok(Operation::local(self.0.runtime, async move {
            pipeline.turn.renew().await;
            let ticket = without_yield(pipeline.producer.push(message)).await?;
            Ok(pipeline.keep(ticket, pipeline.is_checked))
        }))
    }

    /// Pushes, and waits for the outcome.
    fn send(
        &self,
        key: &Bound<'_, PyAny>,
        payload: &Bound<'_, PyAny>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Operation> {
        let (pipeline, message) = (self.pipeline()?, outgoing(key, payload, Some(options))?);
        Ok(Operation::local(self.0.runtime, async move {
            let ticket = without_yield(pipeline.producer.push(message)).await?;
            pipeline.keep(ticket.clone(), false);
            Ok(ticket.await?)
        }))
    }

    fn flush(&self) -> PyResult<Operation> {
        let pipeline = self.pipeline()?;
        Ok(Operation::local(self.0.runtime, async move {
            let summary = pipeline.producer.flush().await;
            pipeline.check().map(|()| summary)
        }))
    }

    fn close(&self) -> PyResult<Operation> {
        let pipeline = self.pipeline()?;
        Ok(Operation::local(self.0.runtime, async move {
            let summary = pipeline.producer.close_shared().await;
            pipeline.check().map(|()| summary)
        }))
    }

    fn summary(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.0.with(|owner| owner.0.producer.summary())?.to_python(py)
    }

    fn obstacle(&self) -> PyResult<Option<String>> {
        Ok(self.0.with(|owner| owner.0.producer.obstacle())?)
    }

    fn back_pressure(&self) -> PyResult<Option<String>> {
        Ok(self.0.with(|owner| owner.0.producer.back_pressure())?.map(|error| error.to_string()))
    }
}

#[pymethods]
impl Ticket {
    /// Whether the push has an outcome.
    fn done(&self) -> PyResult<bool> {
        Ok(self.0.with(|ticket| ticket.outcome().is_some())?)
    }

    /// Blocks until the push has an outcome. Returns the receipt, or raises a `PushError`.
    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Operation::wait(&Bound::new(py, self.outcome()?)?)
    }

    fn __await__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        py.import("broky._loop")?.call_method1("wait", (self.outcome()?,))?.call_method0("__await__")
    }
}

impl Ticket {
    fn outcome(&self) -> Result<Operation, Failure> {
        let ticket = self.0.with(Clone::clone)?;
        Ok(Operation::local(self.0.runtime, async move { Ok(ticket.await?) }))
    }
}

impl Pipeline {
    /// The number of pushes without an outcome.
    pub(crate) fn unsettled(&self) -> usize {
        let mut kept = lock(&self.kept);
        kept.sweep();
        kept.tickets.len()
    }

    /// Logs the failure that no `flush` has raised, if there is one.
    pub(crate) fn log_failure(&self) {
        if let Some(error) = self.take_failure() {
            tracing::warn!(%error, "a push failed, and its producer was neither flushed nor closed");
        }
    }

    fn runtime(&self) -> &'static Runtime {
        self.connection.runtime
    }

    fn keep(&self, ticket: broky_client::Ticket, is_checked: bool) -> Ticket {
        let mut kept = lock(&self.kept);
        if kept.tickets.len() >= kept.sweep_at {
            kept.sweep();
        }
        kept.tickets.push((ticket.clone(), is_checked));
        Ticket(Guarded::new(self.runtime(), ticket))
    }

    fn check(&self) -> Result<(), Failure> {
        self.take_failure().map_or(Ok(()), |error| Err(error.into()))
    }

    fn take_failure(&self) -> Option<PushError> {
        let mut kept = lock(&self.kept);
        kept.sweep();
        kept.failure.take()
    }
}

impl Kept {
    /// Removes the settled tickets, and records the first failure.
    fn sweep(&mut self) {
        self.tickets.retain(|(ticket, is_checked)| {
            let Some(outcome) = ticket.outcome() else { return true };
            if *is_checked && self.failure.is_none() {
                self.failure = outcome.err();
            }
            false
        });
        self.sweep_at = SWEEP_TICKETS_MIN.max(2 * self.tickets.len());
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let pipeline = Arc::clone(&self.0);
        self.0.runtime().spawn_closing(async move {
            pipeline.producer.close_shared().await;
            pipeline.log_failure();
        });
    }
}
