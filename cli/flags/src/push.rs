//! The flags of `broky push`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::Duration;

use broky_proto::v1;
use broky_shell::moment::parse_moment;
use broky_shell::units::{parse_bytes, parse_seconds, parse_time};
use clap::ValueEnum;
use clap::builder::{OsStringValueParser, TypedValueParser as _};

#[derive(Debug, clap::Args)]
pub struct PushArgs {
    /// The key of every message. Subscribers select messages by key.
    #[arg(required_unless_present_any = ["keyed", "json"], value_parser = OsStringValueParser::new().try_map(parse_key))]
    pub key: Option<OsString>,
    /// Read each line as a key, DELIMITER, and a payload. Default delimiter: a tab. Blank lines are skipped. Blanks
    /// around the key, and the quotes that spreadsheets add to cells, are removed.
    #[arg(long, value_name = "DELIMITER", num_args = 0..=1, require_equals = true, default_missing_value = "\t")]
    #[arg(conflicts_with_all = ["key", "chunk"])]
    pub keyed: Option<OsString>,
    /// Read each line as a message in JSON, as `sub --format json`, `jobs --json` and /v1/values print it.
    #[arg(long, conflicts_with_all = ["key", "keyed", "chunk", "partition", "header", "retain", "ttl", "TermFlags"])]
    pub json: bool,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub server: Vec<String>,
    /// The key_partition of every message: messages of one key_partition keep their order. Default: the key.
    #[arg(long, value_name = "KP")]
    pub partition: Option<OsString>,
    /// A header of every message; may be given more than once.
    #[arg(long, value_name = "NAME=VALUE", value_parser = OsStringValueParser::new().try_map(parse_header))]
    pub header: Vec<(String, Vec<u8>)>,
    /// Make the message the value of its key in its key_partition: subscriptions with `--from latest` begin with it. An
    /// empty message removes the value. With KEY, blank lines among others are skipped, and a file of several lines needs
    /// --chunk.
    #[arg(long)]
    pub retain: bool,
    /// Time to live of each message, such as `500ms` or `1h`. After that, no subscription gets it.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub ttl: Option<Duration>,
    #[command(flatten)]
    pub terms: TermFlags,
    /// How to split stdin into messages. Default: lines.
    #[arg(long, value_enum)]
    pub chunk: Option<Chunk>,
    /// Split lines only at LF, and keep all other bytes: CR, byte order marks, and with --keyed blanks and quotes. Use
    /// it for binary lines. --chunk raw and whole are always exact.
    #[arg(long)]
    pub exact: bool,
    /// Size of a message with --chunk raw.
    #[arg(long, value_name = "SIZE", default_value = "64KiB", value_parser = parse_bytes)]
    pub block_size: usize,
    /// How long to retry each message, in seconds. The push ends when no node answers for this long. Default: 30, but
    /// no limit while a group with a full backlog rejects the messages.
    #[arg(long, value_name = "S", value_parser = parse_seconds)]
    pub timeout: Option<Duration>,
    /// Maximum number of messages per second.
    #[arg(long, value_name = "N")]
    pub rate: Option<u64>,
    /// Save in this file all messages that were read but not committed, in the order of stdin, to push them again
    /// later. Messages without an answer are included, although they may be committed. Messages over the size limit may
    /// be missing. If the file is also stdin, it keeps the unread messages too. If replacing the file could lose
    /// messages of the input, the old file is kept as FILE.PID.old.
    #[arg(long, value_name = "FILE")]
    pub failed: Option<PathBuf>,
    /// Report only errors.
    #[arg(long, short)]
    pub quiet: bool,
}

impl PushArgs {
    pub fn chunk(&self) -> Chunk {
        self.chunk.unwrap_or(Chunk::Lines)
    }

    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(30))
    }
}

#[derive(Debug, clap::Args)]
pub struct TermFlags {
    /// Groups hold each message back for this time, such as `30m`. Subscriptions get it at once.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    delay: Option<Duration>,
    /// The same until a time, such as `2027-01-18T10:30`.
    #[arg(long, value_name = "TIME", value_parser = parse_due, conflicts_with = "delay")]
    due: Option<u64>,
    /// Groups deliver higher priorities first: 0 to 9. Default: 0.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=9))]
    priority: Option<u32>,
    /// Store the value only if its key has none.
    #[arg(long, requires = "retain")]
    if_absent: bool,
    /// Store the value only if the present one has this offset.
    #[arg(long, value_name = "OFFSET", requires = "retain", conflicts_with = "if_absent")]
    if_offset: Option<u64>,
    /// When the value expires, subscribers get an empty message with its key.
    #[arg(long, requires_all = ["retain", "ttl"])]
    announce_expiry: bool,
    /// When the room for values is short, the cluster may remove this one, oldest first.
    #[arg(long, requires = "retain")]
    evictable: bool,
}

impl TermFlags {
    pub fn encode(&self) -> Vec<u8> {
        let Self { delay, due, priority, if_absent, if_offset, announce_expiry, evictable } = *self;
        let delay_ms = delay.unwrap_or_default().as_micros().div_ceil(1_000).try_into().unwrap_or(u64::MAX);
        v1::Message {
            delay_ms,
            due_ms: due.unwrap_or(0),
            priority: priority.unwrap_or(0),
            if_absent,
            if_offset,
            announce_expiry,
            evictable,
            ..v1::Message::default()
        }
        .encode_terms()
    }
}

/// How to split stdin into messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Chunk {
    /// A message per line, without the line end (LF or CRLF) and byte order marks. UTF-16 becomes UTF-8.
    Lines,
    /// A message per block of --block-size bytes.
    Raw,
    /// One message with all of stdin.
    Whole,
}

/// Refuses the empty key, which a shell makes of an unset variable.
///
/// # Errors
/// A text for people.
pub fn parse_key(text: OsString) -> Result<OsString, &'static str> {
    if text.is_empty() { Err("the key is empty; is a variable not set?") } else { Ok(text) }
}

/// Parses `name=value`. The value can be any bytes.
pub(crate) fn parse_header(text: OsString) -> Result<(String, Vec<u8>), String> {
    let (name, value) = text.as_bytes().split_at(text.as_bytes().iter().position(|byte| *byte == b'=').unwrap_or(0));
    let name = std::str::from_utf8(name).map_err(|_| "the name of a header must be UTF-8".to_owned())?;
    match value.split_first() {
        Some((_, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_vec())),
        Some(_) | None => Err("this is not NAME=VALUE".to_owned()),
    }
}

/// Returns Unix milliseconds.
pub(crate) fn parse_due(text: &str) -> Result<u64, &'static str> {
    let unix_ns = parse_moment(text).filter(|_| parse_time(text).is_err());
    unix_ns
        .map(|it| it.max(1).unsigned_abs().div_ceil(1_000_000))
        .ok_or("this is no time such as 2027-01-18T10:30; for a duration, use --delay")
}
