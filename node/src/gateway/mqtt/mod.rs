//! MQTT on the client port. The gateway identifies the user of the CONNECT, and then only moves bytes ([`pump`]).

mod pump;
mod websocket;

use std::future::poll_fn;
use std::time::Duration;

use broky_mqtt::codec::{Connect, Fault, Reason, decode_connect, refusal, version_of};
use broky_net::port::Permit;
use broky_proto::v1::ErrorCode;
use bytes::{Buf as _, BytesMut};
use http::{HeaderMap, HeaderValue, header};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

use self::pump::Pump;
pub(super) use self::websocket::WebSocket;
use super::sniff::{HTTP1_STALL_MAX, Replayed, dismiss};
use super::{FIRST_REQUEST_TIMEOUT, REFUSAL_TIME, Room};
use crate::access::Credential;
use crate::memory::account::Purpose;
use crate::worker::{Connection, Session};

/// The memory of a connection, in addition to the charge of its call.
pub(super) const MQTT_BYTES: usize = 1 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const NO_ROOM: Fault = Reason::BUSY.because("the node or the user has no room for another connection");

/// A socket, with or without TLS and WebSocket.
pub(super) trait Transport: AsyncRead + AsyncWrite + Unpin + Send {
    fn socket(&self) -> &Replayed;
}

impl Transport for Replayed {
    fn socket(&self) -> &Replayed {
        self
    }
}

/// Whether a client needs TLS or a token, because it may be a foreign web page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    Optional,
    Required,
}

/// Serves a connection until it ends.
pub(super) async fn serve(
    connection: &Connection,
    mut stream: Box<dyn Transport + '_>,
    permit: &mut Permit,
    room: &Room,
    proof: Proof,
) {
    let limit = if matches!(room, Room::Admitted(_)) { CONNECT_TIMEOUT } else { REFUSAL_TIME };
    let last_bytes = match Box::pin(begin(connection, &mut *stream, permit, limit, proof)).await {
        Ok(mut pump) => {
            poll_fn(|cx| pump.poll(cx, connection, &mut *stream)).await;
            Vec::new()
        }
        Err(Some(refusal)) => refusal,
        Err(None) => return,
    };
    Box::pin(dismiss(&mut stream, &last_bytes)).await;
}

/// Answers a client of a node that is in no cluster yet.
pub(super) async fn refuse_unready(mut stream: Replayed, mut permit: Permit) {
    let mut head = [0; 12];
    if let Some(Ok(_)) = permit.first_request(FIRST_REQUEST_TIMEOUT, stream.read_exact(&mut head)).await {
        dismiss(&mut stream, &refusal(version_of(&head), Reason::UNAVAILABLE)).await;
    }
}

/// An error has the answer to the client, if it has sent a packet.
async fn begin(
    connection: &Connection,
    stream: &mut dyn Transport,
    permit: &mut Permit,
    limit: Duration,
    proof: Proof,
) -> Result<Box<Pump>, Option<Vec<u8>>> {
    let stop = connection.stop_watch();
    let mut unread = tokio::select! {
        unread = permit.first_request(limit, read_connect(connection, stream)) => unread.flatten().ok_or(None)?,
        () = poll_fn(|cx| stop.poll(cx)) => return Err(None),
    };
    let accepted = async {
        let (connect, bytes) = decode_connect(&unread).map_err(|(_, fault)| fault)?.ok_or(NO_ROOM)?;
        connection.note_mqtt(connect.client_id);
        // The port can end this wait, so that a flood of wrong passwords keeps no other client out.
        let logged_in = permit.first_request(CONNECT_TIMEOUT, log_in(connection, &connect, proof)).await;
        let (session, credential) = logged_in.ok_or(NO_ROOM)??;
        Ok((session.arrival(), session.mqtt(&connect, credential).await?, bytes, connect.keep_alive_s))
    };
    let (arrival, call, bytes, keep_alive_s) = accepted.await.map_err(|fault: Fault| {
        connection.note_mqtt_fault(fault);
        refusal(version_of(&unread), fault.reason)
    })?;
    permit.note_request();
    // A device may be out of reach for as long as its keep-alive allows. The call fails only for a broken socket.
    let silence_max = Duration::from_millis(u64::from(keep_alive_s) * 1_500);
    let _ = stream.socket().limit_stall(if keep_alive_s == 0 { silence_max } else { silence_max.max(HTTP1_STALL_MAX) });
    unread.advance(bytes);
    Ok(Box::new(Pump::new(call, arrival, unread)))
}

/// Reads until the CONNECT is complete or invalid, or the node has no memory for it. `None` when the client is gone.
async fn read_connect(connection: &Connection, stream: &mut dyn Transport) -> Option<BytesMut> {
    let mut unread = BytesMut::with_capacity(MQTT_BYTES);
    let mut charges = Vec::new();
    while matches!(decode_connect(&unread), Ok(None)) {
        if unread.len() == unread.capacity() {
            let Ok(charge) = connection.account().take(Purpose::Connection, unread.len()) else { break };
            charges.push(charge);
            unread.reserve(unread.len());
        }
        stream.read_buf(&mut unread).await.ok().filter(|count| *count > 0)?;
    }
    Some(unread)
}

async fn log_in(connection: &Connection, connect: &Connect<'_>, proof: Proof) -> Result<(Session, Credential), Fault> {
    // A password with control characters is no token, but it must not count as a missing one.
    let bearer = |token: &[u8]| {
        HeaderValue::from_bytes(&[b"Bearer ", token].concat()).unwrap_or(HeaderValue::from_static("Bearer ?"))
    };
    let token = connect.password.filter(|password| !password.is_empty());
    let headers: HeaderMap = token.map(|token| (header::AUTHORIZATION, bearer(token))).into_iter().collect();
    if proof == Proof::Required && !connection.has_proof(&headers) {
        return Err(Reason::NOT_AUTHORIZED.because("the header Host has no name of this node: see --allow-host"));
    }
    let session = connection.mqtt_session(connect.user_name.zip(token), &headers).await;
    session.map_err(|refusal| match (refusal.code == ErrorCode::Unauthenticated, token) {
        (true, Some(_)) => {
            Reason::BAD_PASSWORD.because("the password is neither that of the user name, nor a valid token")
        }
        (true, None) => {
            Reason::NOT_AUTHORIZED.because("the client has no token as its password, and no known certificate")
        }
        (false, _) => NO_ROOM,
    })
}
