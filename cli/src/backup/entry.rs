//! The entries of a backup: values, groups and jobs, and a summary at the end. A group precedes its jobs, and the last entry
//! of a value or of a job's name counts. Enqueued jobs have a kind of their own.
//!
//! An entry is one record of a checked file. Its head is JSON, and its body is a message of the client protocol. Times are
//! Unix milliseconds, so delays and times to live keep running while the file rests.

use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use broky_client::{JobState, Schedule};
use broky_delivery::Pattern;
use broky_node::checked_file::{Reader, Writer};
use broky_proto::job::{DUE_MS, HEADERS};
use broky_proto::v1::{self, Cursor, GroupDefinition, Job, Message, NewJob, Restored};
use bytes::Bytes;
use prost::Message as _;
use serde::{Deserialize, Serialize};

pub(super) const KIND: &[u8; 12] = b"broky backup";

pub(super) enum Entry {
    Value(Times, Message),
    Group(String, GroupDefinition),
    Job(Times, Message, Restored),
    /// An enqueued job, or the window of a finished one.
    Enqueued(Times, NewJob, Restored),
    /// A backup of broky 0.4 has none.
    Summary(Summary),
}

/// The contents of a backup.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) source: Option<Source>,
    pub(super) values: usize,
    pub(super) groups: usize,
    pub(super) jobs: usize,
    /// The reasons why the backup is partial. Empty for a complete one.
    pub(super) lacks: Vec<String>,
}

/// Identifies the data of a cluster. It changes when a vbucket may have lost messages.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Source {
    cluster: Vec<u8>,
    /// By vbucket.
    lineages: Vec<u64>,
}

/// The messages that a group reads.
#[derive(Default)]
pub(super) struct Selection {
    pub(super) patterns: Vec<Pattern>,
    key_partitions: Vec<Bytes>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Times {
    expires: Option<u64>,
    /// The end of the delay from the push.
    due: Option<u64>,
    /// The end of the wait after a failure.
    retry: Option<u64>,
    /// The end of the window of a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    window: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Head {
    Value(Times),
    Group(String),
    Job(Times),
    Enqueued(Times),
    Summary(Summary),
}

impl Entry {
    pub(super) fn of_value(stored: Message) -> Self {
        let times =
            Times { expires: (stored.ttl_ms > 0).then(|| after(&stored, stored.ttl_ms.into())), ..Times::default() };
        let Message { announce_expiry, evictable, .. } = stored;
        let message = Message { retain: true, if_absent: true, announce_expiry, evictable, ..content(stored) };
        Self::Value(times, message)
    }

    /// The durations of `job` count from now.
    pub(super) fn of_job(group: &str, stored: Message, job: Job) -> Self {
        let end = |rest_ms: u64| (rest_ms > 0).then(|| unix_ms(Duration::from_millis(rest_ms)));
        let until = end(job.due_in_ms).map(|until| until + 1);
        let times = Times {
            expires: end(job.ttl_left_ms.into()),
            due: until.filter(|_| job.is_scheduled),
            retry: until.filter(|_| !job.is_scheduled),
            window: end(job.window_left_ms.into()),
        };
        let state = Restored {
            group: group.to_owned(),
            origin: origin(&stored),
            attempts: job.attempts,
            failures: job.failures,
            is_dead: job.state() == v1::JobState::Dead,
            error: job.error.clone(),
            failed_by: job.failed_by.clone(),
            failed_at_ms: job.failed_at_ms,
            ..Restored::default()
        };
        if !job.is_enqueued {
            return Self::Job(times, content(stored), state);
        }
        let mut message = content(stored);
        let due = message.headers.get(DUE_MS).filter(|_| job.schedule.is_some());
        message.due_ms = due.and_then(|text| str::from_utf8(text).ok()?.parse().ok()).unwrap_or(0);
        message.headers.retain(|name, _| !HEADERS.contains(&name.as_str()));
        let new = NewJob {
            message: Some(message),
            is_done: job.state() == v1::JobState::Done,
            name: Some(job.name).filter(|name| !name.is_empty()),
            schedule: job.schedule,
            ..NewJob::default()
        };
        Self::Enqueued(times, new, state)
    }

    pub(super) fn write(self, writer: &mut Writer) -> io::Result<()> {
        let (head, body) = match self {
            Self::Value(times, message) => (Head::Value(times), message.encode_to_vec()),
            Self::Group(name, definition) => (Head::Group(name), definition.encode_to_vec()),
            Self::Summary(summary) => (Head::Summary(summary), Vec::new()),
            Self::Job(times, message, state) => {
                (Head::Job(times), Message { restored: state.encode_to_vec().into(), ..message }.encode_to_vec())
            }
            Self::Enqueued(times, mut job, state) => {
                job.message.get_or_insert_default().restored = state.encode_to_vec().into();
                (Head::Enqueued(times), job.encode_to_vec())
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
            Head::Summary(summary) => Self::Summary(summary),
            Head::Enqueued(times) => {
                let mut job = NewJob::decode(body)?;
                let state = Restored::decode(&*job.message.get_or_insert_default().restored)?;
                Self::Enqueued(times, job, state)
            }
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

    /// The job to enqueue now. `None` when the job and its window have both ended.
    pub(super) fn apply_enqueued(self, mut job: NewJob, state: Restored) -> Option<NewJob> {
        let window_ms = self.window.filter(|_| job.name.is_some()).unwrap_or(0).saturating_sub(unix_ms(Duration::ZERO));
        let window_ms = window_ms.try_into().unwrap_or(u32::MAX);
        // The run of a schedule has its due time in its message.
        let times = Self { due: self.due.filter(|_| job.schedule.is_none()), ..self };
        match job.message.take().filter(|_| !job.is_done).and_then(|message| times.apply(message, Some(state))) {
            Some(message) => Some(NewJob { message: Some(message), window_ms, ..job }),
            None => (window_ms > 0).then_some(NewJob { window_ms, is_done: true, ..job }),
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} values, {} groups and {} jobs", self.values, self.groups, self.jobs)
    }
}

impl Source {
    /// `cursors` ascend by vbucket.
    pub(super) fn of(cluster: &[u8], cursors: &[Cursor]) -> Self {
        Self { cluster: cluster.to_vec(), lineages: cursors.iter().map(|cursor| cursor.lineage).collect() }
    }
}

impl Selection {
    pub(super) fn of(definition: &GroupDefinition) -> anyhow::Result<Self> {
        let patterns = definition.patterns.iter().map(|text| Pattern::parse(text)).collect::<Result<_, _>>()?;
        Ok(Self { patterns, key_partitions: definition.key_partitions.clone() })
    }

    pub(super) fn has(&self, message: &Message) -> bool {
        self.patterns.iter().any(|pattern| pattern.matches(&message.key))
            && (self.key_partitions.is_empty() || self.key_partitions.contains(&identity(message).0))
    }
}

/// The key_partition and the key, which together identify a value.
pub(super) fn identity(Message { key, key_partition, .. }: &Message) -> (Bytes, Bytes) {
    (if key_partition.is_empty() { key } else { key_partition }.clone(), key.clone())
}

/// A job of a list, in the form of the protocol.
pub(crate) fn listed_job(job: &broky_client::Job) -> io::Result<Job> {
    let ms = |rest: Option<Duration>| rest.map_or(0, |rest| rest.as_millis());
    Ok(Job {
        message: Some(Message::decode(job.message.view().encoded())?),
        state: if job.state == JobState::Done {
            v1::JobState::Done.into()
        } else {
            state_of(job.state == JobState::Dead)
        },
        attempts: job.attempt,
        failures: job.failures,
        error: job.error.clone(),
        failed_by: job.failed_by.clone(),
        failed_at_ms: ms(job.failed_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok())).try_into().unwrap_or(0),
        due_in_ms: ms(job.due_in).try_into().unwrap_or(u64::MAX),
        is_scheduled: job.is_scheduled,
        ttl_left_ms: ms(job.expires_in).try_into().unwrap_or(u32::MAX),
        is_enqueued: job.is_enqueued,
        is_replaced: job.is_replaced,
        name: job.name.clone().unwrap_or_default(),
        schedule: job.schedule.clone().map(schedule_of).transpose()?,
        window_left_ms: ms(job.window_left).try_into().unwrap_or(u32::MAX),
        ..Job::default()
    })
}

/// The job that a message of the log becomes in a group. `None` when the group skips the message.
pub(super) fn unread_job(group: &str, stored: Message) -> Option<Job> {
    let state = Restored::decode(&*stored.restored).unwrap_or_default();
    if !stored.restored.is_empty() && state.group != group {
        return None;
    }
    let rest = |end: u64| end.saturating_sub(unix_ms(Duration::ZERO));
    let scheduled_ms = match (stored.due_ms, stored.delay_ms) {
        (0, 0) => 0,
        (0, delay_ms) => rest(after(&stored, delay_ms)),
        (due_ms, _) => rest(due_ms),
    };
    let retry_ms = if state.delay_ms > 0 { rest(after(&stored, state.delay_ms.into())) } else { 0 };
    let ttl_left_ms = if stored.ttl_ms > 0 { rest(after(&stored, stored.ttl_ms.into())).max(1) } else { 0 };
    Some(Job {
        message: Some(stored),
        state: state_of(state.is_dead),
        attempts: state.attempts,
        failures: state.failures,
        error: state.error,
        failed_by: state.failed_by,
        failed_at_ms: state.failed_at_ms,
        due_in_ms: scheduled_ms.max(retry_ms),
        is_scheduled: scheduled_ms > 0,
        ttl_left_ms: ttl_left_ms.try_into().unwrap_or(u32::MAX),
        ..Job::default()
    })
}

fn schedule_of(schedule: Schedule) -> io::Result<v1::Schedule> {
    match schedule {
        Schedule::Every(interval) => Ok(v1::Schedule {
            every_ms: interval.as_millis().try_into().unwrap_or(u64::MAX),
            ..v1::Schedule::default()
        }),
        Schedule::Cron { expression, zone } => Ok(v1::Schedule { every_ms: 0, cron: expression, zone }),
        other => Err(io::Error::other(format!("a backup cannot hold the schedule {other:?}"))),
    }
}

fn state_of(is_dead: bool) -> i32 {
    i32::from(if is_dead { v1::JobState::Dead } else { v1::JobState::Waiting })
}

/// The end of a duration that has begun when the leader stored a message.
fn after(stored: &Message, duration_ms: u64) -> u64 {
    (stored.ts_broker / 1_000_000).unsigned_abs().saturating_add(duration_ms)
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
