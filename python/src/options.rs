//! Reads keyword arguments. `broky._options` declares and documents them, once for the blocking and the asyncio client.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyDateTime, PyDict, PyInt};

use crate::convert::{data_list, duration, owned_data, wrong_type};

/// A keyword argument. Its methods convert the value, and name the argument in their errors.
pub(crate) struct Keyword<'py> {
    pub(crate) name: String,
    pub(crate) value: Bound<'py, PyAny>,
}

/// The arguments in `options`, without those that are `None`.
pub(crate) fn keywords<'py>(options: &Bound<'py, PyDict>) -> PyResult<Vec<Keyword<'py>>> {
    let stated = options.iter().filter(|(_, value)| !value.is_none());
    stated.map(|(name, value)| Ok(Keyword { name: name.extract()?, value })).collect()
}

impl<'py> Keyword<'py> {
    pub(crate) fn new(name: &str, value: &Bound<'py, PyAny>) -> Self {
        Self { name: name.to_owned(), value: value.clone() }
    }

    pub(crate) fn text(&self) -> PyResult<String> {
        self.value.extract().map_err(|_| wrong_type(&self.name, "str", &self.value))
    }

    pub(crate) fn flag(&self) -> PyResult<bool> {
        self.value.extract().map_err(|_| wrong_type(&self.name, "bool", &self.value))
    }

    pub(crate) fn number<T: TryFrom<i128>>(&self) -> PyResult<T> {
        if !self.value.is_instance_of::<PyInt>() {
            return Err(wrong_type(&self.name, "int", &self.value));
        }
        let number = self.value.extract::<i128>().ok().and_then(|number| number.try_into().ok());
        number.ok_or_else(|| self.invalid("is out of range"))
    }

    pub(crate) fn data(&self) -> PyResult<Bytes> {
        owned_data(&self.name, &self.value)
    }

    pub(crate) fn data_list(&self) -> PyResult<Vec<Bytes>> {
        data_list(&self.name, &self.value)
    }

    pub(crate) fn duration(&self) -> PyResult<Duration> {
        duration(&self.name, &self.value)
    }

    pub(crate) fn time(&self) -> PyResult<SystemTime> {
        if !self.value.is_instance_of::<PyDateTime>() {
            return Err(wrong_type(&self.name, "a datetime", &self.value));
        }
        let seconds: f64 = self.value.call_method0("timestamp")?.extract()?;
        Ok(UNIX_EPOCH + Duration::from_secs_f64(seconds.max(0.0)))
    }

    /// The choice that the value names.
    pub(crate) fn choice<T: Clone>(&self, choices: &[(&str, T)]) -> PyResult<T> {
        let text = self.text()?;
        let found = choices.iter().find(|(name, _)| *name == text).map(|(_, choice)| choice.clone());
        found.ok_or_else(|| {
            let names: Vec<_> = choices.iter().map(|(name, _)| name).collect();
            self.invalid(&format!("must be one of {names:?}, not {text:?}"))
        })
    }

    pub(crate) fn invalid(&self, reason: &str) -> PyErr {
        PyValueError::new_err(format!("{} {reason}", self.name))
    }

    pub(crate) fn unexpected(&self) -> PyErr {
        PyTypeError::new_err(format!("unexpected keyword argument '{}'", self.name))
    }
}
