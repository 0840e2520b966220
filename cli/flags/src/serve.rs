//! The settings of `broky serve`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use broky_shell::settings::{SWITCH, Setting, TEXT, number, path};
use broky_shell::units::{parse_bytes, parse_listen, parse_time};
use clap::ArgAction;

const ADDR: Setting<SocketAddr> = Setting(parse_listen);
const SIZE: Setting<usize> = Setting(parse_bytes);
const TIME: Setting<Duration> = Setting(parse_time);

/// The value of `--data-dir` for a node without a data directory.
pub const NO_DATA_DIR: &str = "none";

#[derive(Debug, clap::Args)]
pub struct ServeArgs {
    /// The node's name. Default: the host's name.
    #[arg(long, env = "BROKY_NAME", value_parser = TEXT)]
    pub name: Option<String>,
    /// The name of the cluster. Nodes with different names never join one another. Default: none, which fits every name.
    #[arg(long, env = "BROKY_CLUSTER", value_name = "NAME", default_value = "", hide_default_value = true, value_parser = TEXT)]
    pub cluster: String,
    /// Where clients connect.
    #[arg(long, env = "BROKY_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:7400", value_parser = ADDR)]
    pub listen: SocketAddr,
    /// A second address for clients, such as 127.0.0.1:1883. MQTT also works without it, on --listen.
    #[arg(long, env = "BROKY_MQTT_LISTEN", value_name = "ADDR", value_parser = ADDR)]
    pub mqtt_listen: Option<SocketAddr>,
    /// Where other nodes connect.
    #[arg(long, env = "BROKY_PEER_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:7401", value_parser = ADDR)]
    pub peer_listen: SocketAddr,
    /// Where /metrics, /healthz, /readyz and /status are served over HTTP.
    #[arg(long, env = "BROKY_ADMIN_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = ADDR)]
    pub admin_listen: SocketAddr,
    /// The host at which clients and other nodes reach this node. A port, if given, applies only to clients. Default:
    /// the listen address, or the host's name when listening on all interfaces.
    #[arg(long, env = "BROKY_ADVERTISE", value_name = "HOST[:PORT]", value_parser = TEXT)]
    pub advertise: Option<String>,
    /// Peer addresses of nodes to form a cluster with, or to join: host:port, separated by commas.
    #[arg(long, env = "BROKY_JOIN", value_name = "ADDR,..", value_delimiter = ',')]
    pub join: Vec<String>,
    /// Create a new cluster once this many nodes have connected to each other. Without this flag, a node with --join
    /// only joins an existing cluster.
    #[arg(long, env = "BROKY_EXPECT", value_name = "N", value_parser = number::<u16>())]
    pub expect: Option<u16>,
    /// Copies of every message (the replication factor). Applies only when this node creates the cluster.
    #[arg(long, env = "BROKY_REPLICAS", value_name = "N", default_value_t = 3, value_parser = number::<u8>())]
    pub replicas: u8,
    /// Copies that must hold a message before it is committed. Default: 2, or 1 with --replicas 1.
    #[arg(long, env = "BROKY_MIN_ISR", value_name = "N", value_parser = number::<u8>())]
    pub min_isr: Option<u8>,
    /// Use TLS on every port, with the files in this folder: ca.pem, NAME.pem and NAME.key from `broky cert`, or ca.crt,
    /// tls.crt and tls.key from a Kubernetes Secret. For other files: --tls-ca, --tls-cert and --tls-key.
    #[arg(long, env = "BROKY_TLS", value_name = "DIR", value_parser = path())]
    pub tls: Option<PathBuf>,
    /// The file with the users and their permissions, the same on all nodes. The node reads it again when it changes.
    /// The admin port then needs an admin, the token in the data directory, or the one in the variable BROKY_ADMIN_TOKEN.
    /// Default: every client with a certificate may do everything.
    #[arg(long, env = "BROKY_ACCESS", value_name = "FILE", value_parser = path())]
    pub access: Option<PathBuf>,
    /// Web pages that may push and subscribe over HTTP, such as https://shop.example, separated by commas.
    /// `*` allows all pages. Default: none.
    #[arg(long, env = "BROKY_ALLOW_ORIGIN", value_name = "ORIGIN,..", value_delimiter = ',')]
    pub allow_origin: Vec<String>,
    /// Further host names under which HTTP clients reach this node without TLS, separated by commas.
    #[arg(long, env = "BROKY_ALLOW_HOST", value_name = "NAME,..", value_delimiter = ',')]
    pub allow_host: Vec<String>,
    /// Failure domain of this node, such as a rack. Copies are kept in distinct zones.
    #[arg(long, env = "BROKY_ZONE", value_name = "Z", default_value = "", value_parser = TEXT)]
    pub zone: String,
    /// Folder for the cluster's metadata, and for the data that a planned stop saves. `none` gives a throw-away node.
    /// Default: `broky/NAME-PORT` in `$XDG_STATE_HOME`, or in `~/.local/state`.
    #[arg(long, env = "BROKY_DATA_DIR", value_name = "DIR", value_parser = path())]
    pub data_dir: Option<PathBuf>,
    /// At a planned stop, write the values, groups and messages to --data-dir. The next start loads them. With `false`, no
    /// message touches a disk. Default: true.
    #[arg(long, env = "BROKY_SAVE_ON_STOP", value_name = "BOOL", value_parser = SWITCH)]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    pub save_on_stop: Option<bool>,
    /// Rebuild a dead node's copies elsewhere after this many seconds. The node then leaves, unless its vote is needed.
    #[arg(long, env = "BROKY_DEAD_AFTER", value_name = "SECONDS", default_value_t = 300, value_parser = number::<u64>())]
    pub dead_after: u64,
    /// Warn of a consumer group after this time without members: `12h`, `7d`. The group stays.
    #[arg(long, env = "BROKY_GROUP_IDLE", value_name = "TIME", default_value = "7d", value_parser = TIME)]
    pub group_idle: Duration,
    /// At this size of its queue, an MQTT session loses its oldest messages. Default: only when the node lacks room.
    #[arg(long, env = "BROKY_MQTT_QUEUE_MAX", value_name = "SIZE", value_parser = SIZE)]
    pub mqtt_queue_max: Option<usize>,
    /// End an MQTT session after at most this time without a connection.
    #[arg(long, env = "BROKY_MQTT_SESSION_MAX", value_name = "TIME", default_value = "7d", value_parser = TIME)]
    pub mqtt_session_max: Duration,
    /// Keep the order of MQTT messages across the topics below a filter, such as `plant/+/#`. Separate several with commas.
    #[arg(long, env = "BROKY_MQTT_ORDER", value_name = "FILTER", value_delimiter = ',')]
    pub mqtt_order: Vec<broky_mqtt::OrderFilter>,
    /// Memory for messages, values and jobs. When it is full, the node evicts history. At least 16MiB for each shard.
    /// Default: seven eighths of a container's limit. Without such a limit, 512MiB, or less on a small machine.
    #[arg(long, env = "BROKY_MEMORY", value_name = "SIZE", value_parser = SIZE)]
    pub memory: Option<usize>,
    /// Memory for the connections of clients. When it is full, the node refuses further ones. Default: half of the memory
    /// that the machine has beside --memory, and at least a third of a container's limit.
    #[arg(long, env = "BROKY_CONNECTION_MEMORY", value_name = "SIZE", value_parser = SIZE)]
    pub connection_memory: Option<usize>,
    /// The longest message that the node accepts: at most 4095KiB.
    #[arg(long, env = "BROKY_MESSAGE_MAX", value_name = "SIZE", default_value = "1MiB", value_parser = SIZE)]
    pub message_max: usize,
    /// Number of vbuckets (partitions), a power of two up to 32768. Fixed when the cluster is founded.
    #[arg(long, env = "BROKY_VBUCKETS", value_name = "COUNT", default_value_t = 1024, value_parser = number::<u32>())]
    pub vbuckets: u32,
    /// Node threads of this process. Nodes of one cluster may differ. Default: one less than the number of cores.
    #[arg(long, env = "BROKY_WORKERS", value_name = "COUNT", value_parser = number::<u16>())]
    pub workers: Option<u16>,
    /// Lower the latency by polling for input instead of sleeping. Takes a whole core from about 1,000 messages a second. Has no
    /// effect under a CPU limit.
    #[arg(long, env = "BROKY_BUSY_POLL", value_parser = SWITCH)]
    pub busy_poll: bool,
    /// Shards of each node. Each stores and replicates a part of the vbuckets on one thread. Fixed when the cluster is
    /// founded. Default: half of --workers, at most 4, or fewer when --memory has less than 16 MiB for each.
    #[arg(long, env = "BROKY_SHARDS", value_name = "COUNT", value_parser = number::<u16>())]
    pub shards: Option<u16>,
    /// Allow addresses that other hosts can reach, although there is no encryption and no authentication. With
    /// --access, also let other users of this machine run nodes of the cluster.
    #[arg(long, env = "BROKY_INSECURE", value_parser = SWITCH)]
    pub insecure: bool,
    /// Publish events of the cluster as messages, with keys that begin with `!system/events/`. `false` turns this off.
    #[arg(long, env = "BROKY_EVENTS", value_name = "BOOL", default_value_t = true, action = ArgAction::Set)]
    #[arg(value_parser = SWITCH)]
    pub events: bool,
    /// Lines to log: a level (error, warn, info, debug, trace, off), or levels by module, separated by commas. Default:
    /// info.
    #[arg(long, env = "BROKY_LOG", value_name = "FILTER", value_parser = TEXT)]
    pub log: Option<String>,
    /// For tests: write the changes of the cluster map and the ISR decisions to this file, as this node applies them.
    #[arg(long, env = "BROKY_AUDIT", value_name = "FILE", hide = true, value_parser = path())]
    pub audit: Option<PathBuf>,
    /// For tests: keep moving the workers between threads, whatever the load.
    #[arg(long, env = "BROKY_ALWAYS_MOVE", hide = true, value_parser = SWITCH)]
    pub always_move: bool,
    /// For a node on ports that no cluster knows: found a cluster without waiting for a call from an earlier one.
    #[arg(long, env = "BROKY_FOUND_AT_ONCE", hide = true, value_parser = SWITCH)]
    pub found_at_once: bool,
    /// Stop when stdin ends. With a pipe from the parent process, the node stops when the parent exits or is killed.
    #[arg(long, hide = true)]
    pub stop_with_stdin: bool,
    /// For `broky chaos`: report the calls of clients on stdout, and read the faults for them from stdin.
    #[arg(long, hide = true, requires = "stop_with_stdin")]
    pub under_chaos: bool,
}
