//! Evicts the history of the local cluster, so that a subscriber that is away gets a gap.

use std::time::Duration;

use anyhow::Context as _;
use broky_client::{Client, Message, ProducerOptions};
use broky_proto::request::INBOX_PREFIX;
use bytes::Bytes;

use crate::local::MEMORY_MIB;

/// Eviction spares small histories, so each vbucket needs many messages.
const MESSAGE_BYTES: usize = 4 << 10;

/// With three copies, each node gets twice its memory. The pattern `*` does not match these messages.
pub(super) async fn evict_history(client: &Client, nodes: usize) -> anyhow::Result<()> {
    let producer = client.producer_with(ProducerOptions { delivery_timeout: Duration::MAX, ..Default::default() })?;
    let payload = Bytes::from(vec![0; MESSAGE_BYTES]);
    for number in 0..(MEMORY_MIB << 20) / MESSAGE_BYTES * nodes * 2 / 3 {
        let message = Message::new(format!("{INBOX_PREFIX}flood/{number}"), payload.clone());
        producer.push_detached(message).await.context("cannot evict the history")?;
    }
    producer.close().await;
    Ok(())
}
