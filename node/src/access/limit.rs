//! Limits of a user: how fast it may push, and how many connections it may have.
//!
//! All connections of a user to this node share one [`Meter`]. The meter tracks when the user would finish sending its
//! pushed bytes at exactly the allowed rate. For example, at 10 MiB/s, a request of 5 MiB moves that finish time
//! forward by 0.5 s.
//!
//! After each push request, the gRPC call pauses its reading until shortly before the new finish time. A later request
//! on another call gets a later finish time, so the calls of a user take turns.
//!
//! The pause is at most [`WAIT_MAX`], because clients consider a silent node dead after some seconds. As a result, a
//! user with many calls and large requests can exceed a low rate.
//!
//! Source: the generic cell rate algorithm, <https://en.wikipedia.org/wiki/Generic_cell_rate_algorithm>.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use broky_proto::units::parse_bytes;
use toml::Value;

/// The burst that a user may push without delay, as a time at the allowed rate. At 10 MiB/s, 100 ms allow 1 MiB. Bursts
/// are necessary because timers are too coarse to delay each small request.
const AHEAD_MAX: Duration = Duration::from_millis(100);
/// The longest time for which the rate limit delays a push request. It must stay below 3 s, because the Rust client
/// disconnects after 3 s without an answer.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The limits of a user, from the access file. `None` means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Limit {
    /// Pushed bytes per second.
    bytes: Option<NonZeroUsize>,
    /// Connections at the same time.
    connections: Option<NonZeroUsize>,
}

impl Limit {
    /// Parses a user's `limit` in the access file. The error says which field is invalid, and shows the accepted form.
    pub(crate) fn parse(value: &Value) -> Result<Self, String> {
        let form = "{ bytes = \"10MiB/s\", connections = 50 }, or one of the two";
        let Some(fields) = value.as_table().filter(|fields| !fields.is_empty()) else {
            return Err(format!("limit must have the form {form}"));
        };
        let mut limit = Self::default();
        for (name, value) in fields {
            match name.as_str() {
                "bytes" => {
                    let size = value.as_str().and_then(|text| text.trim().strip_suffix("/s"));
                    let size = size.and_then(|size| parse_bytes(size).ok()).and_then(NonZeroUsize::new);
                    limit.bytes = Some(size.ok_or("limit.bytes must be a rate above 0, such as \"10MiB/s\"")?);
                }
                "connections" => {
                    let count = value.as_integer().and_then(|count| usize::try_from(count).ok());
                    let count = count.and_then(NonZeroUsize::new);
                    limit.connections = Some(count.ok_or("limit.connections must be a number above 0, such as 50")?);
                }
                _ => return Err(format!("limit.{name} does not exist: limit has the form {form}")),
            }
        }
        Ok(limit)
    }
}

/// Counts the connections and the pushed bytes of one user at this node.
#[derive(Debug)]
pub struct Meter {
    pub(crate) limit: Limit,
    start: Instant,
    /// When the user would finish sending all its pushed bytes, if it sent at exactly the allowed rate. In nanoseconds
    /// since `start`.
    sent_at_ns: AtomicU64,
    connections: AtomicUsize,
    joins: OnceLock<Arc<Meter>>,
}

impl Meter {
    pub(crate) fn new(limit: Limit) -> Self {
        let (sent_at_ns, connections) = (AtomicU64::new(0), AtomicUsize::new(0));
        Self { limit, start: Instant::now(), sent_at_ns, connections, joins: OnceLock::new() }
    }

    /// A second meter with the same limit, for the connections that carry only the join of a worker.
    pub(crate) fn joins(&self) -> &Arc<Self> {
        self.joins.get_or_init(|| Arc::new(Self::new(self.limit)))
    }

    /// Whether the user has a limit for pushed bytes.
    pub fn has_rate(&self) -> bool {
        self.limit.bytes.is_some()
    }

    /// Charges a push request of `bytes` to the user's rate. Returns how long the gRPC call must wait before it reads
    /// its next request. A new call passes 0 bytes, to get the wait before its first request.
    pub fn note_pushed(&self, now: Instant, bytes: usize) -> Duration {
        let Some(rate) = self.limit.bytes else { return Duration::ZERO };
        let now_ns = nanoseconds(now.saturating_duration_since(self.start).as_nanos());
        let cost_ns = nanoseconds(bytes as u128 * 1_000_000_000 / rate.get() as u128);
        let latest_ns = now_ns.saturating_add(nanoseconds((AHEAD_MAX + WAIT_MAX).as_nanos()));
        let add = |sent_at_ns: u64| sent_at_ns.max(now_ns).saturating_add(cost_ns).min(latest_ns);
        // The closure always returns `Some`, so `Err` never occurs. Matching both variants avoids an `unwrap`.
        let (Ok(before) | Err(before)) =
            self.sent_at_ns.try_update(Ordering::Relaxed, Ordering::Relaxed, |before| Some(add(before)));
        Duration::from_nanos(add(before) - now_ns).saturating_sub(AHEAD_MAX)
    }

    /// Adds a connection to the user's total, until the returned guard is dropped. Fails when the user has reached its
    /// limit of connections. The error holds that limit.
    pub fn connect(self: &Arc<Self>) -> Result<CountedConnection, usize> {
        let max = self.limit.connections.map_or(usize::MAX, NonZeroUsize::get);
        let add = |count: usize| (count < max).then_some(count + 1);
        match self.connections.try_update(Ordering::Relaxed, Ordering::Relaxed, add) {
            Ok(_) => Ok(CountedConnection(self.clone())),
            Err(_) => Err(max),
        }
    }
}

/// One meter for each subject of signed tokens. Only the subjects with a connection or a recent push need memory.
#[derive(Debug)]
pub(super) struct Meters {
    pub(super) limit: Limit,
    by_subject: Mutex<HashMap<String, Arc<Meter>>>,
}

impl Meters {
    pub(super) fn new(limit: Limit) -> Self {
        Self { limit, by_subject: Mutex::default() }
    }

    pub(super) fn of(&self, subject: &str) -> Arc<Meter> {
        let mut meters = self.by_subject.lock().unwrap_or_else(PoisonError::into_inner);
        if meters.len() == meters.capacity() {
            let is_ahead =
                |it: &Meter| Duration::from_nanos(it.sent_at_ns.load(Ordering::Relaxed)) > it.start.elapsed();
            meters.retain(|_, meter| Arc::strong_count(meter) > 1 || is_ahead(meter));
            // The next scan comes only after as many new subjects.
            let kept = meters.len();
            meters.reserve(kept);
        }
        meters.entry(subject.to_owned()).or_insert_with(|| Arc::new(Meter::new(self.limit))).clone()
    }
}

fn nanoseconds(count: u128) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

/// A connection that counts towards the limit of its user.
#[derive(Debug)]
pub struct CountedConnection(Arc<Meter>);

impl CountedConnection {
    /// Whether the connection counts towards this meter.
    pub fn is_of(&self, meter: &Arc<Meter>) -> bool {
        Arc::ptr_eq(&self.0, meter)
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn meter(limit: &str) -> Arc<Meter> {
        let file: toml::Table = toml::from_str(&format!("limit = {limit}")).unwrap();
        Arc::new(Meter::new(Limit::parse(&file["limit"]).unwrap()))
    }

    /// Simulates `calls` gRPC calls that push as fast as the meter allows for 100 s. Returns the bytes of each call.
    fn pushed_in_100_s(meter: &Meter, calls: usize, request_bytes: usize) -> Vec<usize> {
        let end = meter.start + Duration::from_secs(100);
        let mut due = vec![meter.start; calls];
        let mut pushed = vec![0; calls];
        loop {
            let (call, now) = due.iter().copied().enumerate().min_by_key(|(_, due)| *due).unwrap();
            if now >= end {
                return pushed;
            }
            pushed[call] += request_bytes;
            // Round the wait up to whole milliseconds, as a real timer does.
            let wait = meter.note_pushed(now, request_bytes).as_micros().div_ceil(1_000);
            due[call] = now + Duration::from_millis(u64::try_from(wait).unwrap()) + Duration::from_micros(1);
        }
    }

    #[test]
    fn all_calls_together_keep_to_the_rate_and_take_turns() {
        for (calls, request_bytes) in [(1, 1_000), (1, MIB), (4, 128 << 10), (10, MIB)] {
            let pushed = pushed_in_100_s(&meter("{ bytes = \"10MiB/s\" }"), calls, request_bytes);
            let all = pushed.iter().sum::<usize>();
            assert!((990 * MIB..=1_020 * MIB).contains(&all), "{calls} calls with {request_bytes} bytes pushed {all}");
            let (least, most) = (pushed.iter().min().unwrap(), pushed.iter().max().unwrap());
            assert!(most - least <= 2 * request_bytes, "{pushed:?}");
        }
    }

    #[test]
    fn wait_has_a_maximum_and_ends_after_a_pause() {
        let meter = meter("{ bytes = \"1B/s\" }");
        for _ in 0..3 {
            assert_eq!(meter.note_pushed(meter.start, usize::MAX), WAIT_MAX);
        }
        assert_eq!(meter.note_pushed(meter.start, 0), WAIT_MAX, "a new call waits like the others");
        assert_eq!(meter.note_pushed(meter.start + WAIT_MAX, 0), Duration::ZERO);
    }

    #[test]
    fn closed_connection_no_longer_counts_towards_the_limit() {
        let meter = meter("{ connections = 2 }");
        let [first, _second] = [(); 2].map(|()| meter.connect().unwrap());
        assert_eq!(meter.connect().unwrap_err(), 2);
        drop(first);
        assert!(meter.connect().unwrap().is_of(&meter));
        assert_eq!(meter.note_pushed(meter.start, usize::MAX), Duration::ZERO, "this user has no rate");
    }

    #[test]
    fn wrong_limits_are_named_with_the_accepted_form() {
        for (text, field) in [
            ("{ bytes = \"10 apples\" }", "limit.bytes must be a rate above 0, such as \"10MiB/s\""),
            ("{ bytes = \"10MiB\" }", "limit.bytes"),
            ("{ bytes = \"0MiB/s\" }", "limit.bytes"),
            ("{ bytes = 10 }", "limit.bytes"),
            ("{ connections = 0 }", "limit.connections must be a number above 0, such as 50"),
            ("{ connections = -1 }", "limit.connections"),
            ("{ connections = \"many\" }", "limit.connections"),
            ("{ messages = 1 }", "limit.messages does not exist: limit has the form { bytes"),
            ("{ }", "limit must have the form { bytes"),
            ("\"10MiB/s\"", "limit must have the form { bytes"),
        ] {
            let file: toml::Table = toml::from_str(&format!("limit = {text}")).unwrap();
            let error = Limit::parse(&file["limit"]).unwrap_err();
            assert!(error.starts_with(field), "{text}: {error}");
        }
    }

    #[test]
    fn meters_forget_only_unused_subjects() {
        let meters = Meters::new(Limit::default());
        let used = meters.of("used");
        (0..1000).for_each(|subject| drop(meters.of(&subject.to_string())));
        assert!(Arc::ptr_eq(&used, &meters.of("used")));
        assert!(meters.by_subject.lock().unwrap().len() < 10);
    }
}
