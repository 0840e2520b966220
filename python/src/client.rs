//! [`Client`]: connects, starts all other calls, and closes the open clients when the interpreter exits.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broky_client::{ClientBuilder, ClientTls, PushNumbers, TokenFile};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use tokio::sync::watch;

use crate::convert::{data_list, duration, owned_data, to_python_as_is, wrong_type};
use crate::failure::Failure;
use crate::group::{self, Member};
use crate::listing::{PAGE_JOBS, job_id, select};
use crate::lock::Lock;
use crate::message::{Message, Outgoing, outgoing};
use crate::operation::Operation;
use crate::options::{Keyword, keywords};
use crate::producer::Producer;
use crate::queue::Queue;
use crate::runtime::{Guarded, Runtime};
use crate::subscription::{self, Subscription, selection};
use crate::tokens::{self, TokenRequests};
use crate::topology::{Topology, TopologyWatch};

/// A close waits at most this long for the settlements of taken jobs. Other threads may keep adding some.
const SETTLING_WAIT_MAX: Duration = Duration::from_secs(5);

/// A client of the Rust client library.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct Client(Guarded<Arc<Connection>>);

/// The client that a [`Client`] shares with its producers, subscriptions and members. The last of them closes it.
pub(crate) struct Connection {
    pub(crate) runtime: &'static Runtime,
    pub(crate) client: broky_client::Client,
    tokens: Weak<tokens::Open>,
    /// Each open settlement of a taken job holds a receiver of this channel.
    pub(crate) settling: watch::Sender<()>,
}

/// The paths of the CA's certificate, and of the client's certificate and key.
type TlsFiles = (PathBuf, Option<(PathBuf, PathBuf)>);

to_python_as_is!(Client, usize, u64);

/// Connects to a cluster.
#[pyfunction]
pub(crate) fn connect(
    addresses: Vec<String>,
    tls: Option<TlsFiles>,
    token: Option<String>,
    token_file: Option<PathBuf>,
    token_requests: Option<&TokenRequests>,
    options: &Bound<'_, PyDict>,
) -> PyResult<Operation> {
    let (mut builder, is_lazy) = builder(options)?;
    builder = builder.addresses(addresses);
    if let Some(token) = token {
        builder = builder.token(token).map_err(Failure::config)?;
    }
    let (mut builder, tokens) = match token_requests {
        Some(requests) => requests.attach(builder)?,
        None => (builder, Weak::new()),
    };
    let runtime = Runtime::current()?;
    Ok(Operation::spawn(runtime, async move {
        if let Some(path) = token_file {
            let file = TokenFile::open(path).map_err(|error| Failure::config(format!("token_file {error}")))?;
            builder = builder.token_file(file);
        }
        if let Some(files) = tls {
            let tls = match files {
                (ca, Some((certificate, key))) => ClientTls::with_identity(ca, certificate, key),
                (ca, None) => ClientTls::new(ca),
            };
            builder = builder.tls(tls.map_err(Failure::config)?);
        }
        let client = if is_lazy { builder.connect_lazily()? } else { builder.connect().await? };
        let connection = Arc::new(Connection { runtime, client, tokens, settling: watch::Sender::new(()) });
        runtime.connections.add(&connection);
        Ok(Client(Guarded::new(runtime, connection)))
    }))
}

/// Closes all clients, and waits at most `seconds` for them. The result is the number of pushes without an outcome.
/// `None` if this process has no clients.
#[pyfunction]
pub(crate) fn finish(seconds: f64) -> Option<Operation> {
    let runtime = Runtime::running()?;
    Some(Operation::spawn(runtime, async move {
        runtime.connections.live().iter().for_each(|connection| connection.close_in_background());
        let _ = tokio::time::timeout(Duration::from_secs_f64(seconds), runtime.closed()).await;
        let pipelines = runtime.pipelines.live();
        pipelines.iter().for_each(|pipeline| pipeline.log_failure());
        Ok(pipelines.iter().map(|pipeline| pipeline.unsettled()).sum::<usize>())
    }))
}

#[pymethods]
impl Client {
    fn producer(&self, options: &Bound<'_, PyDict>) -> PyResult<Producer> {
        Producer::start(&self.0, options)
    }

    fn push_batch(&self, batch: &Bound<'_, PyAny>, numbers: Option<(u64, u32, u64)>) -> PyResult<Operation> {
        let read = |item: Bound<'_, PyAny>| match item.cast::<Outgoing>() {
            Ok(message) => Ok(message.get().0.clone()),
            Err(_) => Err(wrong_type("each message", "broky.Outgoing", &item)),
        };
        let messages = batch.try_iter()?.map(|item| read(item?)).collect::<PyResult<Vec<_>>>()?;
        let numbers = numbers.map(push_numbers).transpose()?;
        self.spawn(|connection| async move {
            let outcomes = match numbers {
                Some(numbers) => connection.client.push_numbered(numbers, &messages).await?,
                None => connection.client.push(&messages).await?,
            };
            Ok(outcomes.into_iter().map(|outcome| outcome.map_err(Failure::from)).collect::<Vec<_>>())
        })
    }

    fn subscribe(&self, patterns: &Bound<'_, PyAny>, options: &Bound<'_, PyDict>) -> PyResult<Operation> {
        Subscription::open(self.connection()?, patterns, options)
    }

    fn values(
        &self,
        patterns: &Bound<'_, PyAny>,
        partitions: Option<&Bound<'_, PyAny>>,
        stale: &Bound<'_, PyAny>,
    ) -> PyResult<Operation> {
        let is_stale = Keyword::new("stale", stale).flag()?;
        let options = selection(patterns, partitions)?;
        self.spawn(|connection| async move { subscription::values(&connection.client, options, is_stale).await })
    }

    fn group(
        &self,
        name: &Bound<'_, PyAny>,
        patterns: &Bound<'_, PyAny>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Operation> {
        let connection = self.connection()?;
        let builder = connection.client.group(group_name(name)?, data_list("patterns", patterns)?);
        Member::join(connection, builder, options)
    }

    fn create_group(
        &self,
        name: &Bound<'_, PyAny>,
        patterns: &Bound<'_, PyAny>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Operation> {
        let connection = self.connection()?;
        let builder = connection.client.create_group(group_name(name)?, data_list("patterns", patterns)?);
        group::change(connection, builder, options)
    }

    fn update_group(
        &self,
        name: &Bound<'_, PyAny>,
        patterns: &Bound<'_, PyAny>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Operation> {
        let connection = self.connection()?;
        let builder = connection.client.update_group(group_name(name)?).patterns(data_list("patterns", patterns)?);
        group::change(connection, builder, options)
    }

    fn seek_group(&self, name: &Bound<'_, PyAny>, to: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let (name, to) = (group_name(name)?, group::seek_target(to)?);
        self.spawn(|connection| async move { Ok(connection.client.seek_group(name, to).await?) })
    }

    fn jobs(&self, name: &Bound<'_, PyAny>, options: &Bound<'_, PyDict>, start: Option<String>) -> PyResult<Operation> {
        let jobs = select(self.connection()?.client.jobs(group_name(name)?), options)?;
        let start = start.map(job_id).transpose()?;
        self.spawn(|_| async move { Ok(jobs.page(start, PAGE_JOBS).await?) })
    }

    fn change_jobs(&self, name: &Bound<'_, PyAny>, options: &Bound<'_, PyDict>, delete: bool) -> PyResult<Operation> {
        let jobs = select(self.connection()?.client.jobs(group_name(name)?), options)?;
        self.spawn(|_| async move { Ok(if delete { jobs.delete().await? } else { jobs.retry().await? }) })
    }

    fn queue(&self, name: &Bound<'_, PyAny>) -> PyResult<Queue> {
        Ok(Queue {
            name: group_name(name)?,
            connection: Guarded::new(self.0.runtime, self.connection()?),
            member: std::sync::OnceLock::new(),
        })
    }

    fn value(
        &self,
        key: &Bound<'_, PyAny>,
        partition: Option<&Bound<'_, PyAny>>,
        stale: &Bound<'_, PyAny>,
    ) -> PyResult<Operation> {
        let is_stale = Keyword::new("stale", stale).flag()?;
        let key = owned_data("key", key)?;
        let partition = partition.map(|it| owned_data("partition", it)).transpose()?.unwrap_or_default();
        self.spawn(|connection| async move {
            let client = &connection.client;
            Ok(if is_stale {
                client.stale_value(key, partition).await?
            } else {
                client.value_in(key, partition).await?
            })
        })
    }

    fn set_value(
        &self,
        key: &Bound<'_, PyAny>,
        payload: &Bound<'_, PyAny>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Operation> {
        let message = outgoing(key, payload, Some(options))?;
        self.spawn(|connection| async move { Ok(connection.client.set_value(message).await?.0) })
    }

    fn lock(&self, key: &Bound<'_, PyAny>, lease: &Bound<'_, PyAny>, wait: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let key = owned_data("key", key)?;
        let lease = duration("lease", lease)?;
        let wait = duration("wait", wait)?;
        if !(100..=86_400_000).contains(&lease.as_millis()) {
            return Err(PyValueError::new_err("lease must lie between 0.1 seconds and a day"));
        }
        self.spawn(|connection| Lock::take(connection, key, lease, wait))
    }

    fn request(
        &self,
        key: &Bound<'_, PyAny>,
        payload: &Bound<'_, PyAny>,
        timeout: &Bound<'_, PyAny>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Operation> {
        let (message, timeout) = (outgoing(key, payload, Some(options))?, duration("timeout", timeout)?);
        self.spawn(|connection| async move { Ok(connection.client.request(message).timeout(timeout).await?) })
    }

    fn reply(&self, request: &Message, payload: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let (request, payload) = (request.0.clone(), owned_data("payload", payload)?);
        self.spawn(|connection| async move { Ok(connection.client.reply(request.view(), payload).await?) })
    }

    fn reply_error(&self, request: &Message, reason: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let (request, reason) =
            (request.0.clone(), String::from_utf8_lossy(&owned_data("reason", reason)?).into_owned());
        self.spawn(|connection| async move { Ok(connection.client.reply_error(request.view(), reason).await?) })
    }

    fn topology(&self) -> PyResult<Operation> {
        self.spawn(|connection| async move { Ok(Topology(Arc::new(connection.client.topology().await?))) })
    }

    fn watch_topology(&self) -> PyResult<TopologyWatch> {
        Ok(self.0.with(TopologyWatch::start)??)
    }

    fn close(&self) -> PyResult<Operation> {
        let connection = self.connection()?;
        Ok(Operation::closing(self.0.runtime, async move {
            connection.close().await;
            connection.tokens.upgrade().inspect(|tokens| tokens.close());
        }))
    }
}

impl Client {
    fn connection(&self) -> Result<Arc<Connection>, Failure> {
        self.0.with(Arc::clone)
    }

    /// Runs a call on the background thread.
    fn spawn<T, F>(&self, call: impl FnOnce(Arc<Connection>) -> F) -> PyResult<Operation>
    where
        T: crate::convert::ToPython,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        Ok(Operation::spawn(self.0.runtime, call(self.connection()?)))
    }
}

impl Connection {
    fn close_in_background(&self) {
        self.runtime.spawn_closing(self.close());
    }

    fn close(&self) -> impl Future<Output = ()> + use<> {
        let client = self.client.clone();
        let settling = self.settling.clone();
        async move {
            let _ = tokio::time::timeout(SETTLING_WAIT_MAX, settling.closed()).await;
            client.close().await;
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close_in_background();
    }
}

/// Reads the options of `connect`. Returns the builder, and whether the client connects only at its first use.
fn builder(options: &Bound<'_, PyDict>) -> PyResult<(ClientBuilder, bool)> {
    let (mut builder, mut is_lazy) = (ClientBuilder::default(), false);
    for option in keywords(options)? {
        match option.name.as_str() {
            "lazy" => is_lazy = option.flag()?,
            "name" => builder = builder.name(option.text()?),
            "zone" => builder = builder.zone(option.text()?),
            "connect_timeout" => builder = builder.connect_timeout(option.duration()?),
            "stream_window_bytes" => builder = builder.stream_window_bytes(option.number()?),
            "streams_per_connection" => builder = builder.streams_per_connection(option.number()?),
            "backoff" => {
                let (first, max) = duration_pair(&option)?;
                builder = builder.backoff(first, max);
            }
            "keep_alive" => {
                let (interval, timeout) = duration_pair(&option)?;
                builder = builder.keep_alive(interval, timeout);
            }
            _ => return Err(option.unexpected()),
        }
    }
    Ok((builder, is_lazy))
}

fn duration_pair(option: &Keyword<'_>) -> PyResult<(Duration, Duration)> {
    let Keyword { name, value } = option;
    let (first, second) = value.extract().map_err(|_| wrong_type(name, "a tuple of two durations", value))?;
    Ok((duration(name, &first)?, duration(name, &second)?))
}

fn push_numbers((producer_id, epoch, sequence): (u64, u32, u64)) -> PyResult<PushNumbers> {
    let producer_id = NonZeroU64::new(producer_id).ok_or_else(|| PyValueError::new_err("producer_id must not be 0"))?;
    Ok(PushNumbers { producer_id, epoch, sequence })
}

fn group_name(name: &Bound<'_, PyAny>) -> PyResult<String> {
    Keyword::new("the group's name", name).text()
}
