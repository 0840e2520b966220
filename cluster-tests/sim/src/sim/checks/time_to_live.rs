//! A time to live is elapsed time, whatever the wall clocks show. No node withholds a message as expired before that time
//! has passed since a leader stored the message. No node hands the message out long after.
//!
//! The rule uses the time of the simulation, and none of the nodes' clocks. It allows for the two errors of the cluster
//! clock: the drift of monotonic clocks, and the delay of the reading that a new process adopts.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::Incoming;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::wire::{Fields, Push, stored_messages};

use super::{Broken, Checks, MessageId};
use crate::sim::desk::Desk;
use crate::sim::shop::Shop;
use crate::sim::teams::Teams;

const RULE: &str = "time to live";
/// Allows for rounding, and for the time between two steps of a coordinator.
const SLACK_MIN: Duration = Duration::from_millis(20);

/// The messages with a time to live.
#[derive(Default)]
pub(in crate::sim) struct TimeToLive {
    /// When the time to live of each message ends: at the earliest, and at the latest. A leader stores a message in one of
    /// the attempts to push it.
    ends: BTreeMap<MessageId, (Timestamp, Timestamp)>,
    /// The end on the cluster clock, for the messages that groups have read. It only tells expired messages from dropped ones.
    read: BTreeMap<(VBucketId, Offset), i64>,
    now: Timestamp,
    /// The most that two monotonic clocks can have drifted apart.
    drift: Duration,
    /// The sum of the delays of the readings that new processes have adopted.
    lag: Duration,
}

impl TimeToLive {
    /// Sets the time of the simulation. By then, each monotonic clock has drifted by at most `drift`.
    pub(in crate::sim) fn set_time(&mut self, now: Timestamp, drift: Duration) {
        self.now = now;
        self.drift = 2 * drift;
    }

    /// Notes that a new process has adopted a reading of the cluster clock that was `delay` old.
    pub(in crate::sim) fn note_adopted(&mut self, delay: Duration) {
        self.lag += delay;
    }

    /// Notes that a shard gets these messages to store.
    pub(in crate::sim) fn note_offered(&mut self, request: &[u8], push: &Push) {
        for entry in push.entries.iter().filter(|entry| entry.is_timed) {
            let message = entry.message.of(request);
            let key = entry.key.of(message);
            if Shop::has_key(key) || Desk::has_key(key) || Teams::has_key(key) {
                continue;
            }
            let fields = Fields::scan(message).unwrap();
            let end = self.now.plus(Duration::from_millis(fields.ttl_ms.into()));
            let id = MessageId::of_stored(fields.key.of(message), fields.payload.of(message), 0).unwrap();
            self.ends.entry(id).or_insert((end, end)).1 = end;
        }
    }

    /// Notes that a coordinator reads this message.
    pub(in crate::sim) fn note_read(&mut self, incoming: &Incoming) {
        let (_, message) = stored_messages(&incoming.body).next().unwrap().unwrap();
        self.read
            .extend(Fields::scan(message).unwrap().expires_at().map(|end| ((incoming.vbucket, incoming.offset), end)));
    }

    /// Whether a coordinator whose cluster clock shows `cluster_ns` takes this message for expired.
    pub(in crate::sim) fn seems_expired(&self, vbucket: VBucketId, offset: Offset, cluster_ns: i64) -> bool {
        self.read.get(&(vbucket, offset)).is_some_and(|end| *end < cluster_ns)
    }

    fn slack(&self) -> Duration {
        SLACK_MIN + self.drift + self.lag
    }

    /// The latest end of a time to live that a node may treat as passed now.
    pub(in crate::sim) fn horizon(&self) -> Timestamp {
        self.now.plus(self.slack())
    }

    /// Checks a message that a node has withheld. Returns false for a message without a time to live.
    pub(super) fn check_withheld(&self, id: MessageId, horizon: Timestamp) -> Result<bool, Broken> {
        // The id of an MQTT message has its offset, which is unknown when a shard gets it.
        match self.ends.get(&if id.is_of_group() { MessageId { sequence: 0, ..id } } else { id }) {
            Some((end, _)) if *end > horizon => {
                Err((RULE, format!("{id:?} is withheld at least {:?} before it expires", end.since(horizon))))
            }
            end => Ok(end.is_some()),
        }
    }

    /// Checks a message that a node has chosen to hand out, at the time `since` or later.
    fn check_handed_out(&self, id: MessageId, since: Timestamp) -> Result<(), Broken> {
        match self.ends.get(&id).map(|(_, end)| since.since(*end)) {
            Some(late) if late > self.slack() => Err((RULE, format!("{id:?} is handed out {late:?} after it expired"))),
            _ => Ok(()),
        }
    }
}

impl Checks {
    /// Whether the message at this offset has a time to live.
    pub(in crate::sim) fn has_ttl(&self, vbucket: VBucketId, offset: u64) -> bool {
        self.offsets.id_at(vbucket, offset).is_some_and(|id| self.time_to_live.ends.contains_key(&id))
    }

    /// Checks that the message at this offset had not expired at the time `since`, before which no node has handed it out.
    pub(in crate::sim) fn check_fresh(&self, vbucket: VBucketId, offset: u64, since: Timestamp) -> Result<(), Broken> {
        self.offsets.id_at(vbucket, offset).map_or(Ok(()), |id| self.time_to_live.check_handed_out(id, since))
    }

    /// Checks a message that a group has settled as expired.
    pub(in crate::sim) fn check_expired(
        &mut self,
        group: usize,
        vbucket: VBucketId,
        offset: u64,
    ) -> Result<(), Broken> {
        self.groups.note_processed(group, vbucket, offset);
        self.coverage.groups.expired += 1;
        let id = self.offsets.id_at(vbucket, offset).unwrap();
        let has_ttl = self.time_to_live.check_withheld(id, self.time_to_live.horizon())?;
        has_ttl.then_some(()).ok_or_else(|| (RULE, format!("{id:?} has expired without a time to live")))
    }
}
