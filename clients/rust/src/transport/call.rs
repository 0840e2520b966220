//! One gRPC call: its request, and the messages of its response.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use broky_net::http2::Received;
use broky_proto::HEARTBEATS_HEADER;
use broky_proto::frame::Deframer;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderValue, Request, Response};
use http_body::Body as _;

use super::kept::Lease;
use super::status::{self, CallError};
use super::token::Bearer;

/// The methods of `broky.v1.Broker`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Method {
    Push,
    PushStream,
    Subscribe,
    Consume,
    Copies,
    Topology,
    Heartbeats,
    Responders,
    Value,
}

impl Method {
    fn name(self) -> &'static str {
        match self {
            Self::Push => "Push",
            Self::PushStream => "PushStream",
            Self::Subscribe => "Subscribe",
            Self::Consume => "Consume",
            Self::Copies => "Copies",
            Self::Topology => "Topology",
            Self::Heartbeats => "Heartbeats",
            Self::Responders => "Responders",
            Self::Value => "Value",
        }
    }

    pub(super) fn request(self, authority: &str, is_encrypted: bool) -> Result<Request<()>, CallError> {
        let scheme = if is_encrypted { "https" } else { "http" };
        Request::post(format!("{scheme}://{authority}/broky.v1.Broker/{}", self.name()))
            .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .header(TE, HeaderValue::from_static("trailers"))
            .body(())
            .map_err(|error| CallError::Invalid(format!("address {authority}: {error}")))
    }
}

/// The messages of a response. Dropping this value resets the HTTP/2 stream.
pub(crate) struct Responses {
    body: Received,
    deframer: Deframer,
    is_ended: bool,
    /// Whether the heartbeats of the connection show life for this call.
    pub(crate) is_covered: bool,
    /// The bytes that have arrived, including those of an incomplete message.
    pub(crate) received_bytes: u64,
    /// `None` for the heartbeats of the connection, which must not keep the connection open.
    _lease: Option<Lease>,
    bearer: Option<Bearer>,
}

impl Responses {
    /// Accepts a response if its headers show gRPC and no error status.
    pub(super) fn new(
        response: Response<Received>,
        message_bytes_max: usize,
        lease: Option<Lease>,
        bearer: Option<Bearer>,
    ) -> Result<Self, CallError> {
        let status = status::from_head(response.status(), response.headers());
        let is_ended = note_rejection(status, response.headers(), bearer.as_ref()).transpose()?.is_some();
        bearer.iter().for_each(Bearer::note_accepted);
        let is_covered = response.headers().contains_key(HEARTBEATS_HEADER);
        Ok(Self {
            body: response.into_body(),
            deframer: Deframer::new(message_bytes_max),
            is_ended,
            is_covered,
            received_bytes: 0,
            _lease: lease,
            bearer,
        })
    }

    /// The next message, without its gRPC prefix. `None` after the call ended with success.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, CallError>>> {
        loop {
            match self.deframer.next_message() {
                Ok(Some(message)) => return Poll::Ready(Some(Ok(message))),
                Ok(None) => {}
                Err(error) => return Poll::Ready(Some(Err(error.into()))),
            }
            if self.is_ended {
                return Poll::Ready(None);
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(chunk) => {
                        self.received_bytes += chunk.len() as u64;
                        self.deframer.push(chunk);
                    }
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap_or_default();
                        self.end(note_rejection(status::from_headers(&trailers), &trailers, self.bearer.as_ref()))?;
                    }
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(CallError::Connection(error.to_string())))),
                None => self.end(None)?,
            }
        }
    }

    /// The async form of [`Responses::poll_next`].
    pub(crate) async fn next(&mut self) -> Option<Result<Bytes, CallError>> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    fn end(&mut self, status: Option<Result<(), CallError>>) -> Result<(), CallError> {
        self.is_ended = true;
        status.unwrap_or_else(|| Err(CallError::Connection("the stream ended without a status".to_owned())))?;
        Ok(self.deframer.finish()?)
    }
}

/// Tells the token of the connection about an error, which may become retryable there.
fn note_rejection(
    mut status: Option<Result<(), CallError>>,
    headers: &http::HeaderMap,
    bearer: Option<&Bearer>,
) -> Option<Result<(), CallError>> {
    if let (Some(Err(error)), Some(bearer)) = (&mut status, bearer) {
        bearer.handle_error(error, status::cause_of(headers));
    }
    status
}
