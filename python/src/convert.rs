//! Converts values between Python and the Rust client. The plain records are named tuples in `broky._types`.

use std::time::Duration;

use broky_client::{FlushSummary, GapReason, GroupChanged, GroupDefinition, Loss, Outage, Receipt, SubscriptionStats};
use bytes::Bytes;
use pyo3::IntoPyObjectExt as _;
use pyo3::call::PyCallArgs;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBool, PyByteArray, PyBytes, PyDelta, PyList, PyMemoryView, PyString};

use crate::failure::Failure;

/// A result that becomes a Python value once a Python thread takes it.
pub(crate) trait ToPython: Send + 'static {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>>;
}

/// Implements [`ToPython`] for types that PyO3 converts.
macro_rules! to_python_as_is {
    ($($type:ty),*) => {$(
        impl $crate::convert::ToPython for $type {
            fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
                pyo3::IntoPyObjectExt::into_py_any(self, py)
            }
        }
    )*};
}
pub(crate) use to_python_as_is;

impl ToPython for () {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Ok(py.None())
    }
}

impl<T: ToPython> ToPython for Vec<T> {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let items: PyResult<Vec<_>> = self.into_iter().map(|item| item.to_python(py)).collect();
        PyList::new(py, items?)?.into_py_any(py)
    }
}

impl<T: ToPython> ToPython for Option<T> {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.map_or_else(|| Ok(py.None()), |value| value.to_python(py))
    }
}

/// A failure becomes an exception object, which is returned and not raised.
impl<T: ToPython> ToPython for Result<T, Failure> {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match self {
            Ok(value) => value.to_python(py),
            Err(failure) => Ok(failure.exception(py)?.unbind()),
        }
    }
}

impl ToPython for Receipt {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let position =
            self.position.map(|at| record(py, "Position", (at.vbucket.0, at.offset.0, at.epoch.0, at.lineage.0)));
        record(py, "Receipt", (position.transpose()?, self.duplicate))
    }
}

impl ToPython for FlushSummary {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        record(py, "Summary", (self.committed, self.rejected, self.unknown, self.duplicates))
    }
}

impl ToPython for Loss {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let [first, ..] = self.gaps() else { unreachable!("a loss has a gap") };
        let (reason, messages, ranges) = (reason(&self), self.messages(), self.gaps().len());
        record(py, "Gap", (first.vbucket.0, first.from.0, first.to.0, reason, messages, first.lineage.0, ranges))
    }
}

impl ToPython for Outage {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        record(py, "Outage", (self.since.elapsed().as_secs_f64(), self.error.map(|error| error.to_string())))
    }
}

/// The counters of a subscription, and its number of expired messages.
impl ToPython for (SubscriptionStats, u64) {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let (SubscriptionStats { messages, reconnects, duplicates, skipped }, expired) = self;
        record(py, "SubscriptionStats", (messages, reconnects, duplicates, skipped, expired))
    }
}

impl ToPython for GroupDefinition {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let texts = |list: &[Bytes]| list.iter().map(|bytes| text(py, bytes)).collect::<PyResult<Vec<_>>>();
        record(py, "GroupDefinition", (texts(&self.patterns)?, texts(&self.key_partitions)?, self.options, self.seeks))
    }
}

impl ToPython for GroupChanged {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        record(py, "GroupChange", (self.definition.to_python(py)?, self.note))
    }
}

/// Calls the class or function with this name in `broky._types`.
pub(crate) fn record<'py>(py: Python<'py>, name: &str, fields: impl PyCallArgs<'py>) -> PyResult<Py<PyAny>> {
    static TYPES: PyOnceLock<Py<PyModule>> = PyOnceLock::new();
    let types = TYPES.get_or_try_init(py, || py.import("broky._types").map(Bound::unbind))?;
    Ok(types.bind(py).getattr(name)?.call1(fields)?.unbind())
}

fn reason(loss: &Loss) -> &'static str {
    match loss.reason() {
        GapReason::Slow => "slow",
        GapReason::Evicted => "evicted",
        GapReason::Lost if loss.is_cluster_lost() => "cluster_lost",
        GapReason::Lost => "lost",
        GapReason::Unspecified => "unspecified",
    }
}

/// Decodes a key. Bytes that are not UTF-8 become surrogates, as in file names, and [`data`] restores them.
pub(crate) fn text<'py>(py: Python<'py>, bytes: &[u8]) -> PyResult<Bound<'py, PyAny>> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(PyString::new(py, text).into_any()),
        Err(_) => PyBytes::new(py, bytes).call_method1("decode", ("utf-8", "surrogateescape")),
    }
}

/// The bytes of the argument `name`. A `str` is encoded as UTF-8.
pub(crate) fn data<'py>(name: &str, value: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyBytes>> {
    if let Ok(bytes) = value.cast::<PyBytes>() {
        return Ok(bytes.clone());
    }
    if let Ok(text) = value.cast::<PyString>() {
        return text
            .encode_utf8()
            .or_else(|_| Ok(text.call_method1("encode", ("utf-8", "surrogateescape"))?.cast_into()?));
    }
    if value.is_instance_of::<PyByteArray>() || value.is_instance_of::<PyMemoryView>() {
        return Ok(value.py().get_type::<PyBytes>().call1((value,))?.cast_into()?);
    }
    Err(wrong_type(name, "str or bytes", value))
}

/// A copy of the bytes of the argument `name`.
pub(crate) fn owned_data(name: &str, value: &Bound<'_, PyAny>) -> PyResult<Bytes> {
    Ok(Bytes::copy_from_slice(data(name, value)?.as_bytes()))
}

/// The argument `name`, which is one `str` or `bytes`, or an iterable of them.
pub(crate) fn data_list(name: &str, value: &Bound<'_, PyAny>) -> PyResult<Vec<Bytes>> {
    if let Ok(single) = owned_data(name, value) {
        return Ok(vec![single]);
    }
    let items = value.try_iter().map_err(|_| wrong_type(name, "str, bytes or a list of them", value))?;
    items.map(|item| owned_data(name, &item?)).collect()
}

/// The argument `name`, which is a number of seconds or a `timedelta`. Infinity means no limit.
pub(crate) fn duration(name: &str, value: &Bound<'_, PyAny>) -> PyResult<Duration> {
    let seconds: f64 = match value.extract() {
        Ok(seconds) if !value.is_instance_of::<PyBool>() => seconds,
        Err(_) if value.is_instance_of::<PyDelta>() => value.call_method0("total_seconds")?.extract()?,
        _ => return Err(wrong_type(name, "a number of seconds or a timedelta", value)),
    };
    if seconds.is_nan() || seconds < 0.0 {
        return Err(PyValueError::new_err(format!("{name} must be zero or more seconds, not {seconds}")));
    }
    Ok(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}

/// The argument `timeout`, where `None` means no limit.
pub(crate) fn timeout(value: Option<&Bound<'_, PyAny>>) -> PyResult<Option<Duration>> {
    value.map(|value| duration("timeout", value)).transpose()
}

pub(crate) fn wrong_type(name: &str, wanted: &str, value: &Bound<'_, PyAny>) -> PyErr {
    match value.get_type().name() {
        Ok(actual) => PyTypeError::new_err(format!("{name} must be {wanted}, not {actual}")),
        Err(error) => error,
    }
}
