//! The side of a plain connection that makes calls.

use std::future::poll_fn;
use std::sync::Arc;

use http::{Request, Response, StatusCode};

use super::calls::{Calls, Driver};
use super::frame::{Fault, Kind, OTHER_BYTES_MAX};
use super::link::Link;
use super::stream::{Outflow, halves};
use super::{head, lock, wake};
use crate::http2::{Broken, Received, Traffic};

/// Makes calls on a connection. The connection closes when all its callers and streams are dropped.
#[derive(Clone, Debug)]
pub struct Caller(Arc<Opener>);

#[derive(Debug)]
struct Opener(Arc<Calls>);

/// Begins calls on a link whose server has announced `peer_window`. The returned future runs the connection, so it needs a
/// task of its own.
pub fn connect(link: Link, peer_window: u32) -> (Caller, impl Future<Output = Result<(), Broken>>) {
    // The application chooses the number of streams, and the window of each.
    let mut driver = Driver::new(link, peer_window, usize::MAX);
    let caller = Caller(Arc::new(Opener(driver.calls.clone())));
    let running = async move {
        while let Some(frame) = poll_fn(|cx| driver.poll(cx)).await? {
            if frame.kind != Kind::Leave {
                return Err(driver.link.reject(Fault::Unexpected(frame.kind, frame.stream)));
            }
            lock(&driver.calls.table).is_closing = true;
            driver.calls.wire.answer(Kind::Leave, 0, &[]);
        }
        Ok(())
    };
    (caller, running)
}

impl Caller {
    /// Queues the head of a request. Returns the future response, and the stream for [`send_body`](super::send_body), which
    /// also writes the head.
    ///
    /// # Errors
    /// When the connection takes no more calls, or the headers are too long. Nothing was sent.
    pub fn call(
        &self,
        request: &Request<()>,
    ) -> Result<(impl Future<Output = Result<Response<Received>, Broken>> + use<>, Outflow), Broken> {
        let calls = &self.0.0;
        let head = head::encode(request.uri().path(), request.headers());
        if head.len() > OTHER_BYTES_MAX {
            return Err(Fault::TooLarge(Kind::Open, head.len()).into());
        }
        let mut table = lock(&calls.table);
        if table.is_closing {
            return Err(Broken::Stream(table.end.clone().unwrap_or_else(|| "the connection is closing".to_owned())));
        }
        table.last_id += 1;
        table.is_closing = table.last_id == u32::MAX;
        let id = table.last_id;
        table.insert(id);
        let (mut inflow, outflow) = halves(calls, id, table.first_credits.1);
        calls.wire.send(Kind::Open, id, &[&head]);
        drop(table);
        let traffic = calls.traffic.clone();
        let response = async move {
            let head = poll_fn(|cx| inflow.poll_head(cx)).await?;
            let (status, headers) = head::decode(&head).ok_or(Fault::Malformed(Kind::Head))?;
            let mut response = Response::new(Received::plain(inflow, traffic));
            *response.status_mut() = StatusCode::from_bytes(status).map_err(|_| Fault::Malformed(Kind::Head))?;
            *response.headers_mut() = headers;
            Ok(response)
        };
        Ok((response, outflow))
    }

    /// Whether the connection has ended, or the server has announced its end.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        lock(&self.0.0.table).is_closing
    }

    /// The received traffic of the connection.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        &self.0.0.traffic
    }
}

impl Drop for Opener {
    fn drop(&mut self) {
        let mut table = lock(&self.0.table);
        table.is_closing = true;
        wake(&table.task);
    }
}
