//! A member of a consumer group for tests, over low-level gRPC. The member never reconnects. It settles (for example,
//! acknowledges) a message only when the test tells it to.

use std::net::SocketAddr;

use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ConsumeResponse, Gap, Join, Settle, SettleKind, Settlement};

use crate::grpc::{Call, Connection, End};

/// A member of a consumer group, with its own connection. Dropping this value closes the connection.
#[derive(Debug)]
pub struct Member {
    _connection: Connection,
    call: Call,
    /// The epoch of the group's coordinator. Each settlement must contain this epoch.
    pub epoch: u64,
}

/// A message as a member received it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Received {
    /// The payload, which must be text.
    pub payload: String,
    /// The message's vbucket.
    pub vbucket: u32,
    /// The message's offset.
    pub offset: u64,
    /// The number of deliveries of this message so far, including this one.
    pub attempt: u32,
}

/// Makes the request to join a group that reads one pattern. The member's name is `member-ID`, and it accepts up to
/// 1,000 unacknowledged messages.
#[must_use]
pub fn join(group: &str, pattern: &str, id: u64) -> Join {
    Join {
        group: group.to_owned(),
        name: format!("member-{id}"),
        patterns: vec![pattern.to_owned().into()],
        member_id: id,
        credit: 1_000,
        ..Join::default()
    }
}

impl Member {
    /// Joins a group.
    ///
    /// # Panics
    /// When the node refuses the member.
    pub async fn join(address: SocketAddr, join: Join) -> Self {
        Self::try_join(address, join).await.unwrap()
    }

    /// Joins a group, unless the node refuses the member.
    ///
    /// # Errors
    /// The node's refusal.
    ///
    /// # Panics
    /// When the first response does not confirm the member.
    pub async fn try_join(address: SocketAddr, join: Join) -> Result<Self, End> {
        let mut connection = Connection::open(address).await;
        let mut call = connection.call("Consume").await;
        call.send_message(&ConsumeRequest { request: Some(Request::Join(join)) });
        let first: ConsumeResponse = call.next().await?;
        let epoch = first.joined.unwrap().epoch;
        Ok(Self { _connection: connection, call, epoch })
    }

    /// Receives exactly `count` messages.
    ///
    /// # Panics
    /// When the last response takes the total above `count`.
    pub async fn receive(&mut self, count: usize) -> Vec<Received> {
        let mut received = Vec::new();
        while received.len() < count {
            received.extend(self.next().await);
        }
        assert_eq!(received.len(), count, "{received:?}");
        received
    }

    /// Receives the messages of the next response. If the response is a heartbeat, the list is empty.
    ///
    /// # Panics
    /// When the call ends.
    pub async fn next(&mut self) -> Vec<Received> {
        let response: ConsumeResponse = self.call.next().await.unwrap();
        let attempts = response.attempts;
        let received = response.messages.into_iter().enumerate().map(|(at, message)| Received {
            payload: String::from_utf8(message.payload.to_vec()).unwrap(),
            vbucket: message.vbucket,
            offset: message.offset,
            attempt: attempts.get(at).copied().unwrap_or(1),
        });
        received.collect()
    }

    /// Receives responses until one contains a message. Returns the gap notices of these responses.
    ///
    /// # Panics
    /// When the call ends.
    pub async fn gaps(&mut self) -> Vec<Gap> {
        let mut gaps = Vec::new();
        loop {
            let response: ConsumeResponse = self.call.next().await.unwrap();
            gaps.extend(response.gaps);
            if !response.messages.is_empty() {
                return gaps;
            }
        }
    }

    /// Settles messages, for example with an acknowledgement. `kind` applies to all of them.
    pub fn settle(&mut self, messages: &[Received], kind: SettleKind) {
        let settle = |message: &Received| Settlement {
            error: String::new(),
            vbucket: message.vbucket,
            offset: message.offset,
            kind: kind.into(),
            delay_ms: 0,
        };
        let settle =
            Settle { epoch: self.epoch, settlements: messages.iter().map(settle).collect(), ..Settle::default() };
        self.call.send_message(&ConsumeRequest { request: Some(Request::Settle(settle)) });
    }

    /// Sends any request.
    pub fn send(&mut self, request: Request) {
        self.call.send_message(&ConsumeRequest { request: Some(request) });
    }

    /// Waits until the node ends the call. Ignores all messages that arrive before the end.
    pub async fn end(&mut self) -> End {
        loop {
            if let Err(end) = self.call.next::<ConsumeResponse>().await {
                return end;
            }
        }
    }

    /// Leaves the group, and waits until the coordinator has handled all earlier requests.
    ///
    /// # Panics
    /// When the node reports an error.
    pub async fn leave(mut self) {
        self.call.half_close();
        let end = self.end().await;
        assert_eq!(end.status, Some(0), "{end:?}");
    }
}
