//! The command line, parsed in one place.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use broky_client::ClientTls;
use broky_tools::Tool;
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{Parser, Subcommand, ValueEnum};

use crate::bench::BenchArgs;
use crate::cert::{CertArgs, read_token, token_in};
use crate::connect::{use_tls, use_token};
use crate::exit::{CONFIG, OrExit as _, USAGE, fail};
use crate::reply::ReplyArgs;
use crate::request::RequestArgs;
use crate::serve::ServeArgs;
use crate::settings::path;
use crate::sub::Template;
use crate::time::parse_moment;
use crate::units::{parse_bytes, parse_host_port, parse_seconds, parse_time};

/// A clustered, in-memory push/subscribe broker. It delivers only replicated messages, and reports every loss.
#[derive(Debug, Parser)]
#[command(name = "broky", version, max_term_width = 110)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The certificates of this process: those of a client, or with `serve` those of the node.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS")]
pub(crate) struct TlsArgs {
    // A user may pass a secret by mistake, instead of the name of its file. Two settings keep clap from printing the
    // secret. `hide_env_values` hides the values of environment variables in `--help`. `allow_hyphen_values` prevents
    // an "unknown flag" error that would quote a PEM key, which begins with `-----`.
    /// Use TLS, and trust the CA in this PEM file.
    #[arg(long, env = "BROKY_TLS_CA", value_name = "FILE", global = true, hide_short_help = true, value_parser = path())]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub(crate) tls_ca: Option<PathBuf>,
    /// This process's certificate, in a PEM file.
    #[arg(long, env = "BROKY_TLS_CERT", value_name = "FILE", global = true, hide_short_help = true, value_parser = path())]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub(crate) tls_cert: Option<PathBuf>,
    /// The key of the certificate, in a PEM file.
    #[arg(long, env = "BROKY_TLS_KEY", value_name = "FILE", global = true, hide_short_help = true, value_parser = path())]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub(crate) tls_key: Option<PathBuf>,
    /// The file with this client's token. Default: the variable BROKY_TOKEN. A token as an argument would be visible in
    /// the list of processes.
    #[arg(long, env = "BROKY_TOKEN_FILE", value_name = "FILE", global = true, hide_short_help = true, value_parser = path())]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    pub(crate) token_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a demo: push and read real lines on three nodes, kill one of them midway, and check every message.
    Demo(DemoArgs),
    /// Run a node.
    Serve(ServeArgs),
    /// Push stdin as messages.
    Push(PushArgs),
    /// Subscribe, and write messages to stdout.
    Sub(SubArgs),
    /// Send a request to another program, and print the reply.
    Request(RequestArgs),
    /// Run a command for each request, and reply with its output.
    Reply(ReplyArgs),
    /// Show a node and its cluster: live nodes, leaders, copies, lag and moves.
    Status(StatusArgs),
    /// List the subscribers of all nodes, and how far each is behind.
    Subscribers(ListArgs),
    /// List the consumer groups with their members and lag, or show or delete one.
    Groups(GroupsArgs),
    /// Show nodes, rates, moves and the slowest subscribers, once a second.
    Top(TopArgs),
    /// Show the vbucket of a key, its replicas, and the subscribers that match.
    Explain(ExplainArgs),
    /// Move all replicas from a node to other nodes, and wait until the node is empty. Nothing is lost.
    Drain(DrainArgs),
    /// Remove a node that is empty or dead. Messages that only a dead node held are lost.
    Forget(ForgetArgs),
    /// Measure a broker.
    Bench(BenchArgs),
    /// Make certificates for nodes and clients, to use TLS.
    Cert(CertArgs),
    /// Make a token for a client. Print the token, and the line to add to the `--access` file.
    Token,
    #[command(flatten)]
    Tool(Tool),
    /// Write manual pages and shell completions.
    #[command(hide = true)]
    Manual(ManualArgs),
}

impl Args {
    /// Loads the certificates and the token for subcommands that act as a client. `serve` loads the node's certificates
    /// separately.
    pub(crate) fn prepare_identity(&self) -> anyhow::Result<()> {
        if matches!(
            self.command,
            Command::Serve(_) | Command::Cert(_) | Command::Token | Command::Demo(_) | Command::Manual(_)
        ) {
            return Ok(());
        }
        let TlsArgs { tls_ca, tls_cert, tls_key, token_file } = &self.tls;
        let token = match token_file {
            Some(file) => read_token(file)?,
            None => token_in(&std::env::var("BROKY_TOKEN").unwrap_or_default()).to_owned(),
        };
        if !token.is_empty() {
            use_token(token).context("BROKY_TOKEN or --token-file").or_exit(CONFIG)?;
        }
        let tls = match (tls_ca, tls_cert, tls_key) {
            (None, None, None) => return Ok(()),
            (Some(ca), None, None) => ClientTls::new(ca),
            (Some(ca), Some(certificate), Some(key)) => ClientTls::with_identity(ca, certificate, key),
            _ => return Err(fail(USAGE, "--tls-cert and --tls-key need each other, and --tls-ca")),
        };
        use_tls(tls.or_exit(CONFIG)?);
        Ok(())
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct ManualArgs {
    /// The folder to write to, such as /usr. Files go to `share/man` and other folders in it.
    pub(crate) prefix: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// File with the lines to push. Default: broky's own Cargo.lock.
    pub(crate) file: Option<PathBuf>,
    /// Number of lines to push. A shorter file is repeated.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(crate) lines: u64,
}

/// How to split stdin into messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Chunk {
    /// A message per line, without the line end.
    Lines,
    /// A message per block of --block-size bytes.
    Raw,
    /// One message with all of stdin.
    Whole,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PushArgs {
    /// The key of every message. Subscribers select messages by key.
    #[arg(required_unless_present = "keyed")]
    pub(crate) key: Option<OsString>,
    /// Read each line as a key, DELIMITER, and a payload. Default delimiter: a tab.
    #[arg(long, value_name = "DELIMITER", num_args = 0..=1, require_equals = true, default_missing_value = "\t")]
    #[arg(conflicts_with_all = ["key", "chunk"])]
    pub(crate) keyed: Option<OsString>,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub(crate) server: Vec<String>,
    /// The key_partition of every message: messages of one key_partition keep their order. Default: the key.
    #[arg(long, value_name = "KP")]
    pub(crate) partition: Option<OsString>,
    /// A header of every message; may be given more than once.
    #[arg(long, value_name = "NAME=VALUE", value_parser = OsStringValueParser::new().try_map(parse_header))]
    pub(crate) header: Vec<(String, Vec<u8>)>,
    /// Retain the last message of each key: subscriptions with `--from latest` begin with it. An empty message removes the
    /// retained one.
    #[arg(long)]
    pub(crate) retain: bool,
    /// Time to live of each message, such as `500ms` or `1h`. After that, no subscription gets it.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(crate) ttl: Option<Duration>,
    /// How to split stdin into messages.
    #[arg(long, value_enum, default_value_t = Chunk::Lines)]
    pub(crate) chunk: Chunk,
    /// Size of a message with --chunk raw.
    #[arg(long, value_name = "SIZE", default_value = "64KiB", value_parser = parse_bytes)]
    pub(crate) block_size: usize,
    /// How long to retry each message, in seconds. The push ends when no node answers for this long.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    pub(crate) timeout: Duration,
    /// Maximum number of messages per second.
    #[arg(long, value_name = "N")]
    pub(crate) rate: Option<u64>,
    /// Save in this file all messages that were read but not committed, in the order of stdin, to push them again
    /// later. Messages without an answer are included, although they may be committed. Messages over the size limit may
    /// be missing.
    #[arg(long, value_name = "FILE")]
    pub(crate) failed: Option<PathBuf>,
    /// Report only errors.
    #[arg(long, short)]
    pub(crate) quiet: bool,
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

/// Where a subscription begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Begin {
    /// The subscription begins with messages that are committed from now on.
    Live,
    /// The subscription begins with the oldest message that the nodes still have in memory.
    Earliest,
    /// The subscription begins with the retained message of each matching key, and continues with new messages.
    Latest,
    /// The subscription begins with the first message that was stored at this time or later, in nanoseconds since the
    /// Unix epoch.
    Since(i64),
    /// The subscription begins at the position in this file. `--from FILE` means the same as `--position FILE`
    /// ([`SubArgs::position`]).
    File(PathBuf),
}

/// Words that people try as a start position. They are rejected with a hint, because `--from` would take them for file
/// names.
const NO_STARTS: [&str; 8] = ["newest", "now", "end", "oldest", "beginning", "start", "first", "all"];

fn parse_begin(text: &str) -> Result<Begin, String> {
    // If a file with this name exists, the name means that file, even if it could also be a time.
    let is_file = || Path::new(text).is_file();
    match text {
        "live" => Ok(Begin::Live),
        "earliest" => Ok(Begin::Earliest),
        "latest" if !is_file() => Ok(Begin::Latest),
        "" => Err("neither live nor earliest nor latest nor a time nor the name of a file".to_owned()),
        folder if folder.ends_with('/') => Err("this is the name of a folder, not of a file".to_owned()),
        word if NO_STARTS.contains(&word) && !is_file() => Err(format!(
            "use live, earliest, latest, a time, or --last N; for a file with this name: --position {word}"
        )),
        text => match parse_moment(text).filter(|_| !is_file()) {
            Some(moment) => Ok(Begin::Since(moment)),
            None => Ok(Begin::File(text.into())),
        },
    }
}

/// The format in which `broky sub` writes a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Format {
    /// The payload's bytes, with nothing between messages, as `push --chunk raw` reads them.
    Payload,
    /// The payload and a line feed, as `push --chunk lines` reads them.
    Lines,
    /// A JSON object per line, with every field of the message. A value that is not UTF-8 is encoded in base64, and its
    /// field name is listed under `base64`.
    Json,
    /// A text with placeholders for fields, such as `%k %p`.
    Template(Template),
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

/// How a member of a consumer group settles its messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Ack {
    /// Acknowledge a message once it is written to stdout.
    Auto,
    /// Read decisions from stdin, one per line: `ack ID`, `nack ID [DELAY]`, `dead-letter ID`, `extend ID`. ID is
    /// `VBUCKET:OFFSET`: use a --format with %v:%o.
    Manual,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SubArgs {
    /// Keys to match: `*` is any run of bytes, `?` is one byte, `\` escapes. Default: all.
    #[arg(default_value = "*")]
    pub(crate) pattern: Vec<OsString>,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub(crate) server: Vec<String>,
    /// Where to begin: `live` (new messages), `earliest`, `latest` (the retained message of each key), an age (`10m`)
    /// or a time (`2026-12-18T10:30`). --from FILE means the same as --position FILE.
    #[arg(long, value_name = "START", default_value = "live", value_parser = parse_begin)]
    pub(crate) from: Begin,
    /// Save the read position in this file each second. A later run resumes at the saved position, and ignores --from.
    #[arg(long, value_name = "FILE")]
    pub(crate) position: Option<PathBuf>,
    /// Begin with the last N matching messages that the nodes have in memory.
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "position"])]
    pub(crate) last: Option<u32>,
    /// End after the last message that is committed when the command starts. If there is none, end at once.
    #[arg(long)]
    pub(crate) until_end: bool,
    /// Format of a message: `lines`, `payload`, `json`, or a text with fields: %k key, %p payload, %P
    /// key_partition, %h headers, %t time, %v vbucket, %o offset, %% percent sign; \n, \t, \0 and \\ as usual.
    #[arg(long, value_name = "FORMAT", default_value = "lines", value_parser = parse_format)]
    pub(crate) format: Format,
    /// End after this many messages.
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
    /// Read only messages with this key_partition; may be given more than once.
    #[arg(long, value_name = "KP")]
    pub(crate) partition: Vec<OsString>,
    /// End with an error when this reader is too slow, instead of skipping messages.
    #[arg(long)]
    pub(crate) no_skip: bool,
    /// The name that `broky subscribers` shows. Default: program@host.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Share the messages with the other members of this consumer group. When a member does not acknowledge a message,
    /// another member gets it.
    #[arg(long, value_name = "G", conflicts_with_all = ["position", "last", "until_end", "no_skip"])]
    pub(crate) group: Option<String>,
    /// This member's share of the group's messages, relative to the other members. Default: 1.
    #[arg(long, value_name = "N", requires = "group", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) weight: Option<u32>,
    /// All messages of a key_partition go to the same member of the group, in order.
    #[arg(long, requires = "group")]
    pub(crate) affinity: bool,
    /// Be the only member of the group, or fail. To use the group as a lock while a command runs, add --count 0 --then
    /// COMMAND.
    #[arg(long, requires = "group", conflicts_with_all = ["affinity", "weight"])]
    pub(crate) exclusive: bool,
    /// When to acknowledge a message of the group.
    #[arg(long, value_enum, requires = "group", default_value_t = Ack::Auto)]
    pub(crate) ack: Ack,
    /// Time that a member has to acknowledge a message, such as `500ms` or `5m`. After that, the group delivers the
    /// message again. Default: 30s.
    #[arg(long, value_name = "TIME", requires = "group", value_parser = parse_time)]
    pub(crate) ack_deadline: Option<Duration>,
    /// After this many deliveries, a message becomes a dead letter. Default: no limit.
    #[arg(long, value_name = "N", requires = "dead_letter", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max_attempts: Option<u32>,
    /// The key to which the group pushes dead letters: messages that no member could process.
    #[arg(long, value_name = "KEY", requires = "group")]
    pub(crate) dead_letter: Option<String>,
    /// Maximum number of unacknowledged messages that this member holds. Use 1 if each message takes long to process.
    /// Default: 256.
    #[arg(long, value_name = "N", requires = "group", value_parser = clap::value_parser!(u64).range(1..=16_384))]
    pub(crate) credit: Option<u64>,
    /// Run this shell command once the subscription is active, so that the subscription misses none of the command's
    /// pushes. If the command fails, `broky sub` ends with an error. Otherwise `broky sub` runs at least until the
    /// command exits.
    #[arg(long, value_name = "COMMAND")]
    pub(crate) then: Option<String>,
    /// How long to try to subscribe, in seconds. A later outage does not end the command.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    pub(crate) timeout: Duration,
    /// Report only errors and losses. Without this flag, stderr shows `broky: subscribed to ..` once the subscription
    /// is active.
    #[arg(long, short)]
    pub(crate) quiet: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    #[arg(global = true)]
    pub(crate) admin: String,
    /// Print one JSON object.
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct GroupsArgs {
    #[command(subcommand)]
    pub(crate) action: Option<GroupsAction>,
    #[command(flatten)]
    pub(crate) list: ListArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum GroupsAction {
    /// Show the options, the counters and the members of a group.
    Show {
        /// The group's name.
        #[arg(value_name = "GROUP")]
        name: String,
    },
    /// Delete a group that has no members. Its position is lost.
    Delete {
        /// The group's name.
        #[arg(value_name = "GROUP")]
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct TopArgs {
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub(crate) admin: String,
    /// Measure for one second, print the result, and end. This is the default when stdout is not a terminal.
    #[arg(long)]
    pub(crate) once: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ExplainArgs {
    /// The key of the message.
    pub(crate) key: OsString,
    /// The key_partition of the message. Default: the key.
    #[arg(long, value_name = "KP")]
    pub(crate) partition: Option<OsString>,
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub(crate) admin: String,
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// A node's admin address: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub(crate) admin: String,
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
    /// Report only whether the node is ready, also by exit code: 0 if it is, 1 if not, 69 if no node answers.
    #[arg(long, conflicts_with = "json")]
    pub(crate) ready: bool,
    /// Report only whether NODE may stop now, and if not, why. Exit code: 0 if it may, 1 if not, 68 if there is no such
    /// node, 69 if the state of the cluster is not known.
    #[arg(long, value_name = "NODE", conflicts_with_all = ["json", "ready"])]
    pub(crate) can_stop: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DrainArgs {
    /// The node's name.
    pub(crate) node: String,
    /// Drain even if fewer live nodes remain than a commit needs (--min-isr).
    #[arg(long)]
    pub(crate) force: bool,
    /// How long to wait, in seconds. A timeout ends only this command: the cluster continues the drain. Default: wait
    /// until the node is empty.
    #[arg(long, value_name = "S", value_parser = parse_seconds)]
    pub(crate) timeout: Option<Duration>,
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub(crate) admin: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ForgetArgs {
    /// The node's name.
    pub(crate) node: String,
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub(crate) admin: String,
}
