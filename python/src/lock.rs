//! [`Lock`]: a lock with a lease, which the background thread renews.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use pyo3::prelude::*;

use crate::client::Connection;
use crate::convert::to_python_as_is;
use crate::failure::Failure;
use crate::operation::Operation;
use crate::runtime::{Guarded, lock};

/// A lock of the Rust client.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct Lock {
    #[pyo3(get)]
    fence: u64,
    ///  `None` after the release.
    held: Guarded<Mutex<Option<Held>>>,
}

/// A lock keeps its client open.
type Held = (broky_client::Lock, Arc<Connection>);

to_python_as_is!(Lock);

impl Lock {
    pub(crate) async fn take(
        connection: Arc<Connection>,
        key: Bytes,
        lease: Duration,
        wait: Duration,
    ) -> Result<Self, Failure> {
        let taken = connection.client.lock(key).lease(lease).wait(wait).await?;
        Ok(Self { fence: taken.fence(), held: Guarded::new(connection.runtime, Mutex::new(Some((taken, connection)))) })
    }
}

#[pymethods]
impl Lock {
    fn is_held(&self) -> PyResult<bool> {
        Ok(self.held.with(|held| lock(held).as_ref().is_some_and(|(taken, _)| taken.is_held()))?)
    }

    fn release(&self) -> PyResult<Operation> {
        let held = self.held.with(|held| lock(held).take())?;
        Ok(Operation::closing(self.held.runtime, async move {
            if let Some((taken, _connection)) = held {
                taken.release().await;
            }
        }))
    }
}
