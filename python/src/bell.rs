//! [`Bell`]: a sleep that another thread can end.
//!
//! A `threading.Event` would block all greenlets of a program that uses gevent without its patches. An [`Operation`] does not.

use std::sync::Arc;

use pyo3::prelude::*;
use tokio::sync::Notify;

use crate::convert::duration;
use crate::operation::Operation;
use crate::runtime::{Guarded, Runtime};

/// Wakes one waiter. A ring without a waiter ends the next sleep.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct Bell(Guarded<Arc<Notify>>);

#[pymethods]
impl Bell {
    #[new]
    fn new() -> PyResult<Self> {
        Ok(Self(Guarded::new(Runtime::current()?, Arc::default())))
    }

    fn ring(&self) {
        // In an unusable runtime, the sleep fails by itself.
        let _ = self.0.with(|bell| bell.notify_one());
    }

    fn sleep(&self, seconds: &Bound<'_, PyAny>) -> PyResult<Operation> {
        let bell = self.0.with(Arc::clone)?;
        let limit = duration("seconds", seconds)?;
        Ok(Operation::local(self.0.runtime, async move {
            let _ = tokio::time::timeout(limit, bell.notified()).await;
            Ok(())
        }))
    }
}
