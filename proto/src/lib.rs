//! Wire types of broky, and the ids and units that all crates share.
//!
//! - [`v1`] holds the generated messages of the client protocol. With the feature `tonic`, `v1::broker_client` holds
//!   the generated tonic client. `examples/tonic_client.rs` uses it.
//! - `pubsub_v1` holds the small service `PubSub`, with the feature `tonic`. `examples/feed.rs` uses it.
//! - [`id`] holds ids, positions and sizes; [`block`] holds those of blocks.
//! - [`wire`] reads and extends encoded messages in place.
//! - [`frame`] implements gRPC's length-prefixed framing.
//! - [`error`] holds the stable error codes.
//! - [`pack`] shrinks positions, and [`checkpoint`] shares them between the subscriptions of a client.
//! - [`read`] builds the requests with which a node reads at the leaders.
//! - [`job`] names the place and the headers of enqueued jobs.
//! - [`request`] names the headers of requests and replies.
//! - [`system`] names the keys that broky itself uses.
//! - [`units`] parses sizes.
//! - [`peer`] is the greeting between nodes; [`replicate`], [`forward`] and [`relay`] are their data frames.
//!
//! This crate depends on no other crate of the workspace. Except in the tonic client, it uses no clock, socket or thread.
//!
//! After a change to a `.proto` file, run `scripts/generate-proto` and commit `src/generated`.

pub mod block;
pub mod checkpoint;
pub mod error;
pub mod forward;
pub mod frame;
pub mod id;
pub mod job;
pub mod limits;
pub mod pack;
pub mod peer;
pub mod planted;
pub mod read;
pub mod relay;
pub mod replicate;
pub mod request;
pub mod resume;
pub mod system;
pub mod time;
pub mod topic;
pub mod units;
pub mod vbucket_map;
pub mod wire;

/// Generated messages of package `broky.v1`.
#[expect(missing_docs, clippy::large_enum_variant, reason = "generated; the comments are in the .proto file")]
#[cfg_attr(feature = "tonic", expect(clippy::allow_attributes_without_reason, reason = "generated"))]
pub mod v1 {
    include!("generated/broky.v1.rs");
}

/// Generated messages and service of package `broky.pubsub.v1`: push and subscribe for programs without a library.
#[cfg(any(feature = "peer", feature = "tonic"))]
#[expect(
    missing_docs,
    clippy::allow_attributes_without_reason,
    reason = "generated; the comments are in the .proto file"
)]
#[cfg_attr(feature = "peer", expect(clippy::allow_attributes, reason = "generated"))]
pub mod pubsub_v1 {
    include!("generated/broky.pubsub.v1.rs");
}

/// Generated messages of package `broky.data.v1`: messages, acknowledgements and interests between nodes.
#[expect(missing_docs, reason = "generated; the comments are in the .proto file")]
pub mod data_v1 {
    include!("generated/broky.data.v1.rs");
}

/// Generated messages and service of package `broky.peer.v1`: the control plane between nodes.
#[cfg(feature = "peer")]
#[expect(
    missing_docs,
    clippy::allow_attributes_without_reason,
    clippy::allow_attributes,
    reason = "generated; the comments are in the .proto file"
)]
pub mod peer_v1 {
    include!("generated/broky.peer.v1.rs");
}

/// Prefix of the keys of the broker's own messages. Only a pattern that starts with this literal text matches them. So
/// a subscriber to `*` receives only messages of clients.
pub const SYSTEM_PREFIX: &[u8] = system::PREFIX.as_bytes();

/// The header that says why a node has pushed a message: a dead letter, or the removal of an expired or evicted value.
pub const REASON_HEADER: &str = "broky-reason";

/// The header that ties a call to the `Heartbeats` call of its connection.
pub const HEARTBEATS_HEADER: &str = "broky-heartbeats";

/// The header in which a client names itself for operators: percent-encoded UTF-8.
pub const NAME_HEADER: &str = "broky-name";

/// The encoded `FileDescriptorSet` of the packages `broky.v1` and `broky.pubsub.v1`, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// The pattern that matches only this key.
#[must_use]
pub fn exact_pattern(key: &[u8]) -> bytes::Bytes {
    key.iter().flat_map(|byte| b"*?\\".contains(byte).then_some(b'\\').into_iter().chain([*byte])).collect()
}

impl v1::Message {
    /// The encoded fields 16 to 22, and 24. Empty for a message without [terms](wire::Terms).
    #[must_use]
    pub fn encode_terms(&self) -> Vec<u8> {
        let Self { delay_ms, due_ms, priority, if_offset, if_absent, announce_expiry, evictable, .. } = *self;
        let restored = self.restored.clone();
        prost::Message::encode_to_vec(&Self {
            delay_ms,
            due_ms,
            priority,
            if_offset,
            if_absent,
            announce_expiry,
            restored,
            evictable,
            ..Self::default()
        })
    }
}
