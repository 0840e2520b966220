//! The flags of `broky pubmsg` and `broky submsg`.

use std::path::PathBuf;
use std::time::Duration;

use broky_shell::settings::{Setting, path};
use broky_shell::units::{parse_bytes, parse_seconds, parse_time};

#[derive(Debug, clap::Args)]
pub struct PubmsgArgs {
    /// The topic to publish to. It need not exist before.
    pub topic: String,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub server: Vec<String>,
    #[command(flatten)]
    pub topics: TopicArgs,
    /// Publish bytes instead of lines. Any number of raw publishers can write to a topic. Read it with `submsg --raw`.
    #[arg(long)]
    pub raw: bool,
    /// How long to wait for the topic while another publisher uses it, such as `10s`.
    #[arg(long, value_name = "TIME", default_value = "500ms", value_parser = parse_time)]
    pub wait: Duration,
    /// How long to retry when no node answers, in seconds.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    pub timeout: Duration,
}

#[derive(Debug, clap::Args)]
pub struct SubmsgArgs {
    /// Topics to read, separated by commas or blanks. Default: all.
    #[arg(value_name = "TOPICS")]
    pub names: Vec<String>,
    /// Read all topics except those in TOPICS.
    #[arg(long, short)]
    pub exclude: bool,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub server: Vec<String>,
    #[command(flatten)]
    pub topics: TopicArgs,
    /// Write the bytes of `pubmsg --raw` unchanged. Without this flag, each message ends with a line end.
    #[arg(long)]
    pub raw: bool,
    /// When the reader of stdout is more than this many bytes behind, drop all waiting lines, and continue with later ones.
    /// Default: the nodes hold the lines while their memory lasts.
    #[arg(long, env = "BROKY_BUFFER_SIZE", value_name = "SIZE", value_parser = Setting(parse_bytes))]
    pub buffer_size: Option<usize>,
    /// How long to retry the first connection, in seconds.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    pub timeout: Duration,
}

#[derive(Debug, clap::Args)]
pub struct TopicArgs {
    /// The prefix that turns a topic name into a message key. With --prefix '', topic names are the keys themselves.
    #[arg(long, value_name = "TEXT", default_value = "baf.")]
    pub prefix: String,
    /// Accept only the topics in this file, one in each line, and the topic baf-test. Default: every topic exists.
    #[arg(long = "static", env = "BROKY_TOPICS", value_name = "FILE", value_parser = path())]
    pub list: Option<PathBuf>,
}
