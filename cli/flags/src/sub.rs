//! The flags of `broky sub`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use broky_shell::group_flags::{BacklogFlags, DeliveryFlags};
use broky_shell::moment::parse_moment;
use broky_shell::units::{parse_seconds, parse_time};
use clap::ValueEnum;
use clap::builder::{PathBufValueParser, TypedValueParser as _};

use crate::placeholders::Template;

#[derive(Debug, clap::Args)]
pub struct SubArgs {
    /// Keys to match: `*` is any run of bytes, `?` is one byte, `\` escapes. Default: all, or the patterns of an
    /// existing --group.
    pub pattern: Vec<OsString>,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub server: Vec<String>,
    /// Read from a node in this zone, while one answers.
    #[arg(long, env = "BROKY_ZONE", value_name = "Z")]
    pub zone: Option<String>,
    /// Where to begin: `live` (new messages), `earliest`, `latest` (the retained values), an age (`10m`)
    /// or a time (`2026-12-18T10:30`).
    #[arg(long, value_name = "START", default_value = "live", value_parser = parse_begin)]
    pub from: Begin,
    /// Save the read position in this file each second. A later run resumes at the saved position, and ignores --from.
    #[arg(long, value_name = "FILE", value_parser = PathBufValueParser::new().try_map(check_file))]
    pub position: Option<PathBuf>,
    /// Begin with the last N matching messages that the nodes have in memory.
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "position"])]
    pub last: Option<u32>,
    /// End after the last message that is committed when the command starts. If there is none, end at once. After a
    /// gap, the exit code is 1.
    #[arg(long)]
    pub until_end: bool,
    /// With --from latest and --until-end: accept values that may be old, also from a node that is cut off.
    #[arg(long, requires = "until_end")]
    pub stale: bool,
    /// Format of a message: `lines`, `payload`, `json`, or a text with fields: %k key, %p payload, %P
    /// key_partition, %h headers, %t time, %v vbucket, %o offset, %a attempt, %% percent sign;
    /// \n, \t, \0 and \\ as usual.
    #[arg(long, value_name = "FORMAT", default_value = "lines", value_parser = parse_format)]
    pub format: Format,
    /// End after this many messages. After a gap, the exit code is 1, except with --group.
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    /// Read only messages with this key_partition; may be given more than once.
    #[arg(long, value_name = "KP")]
    pub partition: Vec<OsString>,
    /// End with an error when this reader is too slow, instead of skipping messages.
    #[arg(long)]
    pub no_skip: bool,
    /// The name that `broky subscribers` shows. Default: program@host.
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Share the messages with the other members of this consumer group. When a member does not acknowledge a message,
    /// another member gets it. The member accepts the options of an existing group that it does not state.
    #[arg(long, value_name = "G", conflicts_with_all = ["position", "last", "until_end", "no_skip"])]
    pub group: Option<String>,
    /// This member's share of the group's messages, relative to the other members. Default: 1.
    #[arg(long, value_name = "N", requires = "group", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    #[arg(conflicts_with = "exclusive")]
    pub weight: Option<u32>,
    /// When to acknowledge a message of the group.
    #[arg(long, value_enum, requires = "group", default_value_t = Ack::Auto)]
    pub ack: Ack,
    /// After a signal, take no new message, and wait this long for the decisions about the printed ones.
    #[arg(long, value_name = "TIME", requires = "group", conflicts_with = "exclusive", value_parser = parse_time)]
    pub drain: Option<Duration>,
    #[command(flatten)]
    pub delivery: DeliveryFlags,
    #[command(flatten)]
    pub backlog: BacklogFlags,
    /// Maximum number of unacknowledged messages that this member holds. Use 1 if each message takes long to process.
    /// Default: 256.
    #[arg(long, value_name = "N", requires = "group", value_parser = clap::value_parser!(u64).range(1..=16_384))]
    pub credit: Option<u64>,
    /// Run this shell command once the subscription is active, so that the subscription misses none of the command's
    /// pushes. If the command fails, `broky sub` ends with an error. Otherwise `broky sub` runs at least until the
    /// command exits.
    #[arg(long, value_name = "COMMAND")]
    pub then: Option<String>,
    /// How long to try to subscribe, in seconds. A later outage does not end the command.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    pub timeout: Duration,
    /// Report only errors and losses. Without this flag, stderr shows `broky: subscribed to ..` once the subscription
    /// is active.
    #[arg(long, short)]
    pub quiet: bool,
}

impl SubArgs {
    /// The patterns that the user gave, or else the pattern for all keys.
    pub fn patterns(&self) -> Vec<OsString> {
        if self.pattern.is_empty() { vec!["*".into()] } else { self.pattern.clone() }
    }
}

/// Where a subscription begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Begin {
    /// The subscription begins with messages that are committed from now on.
    Live,
    /// The subscription begins with the oldest message that the nodes still have in memory.
    Earliest,
    /// The subscription begins with the retained message of each matching key, and continues with new messages.
    Latest,
    /// The subscription begins with the first message that was stored at this time or later, in nanoseconds since the
    /// Unix epoch.
    Since(i64),
}

/// The format in which `broky sub` writes a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Format {
    /// The payload's bytes, with nothing between messages, as `push --chunk raw` reads them.
    Payload,
    /// The payload and a line feed, as `push --chunk lines` reads them.
    Lines,
    /// A JSON object per line, as the HTTP API has it.
    Json,
    /// A text with placeholders for fields, such as `%k %p`.
    Template(Template),
}

/// How a member of a consumer group acknowledges its messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Ack {
    /// Acknowledge a message once it is written to stdout, and has left the pipe if stdout is one.
    Auto,
    /// Read decisions from stdin, one per line: `ack ID`, `nack ID [DELAY] [-- ERROR]`, `postpone ID DELAY`,
    /// `dead-letter ID [-- ERROR]`, `extend ID`. ID is
    /// `VBUCKET:OFFSET`: use a --format with %v:%o.
    Manual,
}

fn parse_begin(text: &str) -> Result<Begin, String> {
    match text {
        "live" => Ok(Begin::Live),
        "earliest" => Ok(Begin::Earliest),
        "latest" => Ok(Begin::Latest),
        text => parse_moment(text).map(Begin::Since).ok_or_else(|| {
            "use live, earliest, latest, a time, or --last N; to keep the position in a file: --position FILE"
                .to_owned()
        }),
    }
}

fn check_file(path: PathBuf) -> Result<PathBuf, &'static str> {
    match path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        true => Err("this is the name of a folder, not of a file"),
        false => Ok(path),
    }
}

fn parse_format(text: &str) -> Result<Format, String> {
    match text {
        "payload" => Ok(Format::Payload),
        "lines" => Ok(Format::Lines),
        "json" => Ok(Format::Json),
        template if template.contains('%') => Template::parse(template).map(Format::Template),
        _ => Err("use payload, lines, json, or a text with fields such as '%k %p\\n'".to_owned()),
    }
}
