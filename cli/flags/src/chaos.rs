//! The flags of `broky chaos`.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use broky_shell::units::parse_time;

#[derive(Debug, clap::Args)]
pub struct ChaosArgs {
    /// The command and its arguments. Its variable BROKY_SERVER has the nodes: host:port, separated by commas.
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
    /// Number of nodes, from 3 to 9.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    pub nodes: u8,
    /// The same seed gives the same faults in the same order. Default: random.
    #[arg(long, value_name = "S")]
    pub seed: Option<u64>,
    /// The kinds of faults, separated by commas. Default: all that this system allows, except gap and crash.
    #[arg(long, value_name = "KIND,..", value_enum, value_delimiter = ',')]
    pub faults: Vec<Kind>,
    /// How long a kill, pause or cut lasts. It lasts at least until the other nodes have taken over.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_time)]
    pub hold: Duration,
    /// Begin no fault after this time, so that the command's last check runs in peace. Default: never.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub calm_after: Option<Duration>,
    /// Stop the command after this time, and end with code 75.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_time)]
    pub timeout: Duration,
    /// Fail when the command stays on a silent connection for longer than this, or broky's own messages wait so long.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub max_wait: Option<Duration>,
    /// Also write the verdict, the faults and the timeline to this file, as one JSON object.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Threads of each node. Default: a quarter of the cores, from 1 to 4.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=6))]
    pub workers: Option<u16>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Kill a node with SIGKILL, and later start it empty.
    Kill,
    /// Freeze a node with SIGSTOP. Its connections stay open.
    Pause,
    /// Cut a node off from the other nodes. Clients still reach it. Needs Linux.
    Cut,
    /// Stop a node with SIGTERM, and start it again at once.
    Restart,
    /// Lose the answers to the command for a moment, and then reset its connections. Needs Linux.
    Drop,
    /// Silence the command's open connections to a node for good. New ones work. Needs Linux.
    Hang,
    /// Keep the command from the first node for good. Needs Linux.
    Block,
    /// Keep the command away, and evict the messages that it has not got. Needs Linux.
    Gap,
    /// Kill the command with SIGKILL, and start it again. Its unsettled jobs are repeated. Needs Linux.
    Crash,
    /// Carry out a push, enqueue, request or numbered take of gRPC or HTTP, and let the call time out.
    Lose,
    /// Let such a push, enqueue or request time out, and store nothing.
    Refuse,
    /// Lose an acknowledgement, so that its job runs again.
    Repeat,
}

impl Kind {
    /// Whether the fault hits the command or its connections, and no node.
    #[must_use]
    pub fn is_aimed(self) -> bool {
        matches!(self, Self::Drop | Self::Hang | Self::Block | Self::Gap | Self::Crash)
    }

    /// Whether the fault hits single calls, beside the other faults.
    #[must_use]
    pub fn hits_calls(self) -> bool {
        matches!(self, Self::Lose | Self::Refuse | Self::Repeat)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Cut => "cut",
            Self::Restart => "restart",
            Self::Drop => "drop",
            Self::Hang => "hang",
            Self::Block => "block",
            Self::Gap => "gap",
            Self::Crash => "crash",
            Self::Lose => "lose",
            Self::Refuse => "refuse",
            Self::Repeat => "repeat",
        })
    }
}
