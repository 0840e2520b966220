//! The flags of `broky reply`.

use std::ffi::OsString;
use std::time::Duration;

use broky_shell::group_flags::BacklogFlags;
use broky_shell::units::parse_seconds;

#[derive(Debug, clap::Args)]
pub struct ReplyArgs {
    /// Keys of the requests: `*` is any run of bytes, `?` is one byte, `\` escapes. A --group that exists needs none.
    #[arg(required_unless_present = "group")]
    pub pattern: Vec<OsString>,
    /// The command to run for each request. Its stdin is the request, and its stdout is the reply. The variable BROKY_KEY
    /// has the key. When the command fails, the requester gets an error.
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub server: Vec<String>,
    /// Share the requests with the other members of this consumer group. Without a group, every `broky reply` answers
    /// each matching request, and the requester takes the first reply.
    #[arg(long, value_name = "G")]
    pub group: Option<String>,
    #[command(flatten)]
    pub backlog: BacklogFlags,
    /// The number of commands that run at the same time.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
    /// How long to try to subscribe, in seconds. A later outage does not end the command.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    pub timeout: Duration,
    /// Report only errors and lost requests. Without this flag, stderr shows `broky: subscribed to ..` once the command
    /// is ready for requests.
    #[arg(long, short)]
    pub quiet: bool,
}
