//! The options of a consumer group, and its name.
//!
//! A member accepts the options that it does not state ([`Stated`]). The coordinator compares and stores each option as a pair of
//! strings, such as `("mode", "exclusive")`. The command line uses the same names and values. Patterns and
//! key_partitions are bytes, not strings, so they have their own lists.

use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;

use broky_proto::limits::KEY_BYTES_MAX;
use bytes::Bytes;
use thiserror::Error;

/// The maximum length of a group's name, in bytes.
pub const GROUP_NAME_BYTES_MAX: usize = 128;
/// The lowest `backlog_max`, in bytes.
pub const BACKLOG_BYTES_MIN: usize = 64 << 10;
const DEADLINE_MS_MIN: u64 = 10;
const DEADLINE_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
const TIME_LIMIT_MS_MAX: u64 = 30 * DEADLINE_MS_MAX;
const BACKOFF_MAX_DEFAULT: Duration = Duration::from_secs(30);
/// A definition always lists this many of [`Options::values`].
const LISTED_OPTIONS: usize = 7;
const NO_RATE: &str = "none";
const FAIR_LIMIT_MAX: u32 = 1_000_000;
/// An error shows at most this many bytes of the patterns or key_partitions.
const SHOWN_BYTES_MAX: usize = 200;

/// A valid group name: ASCII letters, digits, `.`, `_` and `-`. The name has no slash, because it is one level of the
/// keys `!system/group/NAME/...`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GroupName(String);

/// Why a group name is invalid. Choose another name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum NameError {
    /// The name is empty or too long.
    #[error("a group name has 1 to {GROUP_NAME_BYTES_MAX} bytes, not {0}")]
    Length(usize),
    /// The name contains a character that is not allowed.
    #[error("a group name has only ASCII letters, digits, '.', '_' and '-', not {0:?}")]
    Character(char),
}

impl GroupName {
    /// Checks a group name.
    pub fn new(name: &str) -> Result<Self, NameError> {
        if name.is_empty() || name.len() > GROUP_NAME_BYTES_MAX {
            return Err(NameError::Length(name.len()));
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        match name.chars().find(|c| !is_allowed(*c)) {
            Some(other) => Err(NameError::Character(other)),
            None => Ok(Self(name.to_owned())),
        }
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// How the group chooses the member for a message.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Mode {
    /// The members take turns, in proportion to their weights.
    #[default]
    RoundRobin,
    /// One member receives all messages of a `key_partition`, in order.
    KeyAffinity,
    /// The group accepts only one member.
    Exclusive,
}

/// Where a new group starts to read.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Start {
    /// The group starts with messages that are pushed after the first member has joined.
    #[default]
    Live,
    /// The group starts with the oldest messages that the nodes have in memory.
    Earliest,
}

/// What happens to a new message when the backlog is at its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WhenFull {
    /// The group loses its oldest waiting messages, and reports a gap.
    DropOldest,
    /// The nodes reject the push.
    Reject,
}

/// Whether the key_partitions of a round robin take turns.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Fair {
    #[default]
    Off,
    Unlimited,
    /// Each key_partition runs at most this many jobs.
    AtMost(NonZeroU32),
}

impl Fair {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "false" => Some(Self::Off),
            "true" => Some(Self::Unlimited),
            _ => text.parse::<NonZeroU32>().ok().filter(|limit| limit.get() <= FAIR_LIMIT_MAX).map(Self::AtMost),
        }
    }

    pub(crate) fn has_limit(self) -> bool {
        matches!(self, Self::AtMost(_))
    }
}

impl fmt::Display for Fair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("false"),
            Self::Unlimited => f.write_str("true"),
            Self::AtMost(limit) => limit.fmt(f),
        }
    }
}

/// The most deliveries of a group in a second, in millionths.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Rate(u64);

impl Rate {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
    fn parse(text: &str) -> Option<Self> {
        let per_second = text.parse::<f64>().ok().filter(|it| *it == 0.0 || (1e-5..=1e6).contains(it))?;
        Some(Self(f64::round(per_second * 1e6) as u64))
    }

    /// The time between two deliveries. `None` for the rate 0, which pauses the group.
    pub(crate) fn interval(self) -> Option<Duration> {
        (self.0 > 0).then(|| Duration::from_nanos(1_000_000_000_000_000_u64.div_ceil(self.0)))
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0 as f64 / 1e6)
    }
}

/// The options that a member or an operator has stated. The default states nothing.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Stated {
    /// Valid names and values.
    values: Vec<(String, String)>,
    /// Empty when the patterns and key_partitions are not stated.
    patterns: Vec<Bytes>,
    key_partitions: Vec<Bytes>,
    /// Whether a new group begins with [`Options::of_queue`].
    pub(crate) is_queue: bool,
}

/// The options of a group. [`Options::parse`] lists their names and values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    pub(crate) mode: Mode,
    /// Where the group starts to read. This option has an effect only when the group is created.
    pub(crate) start: Start,
    /// A member must settle a message within this time. With a longer time, messages wait longer for redelivery when a
    /// member hangs.
    pub(crate) ack_deadline: Duration,
    /// The number of failures after which a message becomes a dead letter. 0 for no limit.
    pub(crate) max_attempts: u32,
    pub(crate) dead_letter_key: String,
    /// The limit of the backlog, in bytes. 0 leaves the limit to the coordinator's node.
    pub(crate) backlog_bytes_max: usize,
    pub(crate) when_full: WhenFull,
    /// The wait after the first failure. Zero for none: see `jobs/attempts.rs`.
    pub(crate) backoff: Duration,
    pub(crate) backoff_max: Duration,
    /// The group ends after this time without members, and that is no loss. It is the longest time that a member has stated.
    pub(crate) idle: Option<Duration>,
    pub(crate) rate: Option<Rate>,
    /// A run that lasts longer has failed.
    pub(crate) time_limit: Option<Duration>,
    pub(crate) fair: Fair,
    pub(crate) patterns: Vec<Bytes>,
    pub(crate) key_partitions: Vec<Bytes>,
    /// The patterns that updates have removed, and whose jobs the group may still have. They count for permissions.
    pub(crate) earlier_patterns: Vec<Bytes>,
}

/// Why the options of a member are rejected. Correct the options, and join again.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum OptionError {
    /// No group option has this name.
    #[error("unknown group option `{0}`")]
    Unknown(String),
    /// The value is malformed or out of range.
    #[error("group option `{option}` cannot be `{value}`: it is {expected}")]
    Value {
        /// The option's name.
        option: &'static str,
        /// The rejected value.
        value: String,
        /// The valid values.
        expected: &'static str,
    },
    /// The member's value differs from the value of the group.
    #[error("group option `{option}` is `{group}` in this group, not `{member}`; omit it, or update the group")]
    Differs {
        /// The option's name.
        option: &'static str,
        /// The group's value.
        group: String,
        /// The member's value.
        member: String,
    },
}

/// The values of the options that a record or a rejoin omits. They must never change, or stored groups would change with them.
impl Default for Options {
    fn default() -> Self {
        Self {
            mode: Mode::default(),
            start: Start::default(),
            ack_deadline: Duration::from_secs(30),
            max_attempts: 0,
            dead_letter_key: String::new(),
            backlog_bytes_max: 0,
            when_full: WhenFull::DropOldest,
            backoff: Duration::ZERO,
            backoff_max: BACKOFF_MAX_DEFAULT,
            idle: None,
            rate: None,
            time_limit: None,
            fair: Fair::Off,
            patterns: Vec::new(),
            key_partitions: Vec::new(),
            earlier_patterns: Vec::new(),
        }
    }
}

impl Options {
    /// Reads options from names and values:
    ///
    /// | name | value | default |
    /// |---|---|---|
    /// | `mode` | `round_robin`, `key_affinity` or `exclusive` | `round_robin` |
    /// | `start` | `live` or `earliest` | `live` |
    /// | `ack_deadline_ms` | 10 to 86,400,000 | 30,000 |
    /// | `max_attempts` | number of failures; 0 for no limit | 0 |
    /// | `dead_letter_key` | a key; empty for none | empty |
    /// | `backlog_max` | bytes, at least 65,536; 0 for the node's default | 0 |
    /// | `when_full` | `drop_oldest` or `reject` | `drop_oldest`; a new group without `idle_ms` gets `reject` |
    /// | `backoff_ms` | 0 to 86,400,000 | 0 |
    /// | `backoff_max_ms` | 0 to 86,400,000 | 30,000 |
    /// | `idle_ms` | at least 1,000; it can only grow | none: the group never ends |
    /// | `rate` | deliveries a second: 0.00001 to 1,000,000; 0 pauses the group | `none` |
    /// | `time_limit_ms` | 10 to 2,592,000,000; 0 for none | 0 |
    /// | `fair` | `true`, `false`, or the most running jobs of a key_partition: 1 to 1,000,000 | `false` |
    ///
    /// # Errors
    /// See [`OptionError`].
    pub fn parse<'a>(values: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self, OptionError> {
        Self::default().with(&Stated::parse(values)?)
    }

    /// The defaults of a new group. It rejects pushes when it is full, unless it is temporary: such a group drops its jobs anyway.
    pub(crate) fn of_new_group(name: &GroupName, stated: &Stated) -> Self {
        if stated.is_queue {
            Self::of_queue(name)
        } else if stated.idle().is_some() {
            Self::default()
        } else {
            Self { when_full: WhenFull::Reject, ..Self::default() }
        }
    }

    /// The defaults of a *queue*. It drops no job, and retries a job for about eight hours.
    fn of_queue(name: &GroupName) -> Self {
        Self {
            when_full: WhenFull::Reject,
            max_attempts: 20,
            backoff: Duration::from_secs(1),
            backoff_max: Duration::from_secs(3_600),
            patterns: vec![name.0.clone().into()],
            ..Self::default()
        }
    }

    /// These options, with the stated ones in their place.
    ///
    /// # Errors
    /// A stated value is invalid.
    pub fn with(&self, stated: &Stated) -> Result<Self, OptionError> {
        let mut options = self.clone();
        stated.values.iter().try_for_each(|(name, value)| options.set(name, value))?;
        if options.fair != Fair::Off && options.mode != Mode::RoundRobin {
            let expected = "only for the mode round_robin";
            return Err(OptionError::Value { option: "fair", value: options.fair.to_string(), expected });
        }
        if stated.has_patterns() {
            options.patterns.clone_from(&stated.patterns);
        }
        if stated.has_patterns() || !stated.key_partitions.is_empty() {
            options.key_partitions.clone_from(&stated.key_partitions);
        }
        Ok(options)
    }

    /// Sets the patterns and key_partitions of the messages that the group reads. The group compares them byte for
    /// byte, and in order.
    #[must_use]
    pub fn reading(self, patterns: Vec<Bytes>, key_partitions: Vec<Bytes>) -> Self {
        Self { patterns, key_partitions, ..self }
    }

    /// The patterns of the messages that the group reads.
    #[must_use]
    pub fn patterns(&self) -> &[Bytes] {
        &self.patterns
    }

    /// The removed patterns whose jobs the group may still have.
    #[must_use]
    pub fn earlier_patterns(&self) -> &[Bytes] {
        &self.earlier_patterns
    }

    /// The key_partitions of the messages that the group reads. An empty list selects all messages.
    #[must_use]
    pub fn key_partitions(&self) -> &[Bytes] {
        &self.key_partitions
    }

    /// The name and value of each option in which the members must agree.
    #[must_use]
    pub fn values(&self) -> [(&'static str, String); 12] {
        let mode = match self.mode {
            Mode::RoundRobin => "round_robin",
            Mode::KeyAffinity => "key_affinity",
            Mode::Exclusive => "exclusive",
        };
        let start = match self.start {
            Start::Live => "live",
            Start::Earliest => "earliest",
        };
        let when_full = match self.when_full {
            WhenFull::DropOldest => "drop_oldest",
            WhenFull::Reject => "reject",
        };
        [
            ("mode", mode.to_owned()),
            ("start", start.to_owned()),
            ("ack_deadline_ms", self.ack_deadline.as_millis().to_string()),
            ("max_attempts", self.max_attempts.to_string()),
            ("dead_letter_key", self.dead_letter_key.clone()),
            ("backlog_max", self.backlog_bytes_max.to_string()),
            ("when_full", when_full.to_owned()),
            ("backoff_ms", self.backoff.as_millis().to_string()),
            ("backoff_max_ms", self.backoff_max.as_millis().to_string()),
            ("rate", self.rate.map_or_else(|| NO_RATE.to_owned(), |rate| rate.to_string())),
            ("time_limit_ms", self.time_limit.unwrap_or_default().as_millis().to_string()),
            ("fair", self.fair.to_string()),
        ]
    }

    /// Like [`Options::values`], for records and members. Adds `idle_ms`, and omits the backoff, the rate, the time
    /// limit and `fair` while the group does not use them.
    pub(crate) fn short_values(&self) -> impl Iterator<Item = (&'static str, String)> {
        self.values()
            .into_iter()
            .take(if self.has_own_backoff() { LISTED_OPTIONS + 2 } else { LISTED_OPTIONS })
            .chain(self.rate.map(|rate| ("rate", rate.to_string())))
            .chain(self.time_limit.map(|limit| ("time_limit_ms", limit.as_millis().to_string())))
            .chain((self.fair != Fair::Off).then(|| ("fair", self.fair.to_string())))
            .chain(self.idle.map(|idle| ("idle_ms", idle.as_millis().to_string())))
    }

    /// Whether the rate is 0.
    pub(crate) fn is_paused(&self) -> bool {
        self.rate == Some(Rate(0))
    }

    fn has_own_backoff(&self) -> bool {
        !self.backoff.is_zero() || self.backoff_max != BACKOFF_MAX_DEFAULT
    }

    /// Where a new group starts to read.
    #[must_use]
    pub fn start(&self) -> Start {
        self.start
    }

    /// The key to which the group pushes dead letters. Empty when the group has no such key.
    #[must_use]
    pub fn dead_letter_key(&self) -> &str {
        &self.dead_letter_key
    }

    /// The option `backlog_max`, in bytes. `None` when the group has the node's default.
    #[must_use]
    pub fn backlog_bytes_max(&self) -> Option<usize> {
        Some(self.backlog_bytes_max).filter(|bytes| *bytes > 0)
    }

    /// What happens when the backlog is at its limit.
    #[must_use]
    pub fn when_full(&self) -> WhenFull {
        self.when_full
    }

    /// Checks that the stated options are the same as these. Ignores `start`, and the rate of a paused group.
    ///
    /// # Errors
    /// [`OptionError::Differs`] for the first difference.
    pub fn check_same(&self, stated: &Stated) -> Result<(), OptionError> {
        if !stated.has_any() && stated.key_partitions.is_empty() {
            return Ok(());
        }
        let mut member = Self { start: self.start, ..self.with(stated)? };
        if self.is_paused() {
            member.rate = self.rate;
        }
        let mut pairs = self.values().into_iter().zip(member.values());
        if let Some(((option, group), (_, member))) = pairs.find(|(group, member)| group != member) {
            return Err(OptionError::Differs { option, group, member });
        }
        let lists = [
            ("patterns", &self.patterns, &member.patterns),
            ("key_partitions", &self.key_partitions, &member.key_partitions),
        ];
        match lists.into_iter().find(|(_, group, member)| group != member) {
            Some((option, group, member)) => {
                Err(OptionError::Differs { option, group: shown(group), member: shown(member) })
            }
            None => Ok(()),
        }
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), OptionError> {
        let error = |option, expected| OptionError::Value { option, value: value.to_owned(), expected };
        let wait = |option| {
            let ms = value.parse().ok().filter(|ms| *ms <= DEADLINE_MS_MAX);
            ms.map(Duration::from_millis).ok_or_else(|| error(option, "a number of milliseconds up to 86400000"))
        };
        match name {
            "mode" => {
                self.mode = match value {
                    "round_robin" => Mode::RoundRobin,
                    "key_affinity" => Mode::KeyAffinity,
                    "exclusive" => Mode::Exclusive,
                    _ => return Err(error("mode", "round_robin, key_affinity or exclusive")),
                }
            }
            "start" => {
                self.start = match value {
                    "live" => Start::Live,
                    "earliest" => Start::Earliest,
                    _ => return Err(error("start", "live or earliest")),
                }
            }
            "ack_deadline_ms" => {
                let ms = value.parse().ok().filter(|ms| (DEADLINE_MS_MIN..=DEADLINE_MS_MAX).contains(ms));
                let ms = ms.ok_or_else(|| error("ack_deadline_ms", "a number of milliseconds from 10 to 86400000"))?;
                self.ack_deadline = Duration::from_millis(ms);
            }
            "max_attempts" => {
                self.max_attempts = value.parse().map_err(|_| error("max_attempts", "a number of attempts"))?;
            }
            "dead_letter_key" if value.len() > KEY_BYTES_MAX => {
                return Err(error("dead_letter_key", "a key of at most 4096 bytes"));
            }
            "dead_letter_key" => value.clone_into(&mut self.dead_letter_key),
            "backlog_max" => {
                let bytes = value.parse().ok().filter(|bytes| *bytes == 0 || *bytes >= BACKLOG_BYTES_MIN);
                self.backlog_bytes_max =
                    bytes.ok_or_else(|| error("backlog_max", "a number of bytes from 65536 on"))?;
            }
            "when_full" => {
                self.when_full = match value {
                    "drop_oldest" => WhenFull::DropOldest,
                    "reject" => WhenFull::Reject,
                    _ => return Err(error("when_full", "drop_oldest or reject")),
                }
            }
            "backoff_ms" => self.backoff = wait("backoff_ms")?,
            "backoff_max_ms" => self.backoff_max = wait("backoff_max_ms")?,
            "idle_ms" => {
                let ms = value.parse().ok().filter(|ms| *ms >= 1_000);
                let ms = ms.ok_or_else(|| error("idle_ms", "a number of milliseconds from 1000 on"))?;
                self.idle = self.idle.max(Some(Duration::from_millis(ms)));
            }
            "time_limit_ms" => {
                let ms = value.parse().ok().filter(|ms| *ms == 0 || (DEADLINE_MS_MIN..=TIME_LIMIT_MS_MAX).contains(ms));
                let expected = "a number of milliseconds from 10 to 2592000000, or 0 for none";
                let ms = ms.ok_or_else(|| error("time_limit_ms", expected))?;
                self.time_limit = (ms > 0).then(|| Duration::from_millis(ms));
            }
            "fair" => {
                let expected = "true, false, or the most running jobs of a partition from 1 to 1000000";
                self.fair = Fair::parse(value).ok_or_else(|| error("fair", expected))?;
            }
            "rate" if value == NO_RATE => self.rate = None,
            "rate" => {
                let expected = "a number of deliveries a second from 0.00001 to 1000000, 0 for a pause, or none";
                self.rate = Some(Rate::parse(value).ok_or_else(|| error("rate", expected))?);
            }
            unknown => return Err(OptionError::Unknown(unknown.to_owned())),
        }
        Ok(())
    }
}

impl Stated {
    /// Checks the names and values that [`Options::parse`] lists.
    ///
    /// # Errors
    /// A name is unknown, or a value is invalid.
    pub fn parse<'a>(values: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self, OptionError> {
        let mut options = Options::default();
        let check = |(name, value): (&str, &str)| options.set(name, value).map(|()| (name.into(), value.into()));
        Ok(Self { values: values.into_iter().map(check).collect::<Result<_, _>>()?, ..Self::default() })
    }

    /// States the patterns and key_partitions too.
    #[must_use]
    pub fn reading(self, patterns: Vec<Bytes>, key_partitions: Vec<Bytes>) -> Self {
        Self { patterns, key_partitions, ..self }
    }

    /// The stated patterns and key_partitions, without the options.
    pub(crate) fn interest(&self) -> Self {
        Self::default().reading(self.patterns.clone(), self.key_partitions.clone())
    }

    /// The stated `idle_ms`.
    pub(crate) fn idle(&self) -> Option<Duration> {
        Options::default().with(self).ok()?.idle
    }

    /// Whether an option or the patterns are stated.
    pub(crate) fn has_any(&self) -> bool {
        self.has_patterns() || !self.values.is_empty()
    }

    /// Whether the patterns are stated.
    #[must_use]
    pub fn has_patterns(&self) -> bool {
        !self.patterns.is_empty()
    }

    pub(crate) fn patterns(&self) -> &[Bytes] {
        &self.patterns
    }
}

impl From<Options> for Stated {
    fn from(options: Options) -> Self {
        let values = options.values().into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        Self { values, patterns: options.patterns, key_partitions: options.key_partitions, is_queue: false }
    }
}

/// Formats a list for an error text. Cuts the text after [`SHOWN_BYTES_MAX`] bytes.
fn shown(list: &[Bytes]) -> String {
    let mut text = String::new();
    for bytes in list {
        text += if text.is_empty() { "" } else { ", " };
        text += &String::from_utf8_lossy(bytes);
        if text.len() > SHOWN_BYTES_MAX {
            text.truncate(text.floor_char_boundary(SHOWN_BYTES_MAX));
            return text + "...";
        }
    }
    text
}
