//! The flags of the commands that use a node's admin port: `subscribers`, `groups`, `top`, `explain`, `status`, `drain`
//! and `forget`.

use std::ffi::OsString;
use std::time::Duration;

use broky_node::json::SeekTarget;
use broky_shell::group_flags::{BacklogFlags, DeliveryFlags, PaceFlags};
use broky_shell::units::{parse_host_port, parse_seconds};
use clap::Subcommand;

use super::group_changes::parse_target;

#[derive(Debug, clap::Args)]
pub struct ListArgs {
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    #[arg(global = true)]
    pub admin: String,
    /// Print one JSON object.
    #[arg(long, global = true)]
    pub json: bool,
}

#[derive(Debug, clap::Args)]
pub struct GroupsArgs {
    #[command(subcommand)]
    pub action: Option<GroupsAction>,
    #[command(flatten)]
    pub list: ListArgs,
}

#[derive(Debug, Subcommand)]
pub enum GroupsAction {
    /// Show the options, the counters and the members of a group.
    Show {
        /// The group's name.
        #[arg(value_name = "GROUP")]
        name: String,
    },
    /// Create a group, so that it collects messages before its first member joins.
    Create(CreateArgs),
    /// Change the options or patterns of a group. It keeps its backlog, and running members follow.
    Update(UpdateArgs),
    /// Move the position of a group, to skip messages or to process them again. Running members follow.
    Seek {
        /// The group's name.
        #[arg(value_name = "GROUP")]
        name: String,
        /// Where to continue: `earliest`, `live` (drops the waiting jobs), an age (`10m`) or a time (`2026-12-18T10:30`).
        /// Scheduled jobs and dead letters stay.
        #[arg(long, value_name = "TARGET", value_parser = parse_target)]
        to: SeekTarget,
    },
    /// Delete a group that has no members. Its position and its backlog are lost.
    Delete {
        /// The group's name.
        #[arg(value_name = "GROUP")]
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub struct CreateArgs {
    /// The group's name.
    pub group: String,
    /// Keys to match: `*` is any run of bytes, `?` is one byte, `\` escapes.
    #[arg(required_unless_present = "queue")]
    pub pattern: Vec<String>,
    /// Use the defaults of a job queue: its name is its pattern, it rejects jobs when it is full, and it makes 20 attempts in
    /// about eight hours.
    #[arg(long)]
    pub queue: bool,
    /// Read only messages with this key_partition; may be given more than once.
    #[arg(long, value_name = "KP")]
    pub partition: Vec<String>,
    /// Where to begin: `live` (new messages, the default) or `earliest`.
    #[arg(long, value_name = "START", value_parser = ["live", "earliest"], hide_possible_values = true)]
    pub from: Option<String>,
    #[command(flatten)]
    pub delivery: DeliveryFlags,
    #[command(flatten)]
    pub backlog: BacklogFlags,
    #[command(flatten)]
    pub pace: PaceFlags,
}

#[derive(Debug, clap::Args)]
pub struct UpdateArgs {
    /// The group's name.
    pub group: String,
    /// Replace the group's patterns; may be given more than once.
    #[arg(long)]
    pub pattern: Vec<String>,
    /// The members take turns: the opposite of --affinity and --exclusive. These three need a group without members.
    #[arg(long, conflicts_with_all = ["affinity", "exclusive"])]
    pub round_robin: bool,
    #[command(flatten)]
    pub delivery: DeliveryFlags,
    #[command(flatten)]
    pub backlog: BacklogFlags,
    #[command(flatten)]
    pub pace: PaceFlags,
}

#[derive(Debug, clap::Args)]
pub struct TopArgs {
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub admin: String,
    /// Measure for one second, print the result, and end. This is the default when stdout is not a terminal.
    #[arg(long)]
    pub once: bool,
}

#[derive(Debug, clap::Args)]
pub struct ExplainArgs {
    /// The key of the message.
    pub key: OsString,
    /// The key_partition of the message. Default: the key.
    #[arg(long, value_name = "KP")]
    pub partition: Option<OsString>,
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub admin: String,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, clap::Args)]
pub struct StatusArgs {
    /// A node's admin address: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub admin: String,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
    /// Report only whether the node is ready, also by exit code: 0 if it is, 1 if not, 69 if no node answers.
    #[arg(long, conflicts_with = "json")]
    pub ready: bool,
    /// Report only whether NODE may stop now, and if not, why. Exit code: 0 if it may, 1 if not, 68 if there is no such
    /// node, 69 if the state of the cluster is not known. Default: the node at --admin.
    #[arg(long, value_name = "NODE", conflicts_with_all = ["json", "ready"])]
    pub can_stop: Option<Option<String>>,
}

#[derive(Debug, clap::Args)]
pub struct DrainArgs {
    /// The node's name. Default: the node at --admin, if that is a loopback address.
    pub node: Option<String>,
    /// Drain all nodes but these, separated by commas.
    #[arg(long, value_name = "NODE,..", value_delimiter = ',', value_parser = parse_name, conflicts_with = "node")]
    pub except: Vec<String>,
    /// Drain even if fewer live nodes remain than a commit needs (--min-isr), or with --except than --replicas.
    #[arg(long)]
    pub force: bool,
    /// How long to wait, in seconds. A timeout ends only this command: the cluster continues the drain. Default: wait
    /// until the node is empty.
    #[arg(long, value_name = "S", value_parser = parse_seconds)]
    pub timeout: Option<Duration>,
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub admin: String,
}

#[derive(Debug, clap::Args)]
pub struct ForgetArgs {
    /// The node's name.
    #[arg(required_unless_present = "except")]
    pub node: Option<String>,
    /// Forget all nodes but these, separated by commas. Waits until each of the others has ended and holds no copy.
    #[arg(long, value_name = "NODE,..", value_delimiter = ',', value_parser = parse_name, conflicts_with = "node")]
    pub except: Vec<String>,
    /// How long to wait with --except, in seconds.
    #[arg(long, value_name = "S", default_value = "120", value_parser = parse_seconds, conflicts_with = "node")]
    pub timeout: Duration,
    /// The admin address of any node: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub admin: String,
}

#[derive(Debug, clap::Args)]
pub struct GoneArgs {
    /// The nodes that `broky status` awaits, and whose machines are off for good.
    #[arg(value_name = "NODE", required = true, value_parser = parse_name)]
    pub nodes: Vec<String>,
    /// The admin address of a node that has survived: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub admin: String,
}

#[derive(Debug, clap::Args)]
pub struct ResolveArgs {
    /// The generation that continues, as `broky status` names it.
    #[arg(long, value_name = "GENERATION", value_parser = parse_name)]
    pub keep: String,
    /// The admin address of a node on any side: host:port.
    #[arg(long, env = "BROKY_ADMIN", value_name = "ADDR", default_value = "127.0.0.1:7402", value_parser = parse_host_port)]
    pub admin: String,
}

/// An empty name is an error, because it is usually an unset variable of a script.
fn parse_name(text: &str) -> Result<String, &'static str> {
    Some(text.trim().to_owned()).filter(|name| !name.is_empty()).ok_or("a name is empty")
}
