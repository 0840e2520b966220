//! The state of one connected service instance: the records that it has not acknowledged, and whether it gets more.
//!
//! An instance gets records as long as it acknowledges each one in time. An idle instance gets a liveness *probe*
//! (`ack_request` in the code), and must acknowledge it like a record.
//!
//! An instance that misses a deadline is *suspended*: it leaves the consumer group, and other instances get its
//! records. After a pause, the suspended instance gets another probe, and rejoins the group if it answers. A broken
//! instance may answer probes but no records, and then delays some records each time it rejoins. To make that rare, the
//! pause doubles with each suspension.
//!
//! The time to acknowledge begins when the record is ready to be sent. So a record also times out when the instance
//! does not read from its connection.
//!
//! `Instance` is generic over the record type, so that tests can use strings instead of records from a real consumer
//! group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::frames::RecordId;

/// The longest pause before an instance that missed a deadline gets its next liveness probe.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The connection is closed when the instance has sent nothing for this long. The time exceeds [`PAUSE_MAX`], so that
/// the instance gets a last probe.
const SILENCE_MAX: Duration = Duration::from_secs(90);

/// The limits that apply to each instance.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// An instance must acknowledge each record and each liveness probe within this time.
    pub(crate) ack: Duration,
    /// Number of records that an instance may hold without acknowledging them.
    pub(crate) in_flight: usize,
}

impl Limits {
    /// An instance that is idle for this long gets a probe: 75 ms with the default `--ack-timeout` of 50 ms.
    fn idle(&self) -> Duration {
        self.ack.mul_f64(1.5)
    }
}

/// An action that the task of the instance's connection must carry out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Send a probe that the instance must acknowledge.
    Ask,
    /// Leave the group, and return all records to it.
    Suspend,
    /// Close the connection: the instance is gone.
    Close,
}

/// The meaning of an acknowledgement.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Acked<R> {
    /// The instance has acknowledged this record.
    Record(R),
    /// A suspended instance has answered a liveness probe. The caller must make the instance a member of the consumer
    /// group again.
    Resumed,
    /// The acknowledgement changes nothing. It is late, repeated or unknown, or it answers a probe.
    Nothing,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The instance gets records.
    Active,
    /// The instance gets no records. The value is the time of its next probe.
    Suspended(Instant),
}

/// A connected service instance, and the records that it has not acknowledged.
pub(crate) struct Instance<R> {
    limits: Limits,
    phase: Phase,
    /// The records without an acknowledgement, each with its deadline.
    held: BTreeMap<RecordId, (Instant, R)>,
    /// The deadlines of `held`, earliest first.
    deadlines: BTreeSet<(Instant, RecordId)>,
    /// Deadline of the unanswered probe.
    asked: Option<Instant>,
    /// When the instance last got a record or sent an acknowledgement.
    active_at: Instant,
    /// The last time at which the instance sent something.
    heard_at: Instant,
    /// The delay between the next suspension of the instance and the liveness probe that follows. It doubles with each
    /// suspension, up to `PAUSE_MAX`. An acknowledged record resets it.
    pause: Duration,
}

impl<R> Instance<R> {
    pub(crate) fn new(now: Instant, limits: Limits) -> Self {
        Self {
            limits,
            phase: Phase::Active,
            held: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            asked: None,
            active_at: now,
            heard_at: now,
            pause: limits.ack * 2,
        }
    }

    /// Whether the instance may get another record.
    pub(crate) fn has_room(&self) -> bool {
        self.phase == Phase::Active && self.held.len() < self.limits.in_flight
    }

    /// Assigns a record to the instance. Returns the record as `Err` if an acknowledgement of `id` would be ambiguous:
    /// - The instance already holds a record with this id.
    /// - `id` is `RecordId::ACK_REQUEST`, which is reserved for liveness probes.
    pub(crate) fn handle_record(&mut self, now: Instant, id: RecordId, record: R) -> Result<(), R> {
        if self.held.contains_key(&id) || id == RecordId::ACK_REQUEST {
            return Err(record);
        }
        let deadline = now + self.limits.ack;
        self.held.insert(id, (deadline, record));
        self.deadlines.insert((deadline, id));
        self.active_at = now;
        Ok(())
    }

    /// Handles an acknowledgement that the instance has sent.
    pub(crate) fn handle_ack(&mut self, now: Instant, id: RecordId) -> Acked<R> {
        (self.active_at, self.heard_at) = (now, now);
        if id == RecordId::ACK_REQUEST {
            let is_answer = self.asked.take().is_some();
            if is_answer && self.phase != Phase::Active {
                self.phase = Phase::Active;
                return Acked::Resumed;
            }
            return Acked::Nothing;
        }
        let Some((deadline, record)) = self.held.remove(&id) else { return Acked::Nothing };
        self.deadlines.remove(&(deadline, id));
        self.pause = self.limits.ack * 2;
        Acked::Record(record)
    }

    /// When the caller must next call [`Instance::handle_timeout`].
    pub(crate) fn next_timeout(&self) -> Instant {
        let next = match (self.asked, self.phase) {
            (Some(asked), _) => asked,
            (None, Phase::Suspended(until)) => until,
            (None, Phase::Active) => self.active_at + self.limits.idle(),
        };
        // An instance with unacknowledged records needs no new liveness probe: if the instance hangs, its oldest record
        // times out.
        let oldest = self.deadlines.first().map(|(deadline, _)| *deadline);
        oldest.map_or(next, |oldest| if self.asked.is_some() { oldest.min(next) } else { oldest })
    }

    /// Handles the deadlines that have passed.
    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Option<Action> {
        if now < self.next_timeout() {
            return None;
        }
        match self.phase {
            Phase::Active if self.deadlines.is_empty() && self.asked.is_none() => Some(self.ask(now)),
            Phase::Active => {
                self.suspend(now);
                Some(Action::Suspend)
            }
            Phase::Suspended(_) if now.duration_since(self.heard_at) >= SILENCE_MAX => Some(Action::Close),
            Phase::Suspended(_) if self.asked.is_none() => Some(self.ask(now)),
            Phase::Suspended(_) => {
                self.suspend(now);
                None
            }
        }
    }

    /// Takes all records from the instance. The caller returns them to the group.
    pub(crate) fn take_records(&mut self) -> Vec<R> {
        self.deadlines.clear();
        std::mem::take(&mut self.held).into_values().map(|(_, record)| record).collect()
    }

    /// The records that the instance holds.
    pub(crate) fn records(&self) -> impl Iterator<Item = &R> {
        self.held.values().map(|(_, record)| record)
    }

    fn ask(&mut self, now: Instant) -> Action {
        self.asked = Some(now + self.limits.ack);
        Action::Ask
    }

    fn suspend(&mut self, now: Instant) {
        self.asked = None;
        self.phase = Phase::Suspended(now + self.pause);
        self.pause = (self.pause * 2).min(PAUSE_MAX.max(self.limits.ack * 2));
    }
}

#[cfg(test)]
#[path = "instance_tests.rs"]
mod tests;
