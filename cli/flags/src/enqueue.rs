//! The flags of `broky enqueue`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use broky_proto::job::NAME_BYTES_MAX;
use broky_proto::v1::{Message, NewJob, Schedule};
use broky_shell::connect::NodeFlags;
use broky_shell::units::parse_time;
use bytes::Bytes;
use clap::builder::{OsStringValueParser, TypedValueParser as _};

use crate::push::{parse_due, parse_header, parse_key};

#[derive(Debug, clap::Args)]
pub struct EnqueueArgs {
    /// The name of the group.
    pub group: String,
    /// The content of one job. Default: each line of stdin is a job. A blank line is skipped, unless it is the only line.
    pub payload: Option<OsString>,
    /// Make one job of all of stdin. --name does that too.
    #[arg(long, conflicts_with = "payload")]
    pub whole: bool,
    /// The name of the job. While a job with this name is neither done nor dead, the group ignores the new one.
    #[arg(long, value_parser = parse_name)]
    pub name: Option<String>,
    /// Replace the job with this name instead. If a worker has begun that job, it continues, but is not retried.
    #[arg(long, requires = "name")]
    replace: bool,
    /// Keep the name in use for this time from now, also when the job is done sooner.
    #[arg(long, value_name = "TIME", requires = "name", value_parser = parse_short_ms)]
    window: Option<u32>,
    /// Repeat the job after each interval. Setting the same schedule again changes nothing.
    #[arg(long, value_name = "TIME", requires = "name", value_parser = parse_time)]
    #[arg(conflicts_with_all = ["cron", "zone", "window", "ttl"])]
    every: Option<Duration>,
    /// Repeat the job at the times of a cron expression, such as `30 2 * * *`.
    #[arg(long, value_name = "EXPRESSION", requires = "name", conflicts_with_all = ["window", "ttl"])]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub cron: Option<String>,
    /// The time zone of --cron, such as `Europe/Berlin`. Default: UTC.
    #[arg(long, requires = "cron")]
    zone: Option<String>,
    /// Run each job, or the first run of the schedule, after this time, such as `30m`.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    delay: Option<Duration>,
    /// The same at a time, such as `2027-01-18T10:30`.
    #[arg(long, value_name = "TIME", value_parser = parse_due, conflicts_with = "delay")]
    due: Option<u64>,
    /// Groups deliver higher priorities first: 0 to 9. Default: 0.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=9))]
    priority: Option<u32>,
    /// Time to live of each job. After that, no worker gets it.
    #[arg(long, value_name = "TIME", value_parser = parse_short_ms)]
    ttl: Option<u32>,
    /// The key of every job. Default: the name of the group.
    #[arg(long, value_parser = OsStringValueParser::new().try_map(parse_key))]
    key: Option<OsString>,
    /// The key_partition of every job, for a group with --fair or --affinity. Default: the key.
    #[arg(long, value_name = "KP")]
    partition: Option<OsString>,
    /// A header of every message; may be given more than once.
    #[arg(long, value_name = "NAME=VALUE", value_parser = OsStringValueParser::new().try_map(parse_header))]
    header: Vec<(String, Vec<u8>)>,
    /// Create the group as a queue if it does not exist.
    #[arg(long)]
    pub create: bool,
    /// Print the id and the outcome of each job as a line of JSON.
    #[arg(long)]
    pub json: bool,
    /// Report only errors and warnings.
    #[arg(long, short)]
    pub quiet: bool,
    #[command(flatten)]
    pub nodes: NodeFlags,
}

impl EnqueueArgs {
    /// Whether the command enqueues exactly one job.
    pub fn is_single(&self) -> bool {
        self.payload.is_some() || self.whole || self.name.is_some()
    }

    #[inline]
    pub fn job(&self, payload: Bytes) -> NewJob {
        let bytes = |text: &Option<OsString>| Bytes::copy_from_slice(text.as_deref().unwrap_or_default().as_bytes());
        let message = Message {
            key: bytes(&self.key),
            key_partition: bytes(&self.partition),
            payload,
            headers: self.header.iter().map(|(name, value)| (name.clone(), value.clone().into())).collect(),
            ttl_ms: self.ttl.unwrap_or(0),
            delay_ms: self.delay.map_or(0, millis),
            due_ms: self.due.unwrap_or(0),
            priority: self.priority.unwrap_or(0),
            ..Message::default()
        };
        let every = self.every.map(|interval| Schedule { every_ms: millis(interval), ..Schedule::default() });
        let cron =
            self.cron.clone().map(|cron| Schedule { every_ms: 0, cron, zone: self.zone.clone().unwrap_or_default() });
        NewJob {
            message: Some(message),
            name: self.name.clone(),
            replace: self.replace,
            window_ms: self.window.unwrap_or(0),
            schedule: every.or(cron),
            is_done: false,
        }
    }
}

/// Parses the name of a job. An empty name is usually an unset variable of a script.
pub fn parse_name(text: &str) -> Result<String, String> {
    match text.len() {
        1..=NAME_BYTES_MAX => Ok(text.to_owned()),
        bytes => Err(format!("the name of a job has 1 to {NAME_BYTES_MAX} bytes, not {bytes}")),
    }
}

fn parse_short_ms(text: &str) -> Result<u32, String> {
    millis(parse_time(text)?).try_into().map_err(|_| "this time must be at most 49 days 17 hours".to_owned())
}

#[inline]
fn millis(time: Duration) -> u64 {
    time.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}
