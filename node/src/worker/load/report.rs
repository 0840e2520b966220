//! The report about the load of a worker, a node or a cluster.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::worker::Excerpt;

/// The most users, keys or prefixes in a report.
pub(super) const ROWS_MAX: usize = 20;

/// `GET /connections`. Each list begins with the most bytes.
#[derive(Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub struct LoadReport {
    /// The busiest of the selected connections.
    pub connections: Vec<ConnectionReport>,
    /// The number of selected connections.
    pub selected: usize,
    /// The pushes of the busiest users, per second.
    pub users: Vec<Usage>,
    /// The pushes to the busiest keys, per second, estimated from a sample.
    pub keys: Vec<Usage>,
    /// One copy of the retained values, by the prefix of their keys and by the users that may push them.
    pub values: Vec<Usage>,
    /// Whether the measurement has only just begun, so that figures may be too low.
    pub is_partial: bool,
    /// Whether the report omits all keys, because the caller may be unable to reach the client port.
    pub hides_keys: bool,
    /// The nodes that did not answer.
    pub silent: Vec<String>,
}

/// The connection of a client.
#[derive(Serialize, Deserialize, Debug)]
pub struct ConnectionReport {
    /// Identifies the connection in the cluster.
    pub id: String,
    /// The name of the node.
    pub node: String,
    /// The latest user that has logged in on the connection.
    pub user: Option<String>,
    /// The header `broky-name`, or else the client id of MQTT, or else the user agent.
    pub name: String,
    /// The client's address, if the system reports it.
    pub address: Option<SocketAddr>,
    /// `plain`, `grpc`, `http`, `mqtt` or `mqtt-ws`. `None` before the first bytes.
    pub protocol: Option<String>,
    /// The time since the client has connected.
    pub age_seconds: f64,
    /// Pushed messages and enqueued jobs, including rejected ones.
    pub pushed_messages_per_second: f64,
    /// The bytes from the client, without the overhead of TLS.
    pub received_bytes_per_second: f64,
    /// The bytes to the client, without the overhead of TLS.
    pub sent_bytes_per_second: f64,
}

/// The messages of a user: all of them, or those with one key or prefix.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Usage {
    /// The name of the user. For values, a list of names, which can be empty.
    pub user: String,
    /// The key. For values, a prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Excerpt>,
    /// The number of messages.
    pub messages: f64,
    /// Their size.
    pub bytes: f64,
}

impl LoadReport {
    /// The shortest measurement that gives rates.
    pub(crate) const MEASURING_TIME: Duration = Duration::from_secs(1);

    /// Adds up the reports of workers or nodes, and keeps at most `limit` connections.
    pub(crate) fn sum(parts: impl IntoIterator<Item = Self>, limit: usize) -> Self {
        let mut sum = Self::default();
        for part in parts {
            sum.connections.extend(part.connections);
            sum.selected = sum.selected.saturating_add(part.selected);
            sum.users.extend(part.users);
            sum.keys.extend(part.keys);
            sum.values.extend(part.values);
            sum.is_partial |= part.is_partial;
            sum.silent.extend(part.silent);
        }
        let rate = |it: &ConnectionReport| it.received_bytes_per_second + it.sent_bytes_per_second;
        // The sort is stable, so that idle connections keep their places from one report to the next.
        sum.connections.sort_by(|one, other| rate(other).total_cmp(&rate(one)));
        sum.connections.truncate(limit);
        [&mut sum.users, &mut sum.keys, &mut sum.values].into_iter().for_each(combine);
        sum
    }

    pub(crate) fn hide_keys(&mut self) {
        self.hides_keys = true;
        self.keys.clear();
        self.values.iter_mut().for_each(|row| row.key = None);
        combine(&mut self.values);
    }
}

/// Adds up the rows of each user and key, and keeps the largest sums.
fn combine(rows: &mut Vec<Usage>) {
    rows.sort_by(|one, other| (&one.user, &one.key).cmp(&(&other.user, &other.key)));
    rows.dedup_by(|row, kept| {
        let is_same = row.user == kept.user && row.key == kept.key;
        if is_same {
            kept.messages += row.messages;
            kept.bytes += row.bytes;
        }
        is_same
    });
    rows.sort_by(|one, other| other.bytes.total_cmp(&one.bytes));
    rows.truncate(ROWS_MAX);
}
