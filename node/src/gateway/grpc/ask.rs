//! Serves the calls `Upgraded`, `Responders` and `Value`.

use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::limits::KEY_BYTES_MAX;
use broky_proto::v1::{ErrorCode, RespondersResponse, UpgradedRequest, UpgradedResponse};
use futures_util::StreamExt as _;
use http::Request;
use prost::Message;

use super::body::ServerBody;
use super::read::Messages;
use super::status::{ok_trailers, violation};
use crate::memory::account::Purpose;
use crate::worker::Session;

/// Always succeeds. Clients of 0.7.0 call this before their first delayed or conditional push.
pub(super) async fn upgraded(session: Session, request: Request<Received>) -> Result<ServerBody, Refusal> {
    let UpgradedRequest {} = read(&session, request).await?;
    Ok(answer(&UpgradedResponse {}))
}

pub(super) async fn responders(session: Session, request: Request<Received>) -> Result<ServerBody, Refusal> {
    let are_absent = session.lacks_responders(read(&session, request).await?).await?;
    Ok(answer(&RespondersResponse { are_absent }))
}

pub(super) async fn value(session: Session, request: Request<Received>) -> Result<ServerBody, Refusal> {
    let response = session.value(read(&session, request).await?).await?;
    session.account().check(Purpose::Answer, response.len())?;
    let framed = [&frame::prefix(response.len())[..], &response].concat();
    Ok(ServerBody::Unary(Some(framed.into()), Some(ok_trailers())))
}

async fn read<M: Message + Default>(session: &Session, request: Request<Received>) -> Result<M, Refusal> {
    let first = Messages::new(session, request, 4 * KEY_BYTES_MAX, ErrorCode::LimitExceeded).next().await;
    let first = first.ok_or_else(|| violation("the call holds no request"))??;
    M::decode(first).map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))
}

fn answer(response: &impl Message) -> ServerBody {
    ServerBody::Unary(Some(frame::encode(response)), Some(ok_trailers()))
}
