//! The commands for operators: they inspect and change a cluster through the admin port of a node, or write
//! certificates and manual pages. No message passes them, so a release does not optimize this crate.
//!
//! When a command fails, its error carries the exit code ([`broky_shell::exit::Failure`]).

#![deny(missing_docs)]

mod admin;
mod args;
pub mod cert;
mod connections;
mod explain;
mod group_changes;
mod groups;
pub mod manual;
mod mqtt;
mod nodes;
mod set;
mod status;
mod subscribers;
mod top;

pub use self::admin::get;
use self::args::{
    DrainArgs, ExplainArgs, ForgetArgs, GoneArgs, GroupsArgs, ListArgs, ResolveArgs, StatusArgs, TopArgs,
};
use self::connections::ConnectionsArgs;
use self::mqtt::MqttArgs;
use self::set::SetArgs;
pub use self::status::request as request_status;

/// The commands that use the admin port.
#[derive(Debug, clap::Subcommand)]
pub enum Operation {
    /// Show a node and its cluster: live nodes, leaders, copies, lag and moves.
    Status(StatusArgs),
    /// List the connections of all nodes, the busiest first, or close one.
    Connections(ConnectionsArgs),
    /// List the subscribers of all nodes, and how far each is behind.
    Subscribers(ListArgs),
    /// List the consumer groups with their members and backlog, or show, create, update, seek or delete one.
    Groups(GroupsArgs),
    /// List MQTT sessions, or show, disconnect or delete some.
    Mqtt(MqttArgs),
    /// Show groups, nodes, rates, moves, the busiest users and keys, and the slowest subscribers, once a second.
    Top(TopArgs),
    /// Show the vbucket of a key, its replicas, and the groups and subscribers that match.
    Explain(ExplainArgs),
    /// Move all replicas from a node, or from all but some nodes, and wait until that is done. Nothing is lost.
    Drain(DrainArgs),
    /// Remove a node that is empty or dead. Messages that only a dead node held are lost.
    ///
    /// A dead node whose copies and vote have moved to other nodes leaves by itself.
    Forget(ForgetArgs),
    /// After a lost majority, remove the nodes whose machines are gone, so that the survivors continue without them.
    ///
    /// First make sure that no process of these nodes runs. Otherwise two clusters serve, and the data of one must be given up.
    /// Messages that only these nodes held are lost.
    Gone(GoneArgs),
    /// End a split: keep one side, and end the nodes of all others.
    ///
    /// Their data is lost, so back it up first. Started again, they join the side that is kept.
    Resolve(ResolveArgs),
    /// Change the number of copies in a running cluster, and wait until every vbucket has them. Nothing is lost.
    Set(SetArgs),
}

impl Operation {
    /// The address of the admin port. `None` for a health check, which concerns only that node.
    #[must_use]
    pub fn admin(&self) -> Option<&str> {
        Some(match self {
            Self::Status(args) if args.ready => return None,
            Self::Status(args) => &args.admin,
            Self::Connections(args) => &args.list.admin,
            Self::Subscribers(args) => &args.admin,
            Self::Groups(args) => &args.list.admin,
            Self::Mqtt(args) => &args.list.admin,
            Self::Top(args) => &args.admin,
            Self::Explain(args) => &args.admin,
            Self::Drain(args) => &args.admin,
            Self::Forget(args) => &args.admin,
            Self::Gone(args) => &args.admin,
            Self::Resolve(args) => &args.admin,
            Self::Set(args) => &args.admin,
        })
    }
}

/// Runs the command until it ends.
pub fn run(operation: &Operation) -> anyhow::Result<()> {
    match operation {
        Operation::Status(args) => status::run(args),
        Operation::Connections(args) => connections::run(args),
        Operation::Subscribers(args) => subscribers::run(args),
        Operation::Groups(args) => groups::run(args),
        Operation::Mqtt(args) => mqtt::run(args),
        Operation::Top(args) => top::run(args),
        Operation::Explain(args) => explain::run(args),
        Operation::Drain(args) => nodes::drain(args),
        Operation::Forget(args) => nodes::forget(args),
        Operation::Gone(args) => nodes::gone(args),
        Operation::Resolve(args) => nodes::resolve(args),
        Operation::Set(args) => set::run(args),
    }
}
