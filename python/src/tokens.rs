//! Passes the client's requests for a token to a Python thread, because the background thread never takes the GIL.

use std::sync::{Arc, Mutex, Weak};

use broky_client::ClientBuilder;
use pyo3::prelude::*;
use tokio::sync::{Notify, oneshot};

use crate::convert::to_python_as_is;
use crate::operation::Operation;
use crate::runtime::{Guarded, Runtime, lock};

/// The Python thread's end.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct TokenRequests(Guarded<Arc<Exchange>>);

/// Dropping this value ends the Python thread.
pub(crate) struct Open(Arc<Exchange>);

#[derive(Default)]
struct Exchange {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The client has one request at a time. A late answer serves the next request.
    request: Option<oneshot::Sender<Result<String, String>>>,
    is_closed: bool,
}

to_python_as_is!(bool);

#[pymethods]
impl TokenRequests {
    #[new]
    fn new() -> PyResult<Self> {
        Ok(Self(Guarded::new(Runtime::current()?, Arc::default())))
    }

    /// Waits for a request. False when the client is closed.
    fn receive(&self) -> PyResult<Operation> {
        let exchange = self.0.with(Arc::clone)?;
        Ok(Operation::local(self.0.runtime, async move {
            while matches!(*lock(&exchange.state), State { request: None, is_closed: false }) {
                exchange.changed.notified().await;
            }
            Ok(!lock(&exchange.state).is_closed)
        }))
    }

    /// Answers the request with a token, or with the text of an error.
    fn answer(&self, text: String, is_error: bool) -> PyResult<()> {
        let result = if is_error { Err(text) } else { Ok(text) };
        Ok(self.0.with(|exchange| drop(lock(&exchange.state).request.take().map(|it| it.send(result))))?)
    }
}

impl TokenRequests {
    /// Makes a client ask for its tokens here.
    pub(crate) fn attach(&self, builder: ClientBuilder) -> PyResult<(ClientBuilder, Weak<Open>)> {
        let open = Arc::new(Open(self.0.with(Arc::clone)?));
        let closer = Arc::downgrade(&open);
        let fetch = move || {
            let (request, answer) = oneshot::channel();
            lock(&open.0.state).request = Some(request);
            open.0.changed.notify_one();
            async { answer.await.map_err(|error| error.to_string())? }
        };
        Ok((builder.token_fn(fetch), closer))
    }
}

impl Open {
    pub(crate) fn close(&self) {
        lock(&self.0.state).is_closed = true;
        self.0.changed.notify_one();
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.close();
    }
}
