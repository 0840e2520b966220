//! The data plane between nodes: replication, forwarded pushes and relayed deliveries over HTTP/2. The workers' own
//! threads serve and drive the streams.
//!
//! A shard dials every process that holds replicas of the vbuckets it leads. It sends blocks on one stream of that
//! connection, and the follower answers with acknowledgements. On a second connection a worker forwards pushes to the
//! process that leads their vbuckets, and receives the outcomes. On further connections a node reads the deliveries
//! that it relays to its own clients. The single calls that it relays to coordinators share their connections ([`pool`]).
//!
//! Under a light load, the replication frames of all shards take one further connection, in the plain framing ([`shared`]).
//!
//! This module only moves frames. The shard interprets them.

mod consume;
pub(crate) mod forward;
mod forward_waits;
mod frames;
mod inbound;
mod keep_alive;
pub(crate) mod links;
mod notices;
mod outbound;
mod paths;
pub(crate) mod peers;
mod pool;
pub(crate) mod relay_bodies;
pub(crate) mod relays;
pub(crate) mod replicate;
pub(crate) mod shared;

use broky_net::http2::{Window, WindowBudget};

pub(crate) use consume::{decode_response, encode_request, omits_cause};
pub(crate) use frames::FrameQueue;
use frames::Frames;
pub(crate) use outbound::Outbound;

/// The purpose of a stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Method {
    /// Blocks, sent to a follower.
    Replicate,
    /// Pushes, sent to a leader.
    Forward,
    /// Deliveries, read from the leader of a vbucket.
    Relay,
    /// Older messages that a new subscription asks for, read from the leader of a vbucket.
    History,
    /// The `Consume` call of a consumer group's member, relayed to the group's coordinator.
    Consume,
    /// The link from a worker's MQTT clients to the hosts of their sessions. It has the format of `Consume`.
    Mqtt,
}

impl Method {
    const ALL: [Self; 6] = [Self::Replicate, Self::Forward, Self::Relay, Self::History, Self::Consume, Self::Mqtt];

    /// The stream's flow-control window: the most bytes that may be sent before the receiver has read them.
    fn window(self, budget: &WindowBudget) -> Window {
        match self {
            Self::Replicate | Self::Forward | Self::Relay => Window::fixed(STREAM_WINDOW_BYTES),
            Self::History | Self::Mqtt => Window::growing(READER_WINDOW_BYTES, budget.clone()),
            Self::Consume => Window::fixed(READER_WINDOW_BYTES),
        }
    }

    fn path(self) -> &'static str {
        match self {
            Self::Replicate => "/broky.data.v1.Data/Replicate",
            Self::Forward => "/broky.data.v1.Data/Forward",
            Self::Relay => "/broky.data.v1.Data/Relay",
            Self::History => "/broky.data.v1.Data/History",
            Self::Consume => "/broky.data.v1.Data/Consume",
            Self::Mqtt => "/broky.data.v1.Data/Mqtt",
        }
    }
}

/// The HTTP header with a stream's serial number. Each stream that a worker opens gets a higher number than the
/// previous one. So the receiver can identify the newest stream, even when streams arrive out of order.
const SERIAL: &str = "broky-serial";

/// The header with the number of a replication stream on the shared connection. A follower that can share repeats it.
const SHARE: &str = "broky-share";

/// The most streams on one connection. Only the single calls of groups share one: see [`pool`].
const STREAMS_MAX: u32 = 16;
/// The largest HTTP/2 frame. When a gRPC message fits into one frame, the receiver need not reassemble the message.
const FRAME_BYTES_MAX: u32 = 4 << 20;
/// The flow-control window of the streams for replication and relayed deliveries. It has room for
/// several blocks. So when a follower has read one block, the next block has already arrived.
const STREAM_WINDOW_BYTES: u32 = 32 << 20;
/// The first window for the pushes that another node forwards. A leader stops reading them while its followers are slow, and
/// then holds this window of each sender.
const FORWARD_WINDOW_BYTES: u32 = 1 << 20;
/// The window of a stream for one client. It is small, because many such streams may be open, and their readers may be slow.
const READER_WINDOW_BYTES: u32 = 256 << 10;
