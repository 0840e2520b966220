//! [`GroupDefinition`]: the patterns and options of a group, as its coordinator reports them.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::v1;
use bytes::Bytes;

/// The ack deadline of a group that states none.
const ACK_DEADLINE: Duration = Duration::from_secs(30);

/// The patterns and options of a consumer group.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct GroupDefinition {
    /// The patterns of the messages that the group reads.
    pub patterns: Vec<Bytes>,
    /// The key_partitions that the group reads. Empty when it reads all.
    pub key_partitions: Vec<Bytes>,
    /// The names and values of the options, such as `ack_deadline_ms` and `30000`.
    pub options: BTreeMap<String, String>,
    /// The number of seeks so far.
    pub seeks: u64,
}

impl GroupDefinition {
    /// How long a member may work on a message without extending its deadline.
    #[must_use]
    pub fn ack_deadline(&self) -> Duration {
        let millis = self.options.get("ack_deadline_ms").and_then(|millis| millis.parse().ok());
        millis.map_or(ACK_DEADLINE, Duration::from_millis)
    }

    /// The longest time of one run of a job, if the group has such a limit.
    #[must_use]
    pub fn time_limit(&self) -> Option<Duration> {
        self.options.get("time_limit_ms")?.parse().ok().filter(|millis| *millis > 0).map(Duration::from_millis)
    }

    /// Whether the key_partitions of the group take turns.
    #[must_use]
    pub fn is_fair(&self) -> bool {
        self.options.get("fair").is_some_and(|fair| fair != "false")
    }

    /// The key to which the group pushes dead letters, if it has one.
    #[must_use]
    pub fn dead_letter_key(&self) -> Option<&str> {
        self.options.get("dead_letter_key").map(String::as_str).filter(|key| !key.is_empty())
    }

    /// Whether the group keeps the messages of each key_partition in order.
    pub(super) fn is_ordered(&self) -> bool {
        self.options.get("mode").is_some_and(|mode| mode != "round_robin")
    }
}

impl From<v1::GroupDefinition> for GroupDefinition {
    fn from(v1::GroupDefinition { patterns, key_partitions, options, seeks }: v1::GroupDefinition) -> Self {
        Self { patterns, key_partitions, options: options.into_iter().collect(), seeks }
    }
}
