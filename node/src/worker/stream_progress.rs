//! Takes the progress of event streams, which cannot carry requests of their client.
//!
//! The response that opens a stream has a [`StreamTicket`]. The client sends the ticket back with its progress, in a request
//! of its own. A proxy can pass that request to any node, so the ticket names the node and the worker of the stream. It
//! also has a random secret, so only the stream's client can report for it.

use std::collections::BTreeMap;
use std::fmt;

use broky_proto::error::Refusal;
use broky_proto::id::NodeId;
use broky_proto::v1::{ErrorCode, Progress};
use broky_shard::{ReaderId, Shard, ShardConfig};
use serde::{Deserialize, Serialize};

use super::{Errands, Inbox, Readers, ToWorker};

/// Identifies an event stream in its cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamTicket {
    node: NodeId,
    worker: u16,
    index: usize,
    secret: u64,
}

/// A client's statement of the messages that its program has taken from a stream.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct StreamProgress {
    stream: String,
    /// The messages, values and expired messages since the start of the stream.
    messages: u64,
    /// When the last of them was stored, in Unix milliseconds.
    #[serde(default)]
    time_ms: i64,
}

impl StreamTicket {
    /// The ticket for a subscription of the worker with this shard. `None` when the system supplies no random numbers.
    pub(super) fn issue(id: ReaderId, config: &ShardConfig, readers: &Readers) -> Option<Self> {
        let secret = u64::from_le_bytes(ring::rand::generate(&ring::rand::SystemRandom::new()).ok()?.expose());
        readers.set_secret(id, secret);
        Some(Self { node: config.me.node, worker: config.shard.0, index: id.index(), secret })
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(4, '-');
        Some(Self {
            node: NodeId(parts.next()?.parse().ok()?),
            worker: parts.next()?.parse().ok()?,
            index: parts.next()?.parse().ok()?,
            secret: parts.next()?.parse().ok()?,
        })
    }
}

impl fmt::Display for StreamTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}-{}", self.node.0, self.worker, self.index, self.secret)
    }
}

impl StreamProgress {
    /// Passes reports to the nodes and workers of their streams.
    pub(super) async fn route(
        reports: Vec<Self>,
        me: NodeId,
        inboxes: &[Inbox],
        errands: &Errands,
    ) -> Result<(), Refusal> {
        let mut by_node = Self::group(reports, |ticket| ticket.node);
        Self::deliver(by_node.remove(&me).unwrap_or_default(), inboxes);
        if by_node.is_empty() || errands.forward_progress(by_node).await {
            return Ok(());
        }
        Err(Refusal::new(ErrorCode::NotReady, "the node of a stream does not answer"))
    }

    /// Passes reports to the workers of this node.
    pub(crate) fn deliver(reports: Vec<Self>, inboxes: &[Inbox]) {
        for (worker, reports) in Self::group(reports, |ticket| ticket.worker) {
            if let Some(inbox) = inboxes.get(usize::from(worker)) {
                // The send fails only when the node stops.
                let _ = inbox.send(ToWorker::StreamProgress(reports));
            }
        }
    }

    /// Records reports at the worker of their streams. Ignores those of streams that have ended.
    pub(super) fn record(reports: Vec<Self>, shard: &Shard, readers: &Readers) {
        for Self { stream, messages, time_ms } in reports {
            if let Some(id) = StreamTicket::parse(&stream).and_then(|it| readers.find(it.index, it.secret)) {
                readers.note_progress(shard, id, &Progress { messages, ts_broker: time_ms.saturating_mul(1_000_000) });
            }
        }
    }

    /// Drops the reports without a valid ticket.
    fn group<K: Ord>(reports: Vec<Self>, key: fn(StreamTicket) -> K) -> BTreeMap<K, Vec<Self>> {
        let mut groups = BTreeMap::<K, Vec<Self>>::new();
        for report in reports {
            if let Some(ticket) = StreamTicket::parse(&report.stream) {
                groups.entry(key(ticket)).or_default().push(report);
            }
        }
        groups
    }
}
