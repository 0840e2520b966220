//! [`Queue`]: the calls that enqueue, find, cancel, count and take the jobs of one group.

use std::future::IntoFuture as _;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use broky_client::{Cancellation, Enqueue, Enqueued, GroupBuilder, JobCounts, Jobs};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString, PyTuple, PyTzInfo};

use crate::client::Connection;
use crate::convert::{ToPython, data_list, record, timeout};
use crate::failure::Failure;
use crate::group::{self, Member};
use crate::lease;
use crate::message::outgoing;
use crate::operation::Operation;
use crate::options::{Keyword, keywords};
use crate::runtime::Guarded;

/// The name of a group, and a client for its calls.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct Queue {
    pub(crate) name: String,
    pub(crate) connection: Guarded<Arc<Connection>>,
    pub(crate) member: OnceLock<Guarded<GroupBuilder>>,
}

/// The option `_resend` of an enqueue. It makes a further enqueue of an unconfirmed job safe.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct Resend(broky_client::Resend);

#[pymethods]
impl Resend {
    #[new]
    fn new() -> Self {
        Self(broky_client::Resend::default())
    }
}

#[pymethods]
impl Queue {
    fn create(&self, patterns: &Bound<'_, PyAny>, options: &Bound<'_, PyDict>) -> PyResult<Operation> {
        let connection = self.connection()?;
        let builder = connection.client.create_queue(&self.name).patterns(data_list("patterns", patterns)?);
        group::change(connection, builder, options)
    }

    /// Joins the group, and creates it as a queue if it is missing. All calls join as one member, because the group may have
    /// given jobs to an attempt that seemed to fail.
    fn join(&self, patterns: &Bound<'_, PyAny>, options: &Bound<'_, PyDict>) -> PyResult<Operation> {
        let connection = self.connection()?;
        let patterns = data_list("patterns", patterns)?;
        let new = || Guarded::new(connection.runtime, connection.client.group(&self.name, patterns).queue());
        let builder = self.member.get_or_init(new).with(GroupBuilder::clone)?;
        Member::join(connection, builder, options)
    }

    fn delete(&self) -> PyResult<Operation> {
        let name = self.name.clone();
        self.spawn(|connection, _| async move { Ok(connection.client.delete_group(name).await?) })
    }

    fn enqueue(&self, payload: &Bound<'_, PyAny>, options: &Bound<'_, PyDict>) -> PyResult<Operation> {
        let job = self.new_job(payload, options)?;
        let sent = self.connection.with(|_| job.send_directly())?;
        let connection = self.connection()?;
        Ok(Operation::local(connection.runtime, async move {
            let _keeps_client_open = connection;
            Ok(sent.await?)
        }))
    }

    /// Sends no job if one of them has a wrong argument.
    fn enqueue_many(&self, jobs: Vec<(Bound<'_, PyAny>, Bound<'_, PyDict>)>) -> PyResult<Operation> {
        let jobs =
            jobs.iter().map(|(payload, options)| self.new_job(payload, options)).collect::<PyResult<Vec<_>>>()?;
        let sent: Vec<_> = self.connection.with(|_| jobs.into_iter().map(Enqueue::into_future).collect())?;
        self.spawn(|_, _| async move {
            let mut outcomes = Vec::with_capacity(sent.len());
            for job in sent {
                outcomes.push(job.await.map_err(Failure::from));
            }
            Ok(outcomes)
        })
    }

    fn job(&self, name: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let name = Keyword::new("name", name).text()?;
        self.spawn(|_, jobs| async move { Ok(jobs.get(name).await?) })
    }

    fn cancel(&self, name: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let name = Keyword::new("name", name).text()?;
        self.spawn(|_, jobs| async move { Ok(jobs.cancel(name).await?) })
    }

    fn counts(&self, stale: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let is_stale = Keyword::new("stale", stale).flag()?;
        self.spawn(|_, jobs| async move { Ok(if is_stale { jobs.stale() } else { jobs }.counts().await?) })
    }

    fn take(&self, limit: Option<&Bound<'_, PyAny>>) -> PyResult<Operation> {
        let wait = timeout(limit)?.unwrap_or(Duration::MAX);
        self.spawn(|connection, jobs| lease::take(connection, jobs, wait))
    }
}

impl Queue {
    fn connection(&self) -> Result<Arc<Connection>, Failure> {
        self.connection.with(Arc::clone)
    }

    /// Runs a call on the background thread.
    fn spawn<T, F>(&self, call: impl FnOnce(Arc<Connection>, Jobs) -> F) -> PyResult<Operation>
    where
        T: ToPython,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let connection = self.connection()?;
        let work = call(Arc::clone(&connection), connection.client.jobs(&self.name));
        Ok(Operation::spawn(connection.runtime, async move {
            let _keeps_client_open = connection;
            work.await
        }))
    }

    /// Reads the arguments of an enqueue.
    fn new_job(&self, payload: &Bound<'_, PyAny>, options: &Bound<'_, PyDict>) -> PyResult<Enqueue> {
        let py = payload.py();
        let of_message = PyDict::new(py);
        let mut key = PyString::new(py, "").into_any();
        let mut of_job = Vec::new();
        for option in keywords(options)? {
            match option.name.as_str() {
                "key" => key = option.value,
                "partition" | "key_partition" if of_message.contains("partition")? => {
                    return Err(option.invalid("is one too many: give either partition or key_partition"));
                }
                "partition" | "key_partition" => of_message.set_item("partition", option.value)?,
                "headers" | "ttl" | "delay" | "due" | "priority" | "uid" | "producer_time_ns" => {
                    of_message.set_item(option.name, option.value)?;
                }
                _ => of_job.push(option),
            }
        }
        let message = outgoing(&key, payload, Some(&of_message))?;
        with_job_options(self.connection()?.client.enqueue_message(&self.name, message), &of_job)
    }
}

impl ToPython for Enqueued {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let enqueued = record(py, "Enqueued", (self.id.to_string(), self.outcome.name()))?;
        let times = self.next_due().flat_map(|time| time.duration_since(UNIX_EPOCH));
        let times = times.map(|time| record(py, "utc_time", (time.as_millis(),))).collect::<PyResult<Vec<_>>>()?;
        if !times.is_empty() {
            enqueued.setattr(py, "next_due", PyTuple::new(py, times)?)?;
        }
        Ok(enqueued)
    }
}

impl ToPython for Cancellation {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        record(py, "Cancellation", (self.name(),))
    }
}

impl ToPython for JobCounts {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Self { waiting, scheduled, running, dead, members, backlog_bytes, backlog_max_bytes, .. } = self;
        record(py, "JobCounts", (waiting, scheduled, running, dead, members, backlog_bytes, backlog_max_bytes))
    }
}

fn with_job_options(mut job: Enqueue, options: &[Keyword<'_>]) -> PyResult<Enqueue> {
    let find = |name: &str| options.iter().find(|option| option.name == name);
    for option in options {
        job = match option.name.as_str() {
            "name" => job.name(option.text()?),
            "replace" | "create" if !option.flag()? => job,
            "replace" => job.replace(),
            "create" => job.create(),
            "window" => job.window(window(option)?),
            "every" if find("cron").is_some() => {
                return Err(option.invalid("is one too many: give either every or cron"));
            }
            "every" => job.every(option.duration()?),
            "cron" => job.cron(option.text()?, find("zone").map(zone).transpose()?.unwrap_or_default()),
            "zone" if find("cron").is_none() => return Err(option.invalid("needs cron")),
            "zone" => job,
            "_resend" => job.resend(option.value.cast::<Resend>()?.get().0.clone()),
            _ => return Err(option.unexpected()),
        };
    }
    Ok(job)
}

/// The Rust client would shorten a longer window in silence.
fn window(option: &Keyword<'_>) -> PyResult<Duration> {
    let window = option.duration()?;
    u32::try_from(window.as_millis()).map_err(|_| PyValueError::new_err("window must be at most 49 days"))?;
    Ok(window)
}

/// The text of a `ZoneInfo` is its name.
fn zone(option: &Keyword<'_>) -> PyResult<String> {
    if option.value.is_instance_of::<PyTzInfo>() { option.value.str()?.extract() } else { option.text() }
}
