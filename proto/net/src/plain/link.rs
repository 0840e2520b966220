//! The receiving side of a plain connection: reads frames, answers pings, and detects a silent peer.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use super::frame::{Fault, Frame, Kind, Parser};
use super::wire::Wire;
use crate::http2::{Broken, KeepAlive, Keeper, Pings, Traffic, Window};

/// A plain connection. One task must keep polling it. Dropping it closes the socket.
#[derive(Debug)]
pub struct Link {
    wire: Arc<Wire>,
    parser: Parser,
    keeper: Keeper<PlainPings>,
}

#[derive(Debug)]
struct PlainPings {
    wire: Arc<Wire>,
    has_pong: bool,
}

impl Link {
    /// Begins the plain framing on a socket, after both sides have agreed on it.
    pub fn new(
        socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        window: Window,
        keep_alive: KeepAlive,
    ) -> Self {
        let wire = Arc::new(Wire::new(Box::new(socket)));
        let pings = PlainPings { wire: wire.clone(), has_pong: false };
        let keeper = Keeper::new(Some(pings), Traffic::new(window.bytes()), window, keep_alive);
        Self { wire, parser: Parser::new(), keeper }
    }

    /// The sending side.
    #[must_use]
    pub fn wire(&self) -> &Arc<Wire> {
        &self.wire
    }

    /// The received traffic of the connection.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        &self.keeper.traffic
    }

    /// The next frame, except pings and pongs. `None` when the peer has closed the connection.
    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame>, Broken>> {
        loop {
            match self.parser.next_frame().map_err(|fault| self.reject(fault))? {
                Some(Frame { kind: Kind::Ping, .. }) => self.wire.answer(Kind::Pong, 0, &[]),
                Some(Frame { kind: Kind::Pong, .. }) => self.keeper.pings.has_pong = true,
                Some(Frame { kind: Kind::Fail, payload, .. }) => {
                    return Poll::Ready(Err(Broken::Reported(String::from_utf8_lossy(&payload).into_owned())));
                }
                Some(frame) => return Poll::Ready(Ok(Some(frame))),
                None => match self.wire.poll_read(cx, self.parser.room())? {
                    Poll::Ready(0) => return Poll::Ready(self.parser.finish().map(|()| None).map_err(Into::into)),
                    Poll::Ready(bytes) => {
                        self.parser.note_read(bytes);
                        self.keeper.traffic.note_received(bytes);
                    }
                    // Each stream passes a grown window on with its next credit.
                    Poll::Pending => return self.keeper.poll(cx, |_| Ok(())).map(Err),
                },
            }
        }
    }

    /// Sends the peer its fault, if the socket has room. The caller must drop the link.
    pub fn reject(&self, fault: Fault) -> Broken {
        self.wire.send(Kind::Fail, 0, &[&Bytes::from(fault.to_string())]);
        self.wire.flush();
        fault.into()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.wire.close();
    }
}

impl Pings for PlainPings {
    fn send(&mut self) {
        self.has_pong = false;
        self.wire.answer(Kind::Ping, 0, &[]);
    }

    fn has_pong(&mut self, _: &mut Context<'_>) -> bool {
        self.has_pong
    }
}
