//! The entries of a backup: all values, and then each group followed by its jobs.
//!
//! An entry is one record of a checked file. Its head is JSON, and its body is a message of the client protocol. Times are
//! Unix milliseconds, so delays and times to live keep running while the file rests.

use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_client::{Job, JobState, MessageView};
use broky_node::checked_file::{Reader, Writer};
use broky_proto::v1::{GroupDefinition, Message, Restored};
use prost::Message as _;
use serde::{Deserialize, Serialize};

pub(super) const KIND: &[u8; 12] = b"broky backup";

pub(super) enum Entry {
    Value(Times, Message),
    Group(String, GroupDefinition),
    Job(Times, Message, Restored),
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Times {
    expires: Option<u64>,
    /// The end of the delay from the push.
    due: Option<u64>,
    /// The end of the wait after a failure.
    retry: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Head {
    Value(Times),
    Group(String),
    Job(Times),
}

impl Entry {
    pub(super) fn of_value(view: &MessageView<'_>) -> io::Result<Self> {
        let stored = Message::decode(view.encoded())?;
        let expires =
            (stored.ttl_ms > 0).then(|| (stored.ts_broker / 1_000_000).unsigned_abs() + u64::from(stored.ttl_ms));
        let message =
            Message { retain: true, if_absent: true, announce_expiry: stored.announce_expiry, ..content(stored) };
        Ok(Self::Value(Times { expires, ..Times::default() }, message))
    }

    pub(super) fn of_job(group: &str, job: &Job) -> io::Result<Self> {
        let stored = Message::decode(job.message.view().encoded())?;
        let state = Restored {
            group: group.to_owned(),
            origin: origin(&stored),
            attempts: job.attempt,
            failures: job.failures,
            is_dead: job.state == JobState::Dead,
            error: job.error.clone(),
            delay_ms: 0,
        };
        let until = job.due_in.map(|rest| unix_ms(rest) + 1);
        let times = Times {
            expires: job.expires_in.map(unix_ms),
            due: until.filter(|_| job.is_scheduled),
            retry: until.filter(|_| !job.is_scheduled),
        };
        Ok(Self::Job(times, content(stored), state))
    }

    pub(super) fn write(self, writer: &mut Writer) -> io::Result<()> {
        let (head, body) = match self {
            Self::Value(times, message) => (Head::Value(times), message.encode_to_vec()),
            Self::Group(name, definition) => (Head::Group(name), definition.encode_to_vec()),
            Self::Job(times, message, state) => {
                (Head::Job(times), Message { restored: state.encode_to_vec().into(), ..message }.encode_to_vec())
            }
        };
        writer.write(&serde_json::to_vec(&head)?, &body)
    }

    /// `None` at the end of the backup.
    pub(super) fn read(reader: &mut Reader) -> io::Result<Option<Self>> {
        let Some((head, body)) = reader.read()? else { return Ok(None) };
        Ok(Some(match serde_json::from_slice(head)? {
            Head::Value(times) => Self::Value(times, Message::decode(body)?),
            Head::Group(name) => Self::Group(name, GroupDefinition::decode(body)?),
            Head::Job(times) => {
                let message = Message::decode(body)?;
                let state = Restored::decode(&*message.restored)?;
                Self::Job(times, message, state)
            }
        }))
    }
}

impl Times {
    /// The message to push now. `None` when it has expired.
    pub(super) fn apply(self, message: Message, state: Option<Restored>) -> Option<Message> {
        let now = unix_ms(Duration::ZERO);
        let rest = |time: Option<u64>| time.unwrap_or(0).saturating_sub(now);
        let short = |time| rest(time).try_into().unwrap_or(u32::MAX);
        let restored = state
            .map(|state| Restored { delay_ms: short(self.retry), ..state }.encode_to_vec().into())
            .unwrap_or_default();
        let is_alive = self.expires.is_none() || rest(self.expires) > rest(self.due);
        // Subscribers must still learn that the value has ended.
        let ttl_ms = short(self.expires).max(message.announce_expiry.into());
        (is_alive || message.announce_expiry).then(|| Message { ttl_ms, delay_ms: rest(self.due), restored, ..message })
    }
}

/// Identifies a job in its first cluster, and after each restore.
pub(super) fn origin(stored: &Message) -> u64 {
    if let Ok(Restored { origin: origin @ 1.., .. }) = Restored::decode(&*stored.restored) {
        return origin;
    }
    let place = [stored.ts_broker.cast_unsigned(), stored.vbucket.into(), stored.offset].map(u64::to_le_bytes);
    let hash = ring::digest::digest(&ring::digest::SHA256, place.as_flattened());
    u64::from_le_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default())
}

/// The fields that depend neither on the cluster nor on the time.
fn content(Message { key, key_partition, payload, headers, uid, ts_producer, priority, .. }: Message) -> Message {
    Message { key, key_partition, payload, headers, uid, ts_producer, priority, ..Message::default() }
}

fn unix_ms(from_now: Duration) -> u64 {
    (SystemTime::now() + from_now)
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis()
        .try_into()
        .unwrap_or(u64::MAX)
}
