//! [`Message`], which Python receives, and [`Outgoing`], which it pushes.

use std::time::Duration;

use broky_client::{Offset, Received};
use broky_proto::job::{DUE_MS, ENQUEUED, NAME};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyMapping, PyString};

use crate::convert::{ToPython, owned_data, record, text, wrong_type};
use crate::options::{Keyword, keywords};

/// A received message. It can be copied and pickled. For tests, it takes the arguments of `Client.push`.
///
/// It shares the memory of its whole delivery. To keep some messages for long, keep their fields instead.
#[pyclass(frozen, subclass, module = "broky")]
pub(crate) struct Message(pub(crate) Received);

/// A message for `Client.push_batch`. It takes the arguments of `Client.push`.
#[pyclass(frozen, module = "broky")]
pub(crate) struct Outgoing(pub(crate) broky_client::Message);

#[pymethods]
impl Message {
    #[new]
    #[pyo3(signature = (key, payload, **options))]
    fn new(key: &Bound<'_, PyAny>, payload: &Bound<'_, PyAny>, options: Option<&Bound<'_, PyDict>>) -> PyResult<Self> {
        Self::_decode(&outgoing(key, payload, options)?.encode(), false)
    }

    #[staticmethod]
    fn _decode(encoded: &[u8], is_retained: bool) -> PyResult<Self> {
        Received::decode(encoded.to_vec().into(), is_retained)
            .map(Self)
            .ok_or_else(|| PyValueError::new_err("this is no valid message"))
    }

    /// The copy of a job is a plain message, because only the original can be settled.
    fn __reduce__(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let view = self.0.view();
        (py.import("broky._shared")?.getattr("decode_message")?, (view.encoded(), view.is_retained())).into_py_any(py)
    }

    /// The key. Bytes that are not UTF-8 become surrogates, as in file names; a push restores them.
    #[getter]
    fn key<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        text(py, self.0.key())
    }

    /// The key as bytes.
    #[getter]
    fn key_bytes(&self) -> &[u8] {
        self.0.key()
    }

    /// The content.
    #[getter]
    fn payload(&self) -> &[u8] {
        self.0.payload()
    }

    /// The content, decoded as UTF-8. Raises `UnicodeDecodeError` for other bytes.
    #[getter]
    fn text<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyString>> {
        PyString::from_bytes(py, self.0.payload())
    }

    /// The partition key, decoded like `key`. Empty when the producer set none.
    #[getter]
    fn partition<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        text(py, self.0.view().key_partition())
    }

    /// The headers, in a new dictionary.
    #[getter]
    fn headers<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let headers = PyDict::new(py);
        for (name, value) in self.0.view().headers() {
            headers.set_item(name, PyBytes::new(py, &value))?;
        }
        Ok(headers)
    }

    /// The vbucket (partition of the log) that holds the message.
    #[getter]
    fn vbucket(&self) -> u16 {
        self.0.vbucket().0
    }

    /// The offset in the vbucket.
    #[getter]
    fn offset(&self) -> u64 {
        self.0.offset().0
    }

    /// The epoch of the leader that stored the message.
    #[getter]
    fn epoch(&self) -> u64 {
        self.0.view().epoch().0
    }

    /// When the leader stored the message, in nanoseconds since the Unix epoch.
    #[getter]
    fn broker_time_ns(&self) -> i64 {
        self.0.view().ts_broker()
    }

    /// The producer's timestamp, in nanoseconds since the Unix epoch, if it set one.
    #[getter]
    fn producer_time_ns(&self) -> Option<i64> {
        Some(self.0.view().ts_producer()).filter(|time| *time != 0)
    }

    /// The unique id of 20 bytes, if the producer set one.
    #[getter]
    fn uid<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyBytes>> {
        self.0.view().uid().map(|uid| PyBytes::new(py, &uid))
    }

    /// The time to live in seconds, if the producer set one.
    #[getter]
    fn ttl(&self) -> Option<f64> {
        Some(self.0.view().ttl_ms()).filter(|ttl_ms| *ttl_ms != 0).map(|ttl_ms| f64::from(ttl_ms) / 1000.0)
    }

    /// Whether the producer pushed the message with `retain`.
    #[getter]
    fn retain(&self) -> bool {
        self.0.view().retain()
    }

    /// Whether this is one of the retained values that the subscription started with.
    #[getter]
    fn is_retained(&self) -> bool {
        self.0.view().is_retained()
    }

    /// The priority, from 0 to 9.
    #[getter]
    fn priority(&self) -> u8 {
        self.0.view().priority()
    }

    /// Whether this message announces that the value of its key has expired.
    #[getter]
    fn is_expiry(&self) -> bool {
        self.0.view().is_expiry()
    }

    /// Whether this message announces that the value of its key was evicted to make room.
    #[getter]
    fn is_eviction(&self) -> bool {
        self.0.view().is_eviction()
    }

    /// Whether the sender waits for a reply; see `Client.reply`.
    #[getter]
    fn is_request(&self) -> bool {
        self.0.view().reply_to().is_some()
    }

    /// The name with which the job was enqueued, if it has one.
    #[getter]
    fn name(&self) -> Option<String> {
        self.label(NAME)
    }

    /// For a run of a schedule: its due time, as a `datetime` in UTC. Each run has another one.
    #[getter]
    fn due(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let millis = self.label(DUE_MS).and_then(|millis| millis.parse::<i64>().ok());
        millis.map(|millis| record(py, "utc_time", (millis,))).transpose()
    }

    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        let (class, message) = (this.get_type().name()?, &this.get().0);
        let (key, bytes) = (text(this.py(), message.key())?.repr()?, message.payload().len());
        Ok(format!("<broky.{class} {key}, {bytes} bytes, vbucket {}, offset {}>", message.vbucket(), message.offset()))
    }
}

impl Message {
    /// A header that the group has set. A pushed message has none, whatever its producer has sent.
    fn label(&self, header: &str) -> Option<String> {
        let headers = (self.0.vbucket() == ENQUEUED).then(|| self.0.view().headers())?;
        String::from_utf8(headers.get(header)?.to_vec()).ok()
    }
}

#[pymethods]
impl Outgoing {
    #[new]
    #[pyo3(signature = (key, payload, **options))]
    fn new(key: &Bound<'_, PyAny>, payload: &Bound<'_, PyAny>, options: Option<&Bound<'_, PyDict>>) -> PyResult<Self> {
        outgoing(key, payload, options).map(Self)
    }
}

impl ToPython for Received {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Message(self).into_py_any(py)
    }
}

/// Creates a message from the arguments of a push.
pub(crate) fn outgoing(
    key: &Bound<'_, PyAny>,
    payload: &Bound<'_, PyAny>,
    options: Option<&Bound<'_, PyDict>>,
) -> PyResult<broky_client::Message> {
    let mut message = broky_client::Message::new(owned_data("key", key)?, owned_data("payload", payload)?);
    let mut is_scheduled = false;
    for option in options.map(keywords).transpose()?.unwrap_or_default() {
        message = match option.name.as_str() {
            "partition" => message.key_partition(option.data()?),
            "headers" => with_headers(message, &option)?,
            "retain" => message.retain(option.flag()?),
            "ttl" => message.ttl_ms(ttl_ms(&option)?),
            "delay" | "due" if std::mem::replace(&mut is_scheduled, true) => {
                return Err(option.invalid("is one too many: give either delay or due"));
            }
            "delay" => message.delay(option.duration()?),
            "due" => message.due(option.time()?),
            "priority" => message.priority(
                Some(option.number()?).filter(|it| *it <= 9).ok_or_else(|| option.invalid("must be 0 to 9"))?,
            ),
            "if_offset" => message.if_offset(Offset(option.number()?)),
            "if_absent" | "announce_expiry" | "evictable" if !option.flag()? => message,
            "if_absent" => message.if_absent(),
            "announce_expiry" => message.announce_expiry(),
            "evictable" => message.evictable(),
            "producer_time_ns" => message.ts_producer(option.number()?),
            "uid" => match option.flag() {
                Ok(true) => message.with_uid(),
                Ok(false) => message,
                Err(_) => message.uid(option.data()?[..].try_into().map_err(|_| option.invalid("must have 20 bytes"))?),
            },
            _ => return Err(option.unexpected()),
        };
    }
    Ok(message)
}

fn with_headers(mut message: broky_client::Message, option: &Keyword<'_>) -> PyResult<broky_client::Message> {
    let headers = option.value.cast::<PyMapping>().map_err(|_| wrong_type("headers", "a mapping", &option.value))?;
    for header in headers.items()? {
        let (name, value) = header.extract()?;
        message =
            message.header(Keyword::new("a header's name", &name).text()?, owned_data("a header's value", &value)?);
    }
    Ok(message)
}

/// Rounds up, and rejects zero, because the protocol's 0 means no limit.
fn ttl_ms(option: &Keyword<'_>) -> PyResult<u32> {
    let millis = option.duration()?.as_nanos().div_ceil(Duration::from_millis(1).as_nanos());
    let valid = u32::try_from(millis).ok().filter(|millis| *millis > 0);
    valid.ok_or_else(|| option.invalid("must be above zero and at most 49 days; None means no limit"))
}
