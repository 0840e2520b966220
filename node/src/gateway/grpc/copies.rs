//! Serves the call `Copies`.

use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::{CopiesRequest, ErrorCode};
use broky_proto::wire::Shape;
use futures_util::StreamExt as _;
use http::Request;
use prost::Message as _;

use super::body::ServerBody;
use super::read::Messages;
use super::status::{ok_trailers, violation};
use crate::memory::account::Purpose;
use crate::worker::Session;

pub(super) async fn copies(session: Session, request: Request<Received>) -> Result<ServerBody, Refusal> {
    let first = Messages::new(&session, request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded).next().await;
    let first = first.ok_or_else(|| violation("the call holds no request"))??;
    let bytes = Shape::COPIES.weigh(&first)?;
    // A compiled pattern is several times as large as its text.
    let account = session.account();
    let _charges = (account.take(Purpose::Request, bytes)?, account.take(Purpose::Decoding, 8 * bytes)?);
    let request =
        CopiesRequest::decode(first).map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))?;
    let response = frame::encode(&session.copies(request).await?);
    Ok(ServerBody::Unary(Some(response), Some(ok_trailers())))
}
