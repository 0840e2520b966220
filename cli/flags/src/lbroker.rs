//! The command line of `broky lbroker`: the flags of both versions of the original lbroker, and broky's own flags.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use broky_shell::units::{parse_bytes, parse_host_port, parse_seconds};

/// Serve clients of the lbroker protocol: a small broker with msgpack over TCP.
///
/// `broky lbroker server` needs no other program: it starts a node by itself. With --server, it uses an existing
/// cluster.
#[derive(Debug, clap::Args)]
pub struct LbrokerArgs {
    /// Without an effect; accepted for old scripts.
    #[arg(hide = true)]
    name: Option<String>,
    /// Without an effect; accepted for old scripts.
    #[arg(short, long, global = true, value_name = "FILE", hide = true)]
    config: Option<std::path::PathBuf>,
    /// Write the metrics to stderr every 10 seconds.
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub debug: u8,
    /// Write the metrics to stderr every 10 seconds, as JSON.
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    pub action: LbrokerAction,
}

#[derive(Debug, clap::Subcommand)]
pub enum LbrokerAction {
    /// Serve clients of the lbroker protocol.
    Server(Box<ServerArgs>),
    /// Send load to a server: each client publishes `true` to the topics a to g in turn.
    TestClient(TestClientArgs),
    /// Print the metrics of a server, every 10 seconds.
    LogMetrics {
        /// The server: host:port.
        #[arg(short, long, value_name = "ADDR", value_parser = parse_host_port)]
        address: String,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct ServerArgs {
    /// Port for clients. 0 selects a free port.
    #[arg(short, long, default_value_t = 36_912)]
    pub port: u16,
    /// IP address for clients. 0.0.0.0 admits clients of other machines; the protocol has neither passwords nor
    /// encryption.
    #[arg(long, value_name = "IP", default_value_t = Ipv4Addr::LOCALHOST.into(), value_parser = parse_ip)]
    pub listen: IpAddr,
    /// Nodes of a cluster: host:port, separated by commas. Default: start a node that ends with this command.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',')]
    pub server: Vec<String>,
    /// How long to wait for the cluster at the start, in seconds.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    pub timeout: Duration,
    /// Memory for messages that wait for slow clients. When it is full, the slowest clients miss their oldest messages.
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = parse_bytes)]
    pub buffer: usize,
    /// Send the last message of each matching topic to new subscribers. This covers only messages since the server
    /// started, and takes at most as much memory as --buffer.
    #[arg(long)]
    pub retain: bool,
    /// Maximum size of one command from a client. If you raise it, also raise --message-max on the nodes.
    #[arg(long, value_name = "SIZE", default_value = "1MiB", value_parser = parse_bytes)]
    pub message_max: usize,
    /// Maximum number of client connections. The server refuses further clients.
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub connections_max: usize,
    /// Time between two reports of the metrics, in seconds.
    #[arg(long, value_name = "S", default_value = "10", value_parser = parse_seconds, hide = true)]
    pub metrics_interval: Duration,
    /// Without an effect; accepted for old scripts.
    #[arg(long, hide = true)]
    mode: Option<String>,
    /// Without an effect; accepted for old scripts.
    #[arg(long, hide = true)]
    buffer_size: Option<usize>,
    /// Without an effect; accepted for old scripts.
    #[arg(long, hide = true)]
    flush_strategy: Option<String>,
    /// Without an effect; accepted for old scripts.
    #[arg(long, hide = true)]
    flush_interval: Option<u64>,
}

#[derive(Clone, Debug, clap::Args)]
pub struct TestClientArgs {
    /// The server: host:port.
    #[arg(short, long, value_name = "ADDR", value_parser = parse_host_port)]
    pub address: String,
    /// Number of clients.
    #[arg(short, long, value_name = "N")]
    pub number: u64,
    /// A pattern to subscribe to, for each client. May be repeated.
    #[arg(short, long, value_name = "PATTERN")]
    pub subscribe: Vec<String>,
    /// Time between two messages of a client, in seconds. Default: as fast as possible.
    #[arg(short, long, value_name = "S", value_parser = parse_seconds)]
    pub interval: Option<Duration>,
}

impl ServerArgs {
    /// Whether the server uses an existing cluster. An empty `BROKY_SERVER` is treated as unset.
    pub fn has_cluster(&self) -> bool {
        self.server.iter().any(|server| !server.is_empty())
    }
}

impl LbrokerArgs {
    /// The addresses in `--server`. `None` for subcommands without that flag.
    pub fn servers(&mut self) -> Option<&mut Vec<String>> {
        match &mut self.action {
            LbrokerAction::Server(args) => Some(&mut args.server),
            LbrokerAction::TestClient(_) | LbrokerAction::LogMetrics { .. } => None,
        }
    }
}

fn parse_ip(text: &str) -> Result<IpAddr, String> {
    match text.trim() {
        "localhost" => Ok(Ipv4Addr::LOCALHOST.into()),
        text => {
            let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
            bare.parse().map_err(|_| "this is no IP address such as 0.0.0.0; set the port with --port".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Program {
        #[command(flatten)]
        args: LbrokerArgs,
    }

    fn parse(line: &str) -> Result<LbrokerArgs, String> {
        let words = std::iter::once("lbroker").chain(line.split_whitespace());
        Program::try_parse_from(words).map(|program| program.args).map_err(|error| error.to_string())
    }

    /// The command line `server -p PORT` is accepted. So are the newer version's flags for write buffering and JSON logs.
    #[test]
    fn command_lines_of_both_versions_are_accepted() {
        for line in [
            "server -p 36912",
            "server --port 36912",
            "server",
            "-d -d server -p 1",
            "-c file name server -p 1",
            "server --json -d",
            "--json server --mode low-latency",
            "server --buffer-size 64 --flush-strategy periodic --flush-interval 5",
            "test-client --address localhost:36912 --number 30 --interval 0.01 --subscribe a",
            "test-client -a localhost:36912 -n 30 -i 0.01 -s a -s b",
            "log-metrics --address localhost:36912",
        ] {
            assert!(parse(line).is_ok(), "{line}: {:?}", parse(line));
        }
        let LbrokerAction::Server(args) = parse("server").unwrap().action else { panic!("another command") };
        assert_eq!((args.port, args.listen.is_loopback()), (36_912, true));
    }

    #[test]
    fn wrong_flags_are_refused() {
        for line in ["", "server -p x", "server --listen 0.0.0.0:1", "test-client -n 1", "log-metrics"] {
            assert!(parse(line).is_err(), "{line}");
        }
        assert!(parse("server --listen 0.0.0.0:1").unwrap_err().contains("set the port with --port"));
    }
}
