//! [`Subscription`], and the retained values.
//!
//! Python takes messages one by one from the Rust subscription, with no queue in between. So the resume token is always
//! the position after the last message that Python has received.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_client::{
    CallError, Event, Loss, OnSlow, Outage, Received, ResumeToken, Start, SubscribeError, SubscribeOptions,
    SubscriptionStats,
};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};

use crate::client::Connection;
use crate::convert::{ToPython as _, data_list, timeout, to_python_as_is};
use crate::failure::Failure;
use crate::message::Message;
use crate::operation::Operation;
use crate::options::{Keyword, keywords};
use crate::runtime::{Guarded, lock};
use crate::source::Source;

/// [`values`] fails when no value arrives for this long.
const VALUES_SILENCE_MAX: Duration = Duration::from_secs(15);

/// A subscription of the Rust client.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct Subscription(Guarded<Arc<Reader>>);

struct Reader {
    /// Keeps the client open.
    _connection: Arc<Connection>,
    source: Source<broky_client::Subscription>,
    /// The position and the counters at the time of `close`.
    last: Mutex<(Option<ResumeToken>, Counters)>,
}

/// The counters of a subscription, and its number of expired messages.
type Counters = (SubscriptionStats, u64);

/// The keyword arguments of `subscribe`.
struct Settings {
    options: SubscribeOptions,
    name: Option<String>,
    is_latest: bool,
    is_stale: bool,
    until: Option<Until>,
    follows_new_clusters: bool,
}

#[derive(Clone)]
enum Until {
    Now,
    Token(ResumeToken),
}

to_python_as_is!(Subscription);

impl Subscription {
    pub(crate) fn open(
        connection: Arc<Connection>,
        patterns: &Bound<'_, PyAny>,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Operation> {
        let (settings, runtime) = (Settings::read(patterns, options)?, connection.runtime);
        Ok(Operation::spawn(runtime, async move {
            let source = Source::new("subscription", settings.open(&connection.client).await?);
            Ok(Self(Guarded::new(
                runtime,
                Arc::new(Reader { _connection: connection, source, last: Mutex::default() }),
            )))
        }))
    }

    /// Reads from the open subscription. `None` once it is closed.
    fn read<T>(&self, read: impl FnOnce(&broky_client::Subscription) -> T) -> Result<Option<T>, Failure> {
        self.0.with(|reader| reader.source.stream().as_ref().map(read))
    }
}

#[pymethods]
impl Subscription {
    /// The next message. Returns `None` if the caller must use `receive`.
    fn take(&self) -> PyResult<Option<Message>> {
        let taken = self.0.with(|reader| reader.source.take()?.map(|event| message(reader, event)).transpose())??;
        Ok(taken.map(Message))
    }

    fn receive(&self, limit: Option<&Bound<'_, PyAny>>) -> PyResult<Operation> {
        let (reader, limit) = (self.0.with(Arc::clone)?, timeout(limit)?);
        Ok(Operation::local(self.0.runtime, async move { message(&reader, reader.source.next(limit).await?) }))
    }

    /// The next message, and the other messages of its delivery.
    fn receive_batch(&self, limit: Option<&Bound<'_, PyAny>>) -> PyResult<Operation> {
        let (reader, limit) = (self.0.with(Arc::clone)?, timeout(limit)?);
        Ok(Operation::local(self.0.runtime, async move {
            reader.source.end_turn();
            let mut messages = vec![message(&reader, reader.source.next(limit).await?)?];
            let buffered = reader.source.stream().as_ref().map_or(0, broky_client::Subscription::buffered);
            messages.reserve(buffered);
            for _ in 0..buffered {
                messages.extend(reader.source.poll()?.map(|event| message(&reader, event)).transpose()?);
            }
            Ok(messages)
        }))
    }

    fn close(&self) -> PyResult<()> {
        Ok(self.0.with(|reader| {
            if let Some(subscription) = reader.source.close() {
                *lock(&reader.last) = (subscription.resume_token(), counters(&subscription));
            }
        })?)
    }

    fn resume_token(&self) -> PyResult<Option<Vec<u8>>> {
        let token = match self.read(broky_client::Subscription::resume_token)? {
            Some(token) => token,
            None => self.0.with(|reader| lock(&reader.last).0.clone())?,
        };
        Ok(token.map(|token| token.as_bytes().to_vec()))
    }

    fn stats(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match self.read(counters)? {
            Some(counters) => counters.to_python(py),
            None => self.0.with(|reader| lock(&reader.last).1)?.to_python(py),
        }
    }

    fn address(&self) -> PyResult<Option<String>> {
        Ok(self.read(|subscription| subscription.address().map(str::to_owned))?.flatten())
    }

    fn outage(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let outage: Option<Outage> = self.read(broky_client::Subscription::outage)?.flatten();
        outage.to_python(py)
    }
}

impl Settings {
    fn read(patterns: &Bound<'_, PyAny>, stated: &Bound<'_, PyDict>) -> PyResult<Self> {
        let options = SubscribeOptions::new(data_list("patterns", patterns)?);
        let mut settings =
            Self { options, name: None, is_latest: false, is_stale: false, until: None, follows_new_clusters: false };
        for option in keywords(stated)? {
            let is_word = option.value.is_instance_of::<PyString>();
            match option.name.as_str() {
                "start" if is_word => {
                    (settings.options.start, settings.is_latest) = option.choice(&[
                        ("live", (Start::Live, false)),
                        ("earliest", (Start::Earliest, false)),
                        ("latest", (Start::Live, true)),
                    ])?;
                }
                "start" => settings.options.start = Start::Resume(token(&option)?),
                "until" if is_word => settings.until = Some(option.choice(&[("now", Until::Now)])?),
                "until" => settings.until = Some(Until::Token(token(&option)?)),
                "partitions" => settings.options.key_partitions = option.data_list()?,
                "on_slow" => {
                    let choices = [("drop_oldest", OnSlow::DropOldest), ("disconnect", OnSlow::Disconnect)];
                    settings.options.on_slow = option.choice(&choices)?;
                }
                "credit" => settings.options.credit = option.number()?,
                "silence_timeout" => settings.options.silence_timeout = option.duration()?,
                "name" => settings.name = Some(option.text()?),
                "stale" => settings.is_stale = option.flag()?,
                "follow_new_clusters" => settings.follows_new_clusters = option.flag()?,
                _ => return Err(option.unexpected()),
            }
        }
        Ok(settings)
    }

    async fn open(self, client: &broky_client::Client) -> Result<broky_client::Subscription, SubscribeError> {
        let mut opener = client.subscription(self.options);
        if let Some(name) = self.name {
            opener = opener.name(name);
        }
        if self.is_latest {
            opener = opener.latest();
        }
        if self.is_stale {
            opener = opener.stale();
        }
        opener = match self.until {
            Some(Until::Now) => opener.until_now().await?,
            Some(Until::Token(end)) => opener.until(end),
            None => opener,
        };
        let mut subscription = opener.await?;
        if self.follows_new_clusters {
            subscription.follow_new_clusters();
        }
        Ok(subscription)
    }
}

/// The retained values that match `options`, ordered by key and partition key.
pub(crate) async fn values(
    client: &broky_client::Client,
    options: SubscribeOptions,
    is_stale: bool,
) -> Result<Vec<Received>, Failure> {
    let opener = client.subscription(options).only_values();
    let mut subscription = if is_stale { opener.stale() } else { opener }.await?;
    let (mut values, mut reconnects) = (BTreeMap::new(), 0);
    loop {
        let next = tokio::time::timeout(VALUES_SILENCE_MAX, subscription.next_batch()).await;
        let next = next.map_err(|_| SubscribeError::Open(CallError::TimedOut(VALUES_SILENCE_MAX)))?;
        let batch = next.ok_or_else(|| Failure::closed("client"))??;
        // After a reconnect, the subscription delivers all values again.
        if std::mem::replace(&mut reconnects, subscription.stats().reconnects) != subscription.stats().reconnects {
            values.clear();
        }
        for value in (0..batch.len()).filter_map(|at| batch.received(at)).filter(|value| value.view().is_retained()) {
            let partition = Some(value.view().key_partition()).filter(|it| !it.is_empty()).unwrap_or(value.key());
            values.insert((value.key().to_vec(), partition.to_vec()), value);
        }
        if batch.has_latest() {
            return Ok(values.into_values().collect());
        }
    }
}

/// The options of a subscription to these patterns and partition keys.
pub(crate) fn selection(
    patterns: &Bound<'_, PyAny>,
    partitions: Option<&Bound<'_, PyAny>>,
) -> PyResult<SubscribeOptions> {
    let partitions = partitions.map(|partitions| data_list("partitions", partitions)).transpose()?;
    Ok(SubscribeOptions::new(data_list("patterns", patterns)?).key_partitions(partitions.unwrap_or_default()))
}

/// Whether the subscription that made `token` matched all messages of these patterns and partition keys.
///
/// If not, a subscription that resumes at `token` skips messages that the earlier one never received.
#[pyfunction]
#[pyo3(signature = (token, patterns, *, partitions=None))]
pub(crate) fn token_covers(
    token: &Bound<'_, PyAny>,
    patterns: &Bound<'_, PyAny>,
    partitions: Option<&Bound<'_, PyAny>>,
) -> PyResult<bool> {
    Ok(self::token(&Keyword::new("token", token))?.covers(&selection(patterns, partitions)?))
}

fn token(option: &Keyword<'_>) -> PyResult<ResumeToken> {
    let token = ResumeToken::from_bytes(option.data()?);
    Ok(token.map_err(|error| Failure::config(format!("{} is not a resume token: {error}", option.name)))?)
}

fn message(reader: &Reader, event: Result<Event, SubscribeError>) -> Result<Received, Failure> {
    match event? {
        Event::Message(message) => Ok(message),
        Event::Gap(gap) => {
            Err(reader.source.stream().as_mut().map_or_else(|| Loss::new(gap, []), |it| it.loss(gap)).into())
        }
    }
}

fn counters(subscription: &broky_client::Subscription) -> Counters {
    (subscription.stats(), subscription.expired_messages())
}
