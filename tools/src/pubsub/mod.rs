//! `pubmsg` and `submsg`: lines of text by topic, as with the `/dev/baf` devices that they replace.
//!
//! A topic is a key: the topic `news` has the key `baf.news` ([`topics`]). So every other client can read and write it
//! too. `pubmsg` locks its topic, so that each topic has one publisher in the whole cluster ([`lock`]).
//!
//! `submsg` writes whole lines, and a slow reader delays no other process. When lines are lost, `submsg` reports their
//! number on stderr and continues ([`backlog`], [`notices`]).

mod backlog;
mod lines;
mod lock;
mod notices;
mod publish;
mod subscribe;
mod topics;

use std::time::Duration;

use broky_command::units::{parse_bytes, parse_seconds, parse_time};

pub(crate) use self::publish::publish;
pub(crate) use self::subscribe::subscribe;
use self::topics::TopicArgs;

#[derive(Debug, clap::Args)]
pub struct PubmsgArgs {
    /// The topic to publish to. It need not exist before.
    topic: String,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub(crate) server: Vec<String>,
    #[command(flatten)]
    topics: TopicArgs,
    /// Publish bytes instead of lines. Any number of raw publishers can write to a topic. Read it with `submsg --raw`.
    #[arg(long)]
    raw: bool,
    /// How long to wait for the topic while another publisher uses it, such as `10s`.
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = parse_time)]
    wait: Duration,
    /// How long to retry when no node answers, in seconds.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    timeout: Duration,
}

#[derive(Debug, clap::Args)]
pub struct SubmsgArgs {
    /// Topics to read, separated by commas or blanks. Default: all.
    #[arg(value_name = "TOPICS")]
    names: Vec<String>,
    /// Read all topics except those in TOPICS.
    #[arg(long, short)]
    exclude: bool,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub(crate) server: Vec<String>,
    #[command(flatten)]
    topics: TopicArgs,
    /// Write the bytes of `pubmsg --raw` unchanged. Without this flag, each message ends with a line end.
    #[arg(long)]
    raw: bool,
    /// When the reader of stdout is more than this many bytes behind, drop all waiting lines, and continue with later ones.
    /// Default: the nodes hold the lines while their memory lasts.
    #[arg(long, env = "BROKY_BUFFER_SIZE", value_name = "SIZE", value_parser = parse_bytes)]
    buffer_size: Option<usize>,
    /// How long to retry the first connection, in seconds.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    timeout: Duration,
}
