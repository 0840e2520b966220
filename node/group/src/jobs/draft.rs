//! Turns a request for a new job into the stored message of an enqueued job, and back.
//!
//! The name, the window and the schedule of a job are headers of its message. So they are saved, restored and shown with the
//! message, and need no record of their own.

use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Offset, Token};
use broky_proto::job::{self, ENQUEUED, NAME_BYTES_MAX};
use broky_proto::limits::{BACKLOG_OVERHEAD_BYTES, DELAY_MS_MAX, KEY_BYTES_MAX};
use broky_proto::request::TRACE_HEADERS;
use broky_proto::v1::{self, ErrorCode, Message, NewJob};
use broky_proto::wire::{
    Fields, Stored, Terms, append_stored, delimited_fields, stored_len, stored_len_max, stored_messages,
};
use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, uint32, uint64};

use super::{Incoming, Job};
use crate::clock::Clock;
use crate::schedule::{Due, Schedule, Zones};

const NS_PER_MS: i64 = 1_000_000;
/// The most bytes that the delay and the due time add to the run of a schedule.
const DUE_BYTES_MAX: usize = 40;
/// The numbers of fields of a `Message`.
const KEY_FIELD: u32 = 2;
const PAYLOAD_FIELD: u32 = 3;
const HEADERS_FIELD: u32 = 6;
const TTL_FIELD: u32 = 8;
const DELAY_FIELD: u32 = 16;

/// A valid job that the group does not have yet.
pub(crate) struct Draft {
    /// The message, without the fields that the group assigns.
    encoded: Vec<u8>,
    pub(crate) name: Option<Bytes>,
    pub(crate) replaces: bool,
    pub(crate) has_window: bool,
    /// Whether the job is from a backup.
    pub(crate) is_restored: bool,
    /// Whether the job is a dead letter from a backup.
    pub(crate) is_dead: bool,
    /// For a job with a schedule: the time of its run.
    pub(crate) due: Option<Due>,
}

/// The headers of an enqueued job that the group needs often.
#[derive(Clone, Copy, Default)]
pub(crate) struct Label<'a> {
    pub(crate) name: Option<&'a [u8]>,
    pub(crate) window_ms: u32,
    pub(crate) has_schedule: bool,
    /// For a run of a cron expression: its due time, in Unix milliseconds.
    pub(crate) cron_due_ms: Option<i64>,
    pub(crate) zone: Option<&'a [u8]>,
    pub(crate) is_memo: bool,
}

/// One run of a schedule.
pub(crate) struct Run {
    /// The request that would set this schedule.
    pub(crate) job: NewJob,
    pub(crate) due: Due,
}

impl Draft {
    /// Checks a new job. Its message must have a key.
    pub(crate) fn parse(mut new: NewJob, clock: Clock, zones: &Zones) -> Result<Self, Refusal> {
        check_options(&new)?;
        let message = new.message.get_or_insert_default();
        let schedule = new.schedule.as_ref().filter(|_| !new.is_done);
        let due = schedule.map(|schedule| take_first_due(message, schedule, clock, zones)).transpose()?;
        Self::encode(new, due, clock)
    }

    fn encode(new: NewJob, due: Option<Due>, clock: Clock) -> Result<Self, Refusal> {
        let NewJob { message, name, replace, window_ms, schedule, is_done } = new;
        let mut message = message.unwrap_or_default();
        if is_done {
            return Ok(Self {
                is_restored: true,
                ..Self::memo(name.unwrap_or_default().into(), &message.key, &[], window_ms)
            });
        }
        message.headers.retain(|name, _| !job::HEADERS.contains(&name.as_str()));
        let mut encoded = Vec::with_capacity(message.encoded_len() + name.as_ref().map_or(0, |name| name.len() + 32));
        message.encode_raw(&mut encoded);
        let fields = Fields::scan(&encoded).map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))?;
        if fields.has_terms {
            Terms::parse(&encoded, &fields)?.check_delay(&fields, clock.calendar_ns)?;
        }
        if let Some(name) = &name {
            append_header(&mut encoded, job::NAME, name.as_bytes());
        }
        if window_ms > 0 {
            append_header(&mut encoded, job::WINDOW_MS, window_ms.to_string().as_bytes());
        }
        if let Some(v1::Schedule { every_ms, cron, zone }) = schedule {
            let every_ms = if every_ms > 0 { every_ms.to_string() } else { String::new() };
            for (header, value) in [(job::EVERY_MS, every_ms), (job::CRON, cron), (job::ZONE, zone)] {
                if !value.is_empty() {
                    append_header(&mut encoded, header, value.as_bytes());
                }
            }
        }
        let is_restored = !message.restored.is_empty();
        Ok(Self {
            encoded,
            name: name.map(Bytes::from),
            replaces: replace,
            has_window: window_ms > 0,
            is_restored,
            is_dead: is_restored && v1::Restored::decode(&*message.restored).is_ok_and(|state| state.is_dead),
            due,
        })
    }

    /// An entry that keeps a name in use for some time, and that no member gets: see [`super::names`]. The key
    /// decides which users may free the name.
    pub(crate) fn memo(name: Bytes, key: &[u8], payload: &[u8], ttl_ms: u32) -> Self {
        let mut encoded = Vec::with_capacity(name.len() + key.len() + payload.len() + 48);
        append_bytes(&mut encoded, KEY_FIELD, key);
        append_bytes(&mut encoded, PAYLOAD_FIELD, payload);
        append_header(&mut encoded, job::NAME, &name);
        append_header(&mut encoded, job::DONE, b"1");
        uint32::encode(TTL_FIELD, &ttl_ms.max(1), &mut encoded);
        Self {
            encoded,
            name: Some(name),
            replaces: false,
            has_window: false,
            is_restored: false,
            is_dead: false,
            due: None,
        }
    }

    /// The size of the job, as the limit of a backlog counts it.
    pub(crate) fn cost(&self) -> usize {
        let due_bytes = if self.due.is_some() { DUE_BYTES_MAX } else { 0 };
        stored_len_max(self.encoded.len() + due_bytes) + BACKLOG_OVERHEAD_BYTES
    }

    /// The request that this draft is made of, in the form of [`Run::job`].
    pub(crate) fn to_request(&self) -> Option<NewJob> {
        Some(request_of(Message::decode(&*self.encoded).ok()?))
    }

    /// The message that the group stores.
    pub(crate) fn into_message(self, offset: Offset, epoch: Epoch, clock: Clock) -> (Incoming, Option<i64>) {
        let mut encoded = self.encoded;
        let mut cluster_ns = clock.cluster_ns;
        let mut stored_at = clock.unix_ns;
        if let Some(due) = self.due {
            // The start and the delay add up to exactly the due time, so that an interval does not drift.
            let delay_ms = (due.cluster_ns.saturating_sub(cluster_ns) / NS_PER_MS).max(0) + 1;
            cluster_ns = due.cluster_ns.saturating_sub(delay_ms.saturating_mul(NS_PER_MS));
            stored_at = clock.calendar_ns.saturating_add(cluster_ns.saturating_sub(clock.cluster_ns));
            uint64::encode(DELAY_FIELD, &delay_ms.unsigned_abs(), &mut encoded);
            append_header(&mut encoded, job::DUE_MS, due.unix_ms.to_string().as_bytes());
        }
        let Ok(fields) = Fields::scan(&encoded) else { unreachable!("the draft of job {offset} was scanned before") };
        let (token, crc32) = fields.token_and_checksum(&encoded);
        let stored =
            Stored { crc32, ts_broker: stored_at, ts_cluster: Some(cluster_ns), epoch, vbucket: ENQUEUED, offset };
        let mut body = BytesMut::with_capacity(stored_len(encoded.len(), &stored));
        append_stored(&mut body, &encoded, &stored);
        let incoming = Incoming {
            vbucket: ENQUEUED,
            offset,
            token: Token(token),
            stored_at,
            has_terms: fields.has_terms,
            body: body.freeze(),
        };
        (incoming, Fields { ts_cluster: cluster_ns, ..fields }.expires_at())
    }
}

impl Job {
    /// The label of an enqueued job. A pushed message has none, whatever its headers.
    pub(crate) fn label(&self) -> Label<'_> {
        let mut label = Label::default();
        let mut has_cron = false;
        let mut due_ms = None;
        let fields = delimited_fields(self.encoded().filter(|_| self.is_enqueued).unwrap_or_default());
        for (_, entry) in fields.filter(|(field, _)| *field == HEADERS_FIELD) {
            let mut parts = delimited_fields(entry).map(|(_, part)| part);
            let Some((name, value)) = parts.next().zip(parts.next()) else { continue };
            if name == job::NAME.as_bytes() {
                label.name = Some(value);
            } else if name == job::WINDOW_MS.as_bytes() {
                label.window_ms = number(value).unwrap_or(0);
            } else if name == job::DUE_MS.as_bytes() {
                due_ms = number(value);
            } else if name == job::ZONE.as_bytes() {
                label.zone = Some(value);
            }
            has_cron |= name == job::CRON.as_bytes();
            label.is_memo |= name == job::DONE.as_bytes();
        }
        Label { has_schedule: due_ms.is_some(), cron_due_ms: due_ms.filter(|_| has_cron), ..label }
    }

    /// The rest of the window of the job's name, rounded up.
    pub(crate) fn window_left_ms(&self, window_ms: u32, clock: Clock) -> u32 {
        let fields = self.encoded().filter(|_| window_ms > 0).and_then(|encoded| Fields::scan(encoded).ok());
        let passed_ms = fields.map_or(i64::MAX, |it| clock.cluster_ns.saturating_sub(it.ts_cluster).max(0) / NS_PER_MS);
        window_ms.saturating_sub(passed_ms.try_into().unwrap_or(u32::MAX))
    }

    /// `None` for a job without a schedule.
    pub(crate) fn run(&self, clock: Clock) -> Option<Run> {
        let (encoded, fields, terms) = self.terms().filter(|_| self.is_enqueued)?;
        let message = Message::decode(encoded).ok()?;
        let unix_ms = number(message.headers.get(job::DUE_MS)?)?;
        let cluster_ns = fields.ts_cluster.saturating_add(terms.delay_ns(fields.ts_broker));
        let job = request_of(message);
        let due = if job.has_cron() { Due::at(unix_ms, clock) } else { Due { cluster_ns, unix_ms } };
        Some(Run { job, due })
    }

    /// The message without its tag and length.
    pub(crate) fn encoded(&self) -> Option<&[u8]> {
        Some(stored_messages(self.body.as_ref()?).next()?.ok()?.1)
    }
}

impl Run {
    /// The time of the next run, if this one has begun at `begun_ns` on the cluster clock.
    pub(crate) fn next_due(&self, begun_ns: i64, clock: Clock, zones: &Zones) -> Option<Due> {
        self.schedule(zones)?.next(self.due, begun_ns, clock).ok()
    }

    pub(crate) fn schedule(&self, zones: &Zones) -> Option<Schedule> {
        Schedule::of_run(self.job.schedule.as_ref()?, self.due, zones).ok()
    }

    /// The beginning of this run, on the same scale as `due.cluster_ns`. For a cron expression, a step of the calendar clock
    /// during the run counts as passed time.
    pub(crate) fn begun_ns(&self, begun: Clock, clock: Clock) -> i64 {
        if self.job.has_cron() {
            clock.cluster_ns_of(begun.calendar_ns).min(clock.cluster_ns)
        } else {
            begun.cluster_ns
        }
    }

    /// Another run with the same schedule and content.
    pub(crate) fn repeat(self, due: Due, clock: Clock) -> Draft {
        let Ok(draft) = Draft::encode(self.job, Some(due), clock) else {
            unreachable!("a stored run was valid before")
        };
        draft
    }
}

fn check_options(new: &NewJob) -> Result<(), Refusal> {
    let empty = Message::default();
    let message = new.message.as_ref().unwrap_or(&empty);
    if let Some(bytes) = new.name.as_ref().map(String::len).filter(|bytes| !(1..=NAME_BYTES_MAX).contains(bytes)) {
        let reason = format!("the name of a job has 1 to {NAME_BYTES_MAX} bytes, not {bytes}");
        return Err(Refusal::new(ErrorCode::LimitExceeded, reason));
    }
    if message.key.len().max(message.key_partition.len()) > KEY_BYTES_MAX {
        let reason = format!("a key or key_partition has more than {KEY_BYTES_MAX} bytes");
        return Err(Refusal::new(ErrorCode::LimitExceeded, reason));
    }
    let has_schedule = new.schedule.is_some();
    let needs_name = new.replace || new.window_ms > 0 || new.is_done || has_schedule;
    let faults = [
        (needs_name && new.name.is_none(), "`replace`, a window and a schedule need the name of the job"),
        (has_schedule && new.window_ms > 0, "a schedule keeps its name until it is cancelled, and so has no window"),
        (has_schedule && message.ttl_ms > 0, "a job with a schedule has no time to live"),
        (message.retain, "a job cannot be retained; set a value separately"),
    ];
    match faults.into_iter().find(|(applies, _)| *applies) {
        Some((_, reason)) => Err(Refusal::new(ErrorCode::Malformed, reason)),
        None => Ok(()),
    }
}

/// The time of a schedule's first run. It replaces the delay of the message.
fn take_first_due(message: &mut Message, schedule: &v1::Schedule, clock: Clock, zones: &Zones) -> Result<Due, Refusal> {
    let first = Schedule::parse(schedule, zones)?.first(clock)?;
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    let now_ms = clock.calendar_ns / NS_PER_MS;
    // The next run of a restored schedule can be years away, as for the 29th of February.
    let latest_ms = first.unix_ms.max(now_ms).saturating_add(signed(DELAY_MS_MAX));
    if message.delay_ms > DELAY_MS_MAX || signed(message.due_ms) > latest_ms {
        return Err(Refusal::new(ErrorCode::LimitExceeded, "the first run of a schedule is due within 366 days"));
    }
    match (std::mem::take(&mut message.delay_ms), std::mem::take(&mut message.due_ms)) {
        (0, 0) => Ok(first),
        (0, due_ms) => Ok(Due::at(signed(due_ms), clock)),
        (delay_ms, 0) => Ok(Due::at(signed(delay_ms).saturating_add(now_ms), clock)),
        _ => Err(Refusal::new(ErrorCode::Malformed, "give either a delay or a due time")),
    }
}

/// The schedule and the content of a message, without the fields that differ between its runs.
fn request_of(message: Message) -> NewJob {
    let Message { key, key_partition, payload, mut headers, priority, .. } = message;
    let text = |header| String::from_utf8_lossy(headers.get(header).map_or(&[], |value| value)).into_owned();
    let name = Some(text(job::NAME));
    let every_ms = text(job::EVERY_MS).parse().unwrap_or(0);
    let schedule = Some(v1::Schedule { every_ms, cron: text(job::CRON), zone: text(job::ZONE) });
    headers.retain(|name, _| !job::HEADERS.contains(&name.as_str()) && !TRACE_HEADERS.contains(&name.as_str()));
    let message = Some(Message { key, key_partition, payload, headers, priority, ..Message::default() });
    NewJob { message, name, schedule, ..NewJob::default() }
}

fn append_header(message: &mut Vec<u8>, name: &str, value: &[u8]) {
    let len = |part: &[u8]| 1 + encoded_len_varint(part.len() as u64) + part.len();
    encode_key(HEADERS_FIELD, WireType::LengthDelimited, message);
    encode_varint((len(name.as_bytes()) + len(value)) as u64, message);
    append_bytes(message, 1, name.as_bytes());
    append_bytes(message, 2, value);
}

fn append_bytes(message: &mut Vec<u8>, field: u32, bytes: &[u8]) {
    encode_key(field, WireType::LengthDelimited, message);
    encode_varint(bytes.len() as u64, message);
    message.put_slice(bytes);
}

fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}
