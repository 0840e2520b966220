//! Starts and stops the `broky serve` of a test.

#![expect(clippy::indexing_slicing, reason = "for tests: a failure here fails the test")]

use std::process::Command;

use broky_client::Client;
use serde_json::Value;

use super::{NodeSpec, VBUCKETS, free_address};
use crate::program::admin::{ADMIN_TOKEN, is_ok, report};
use crate::program::lines::sorted_lines;
use crate::program::process::{DEADLINE, Ended, Process, Signal, command, command_after, run, until};

/// Returns an address with a free port. The system never assigns this port to another process by itself.
pub fn free() -> String {
    free_address().unwrap().to_string()
}

/// Describes a node with these flags and [`VBUCKETS`]. With `--memory` or `--data-dir`, it has the default number of
/// vbuckets, because they take room in both.
///
/// No later node gets its ports, so the clients of a dead node never reach the node of another test.
pub fn lone_node(flags: &[&str]) -> NodeSpec {
    let tests_room = flags.iter().any(|flag| flag.starts_with("--memory") || flag.starts_with("--data-dir"));
    NodeSpec { vbuckets: (!tests_room).then_some(VBUCKETS), ..NodeSpec::on_free_ports().unwrap() }.with(flags)
}

/// Describes a node with little memory and few vbuckets. Its ports are known before its start.
pub fn small_node(name: &str) -> NodeSpec {
    NodeSpec {
        name: Some(name.to_owned()),
        workers: Some(4),
        memory: Some("64MiB".to_owned()),
        vbuckets: Some(16),
        ..NodeSpec::on_free_ports().unwrap()
    }
}

/// The command of a node.
///
/// Unless `spec` names a number, the node gets four workers, or one with `--memory`. No test depends on the cores.
pub fn serve(spec: &NodeSpec) -> Command {
    let arguments = spec.arguments();
    let has_memory = arguments.iter().any(|argument| argument == "--memory");
    let mut serve = command(&[]);
    serve.env("BROKY_WORKERS", if has_memory { "1" } else { "4" }).args(arguments);
    serve.env("BROKY_ADMIN_TOKEN", ADMIN_TOKEN);
    serve
}

/// The command of a node that a shell starts after `setup`. See [`command_after`]. By default, it has one worker.
pub fn serve_after(setup: &str, spec: &NodeSpec) -> Command {
    let mut shell = command_after(setup, &[]);
    shell.env("BROKY_WORKERS", "1").args(spec.arguments());
    shell
}

/// Starts a lone node that cannot run with these flags, and waits for its end.
pub fn refused_node(flags: &[&str]) -> Ended {
    Process::start(&mut serve(&lone_node(flags))).wait()
}

/// A running node, and its addresses. Dropping this value kills the node.
pub struct ServedNode {
    /// The process of the node.
    pub process: Process,
    /// The address for clients.
    pub address: String,
    /// The address for operators.
    pub admin: String,
    /// The address for other nodes.
    pub peers: String,
}

impl ServedNode {
    /// Starts a lone node, and waits until it serves.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Does the same as [`ServedNode::start`], with additional flags.
    pub fn start_with(flags: &[&str]) -> Self {
        Self::start_as(&mut serve(&lone_node(flags)))
    }

    /// Starts a node with this command, waits until it serves, and reads its addresses from its log.
    pub fn start_as(command: &mut Command) -> Self {
        let process = Process::start(command);
        let fields = process.until_said("node started");
        let field = |name: &str| fields.split_whitespace().find_map(|word| word.strip_prefix(name)).unwrap().to_owned();
        Self { address: field("clients="), admin: field("admin="), peers: field("peers="), process }
    }

    /// Starts a node whose ports are known, and waits until it is ready.
    pub fn start_from(spec: &NodeSpec) -> Self {
        Self::spawn(spec).ready()
    }

    /// Starts a node whose ports are known, and does not wait for it.
    pub fn spawn(spec: &NodeSpec) -> Self {
        Self::of(spec, Process::start(&mut serve(spec)))
    }

    /// Wraps the process of a node whose ports are known.
    pub fn of(spec: &NodeSpec, process: Process) -> Self {
        Self { process, address: spec.client.to_string(), admin: spec.admin.to_string(), peers: spec.peer.to_string() }
    }

    /// Waits until the node is ready. Fails at once when its process ends.
    pub fn ready(mut self) -> Self {
        until("the node is ready", || {
            assert!(self.process.is_running(), "{}", self.stderr());
            is_ok(&self.admin, "/readyz").then_some(())
        });
        self
    }

    /// Connects a client to this node. It retries its calls until the tests' deadline, because a busy machine can make a
    /// node count as dead for a while.
    pub async fn client(&self) -> Client {
        Client::builder().address(self.address.as_str()).connect_timeout(DEADLINE).connect().await.unwrap()
    }

    /// Starts a `broky` subcommand that connects to this node.
    pub fn run(&self, args: &[&str]) -> Process {
        Process::start(&mut self.command(args))
    }

    /// A `broky` subcommand that connects to this node.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = command(args);
        command.args(["--server", &self.address]);
        command
    }

    /// Starts `broky sub`, and waits until its subscription is active.
    pub fn subscribe(&self, args: &[&str]) -> Process {
        let before = self.status()["subscriptions"].as_u64().unwrap();
        let mut all = vec!["sub"];
        all.extend(args);
        let mut process = self.run(&all);
        until("the subscription stands", || {
            assert!(process.is_running(), "{}", process.stderr());
            // The node counts a subscription before `sub` has the confirmation.
            let is_confirmed = args.contains(&"--quiet") || process.stderr().contains("subscribed to");
            (is_confirmed && self.status()["subscriptions"].as_u64().unwrap() > before).then_some(())
        });
        process
    }

    /// Pushes each line as a message with this key.
    pub fn push_lines(&self, key: &str, lines: &[u8]) {
        self.run(&["push", key, "--quiet"]).finish(lines).with_code(0);
    }

    /// The retained values with this pattern, sorted. Each has this `--format`.
    pub fn values(&self, pattern: &str, format: &str) -> Vec<String> {
        let args = ["sub", pattern, "--from", "latest", "--until-end", "--format", &format!(r"{format}\n")];
        sorted_lines(&self.run(&args).wait().with_code(0).text())
    }

    /// The log of the node so far.
    pub fn stderr(&self) -> String {
        self.process.stderr()
    }

    /// Requests the node's status.
    pub fn status(&self) -> Value {
        until("the node answers", || report(&self.admin, "/status"))
    }

    /// Waits until the only group of the node has this many members.
    pub fn until_members(&self, count: usize) {
        until(&format!("the group has {count} members"), || {
            let report = report(&self.admin, "/groups")?;
            (report["groups"][0]["members"].as_array()?.len() == count).then_some(())
        });
    }

    /// Runs a `broky` subcommand at this node's admin port.
    pub fn operate(&self, args: &[&str]) -> Ended {
        run(&[args, &["--admin", &self.admin]].concat())
    }

    /// Runs `broky groups` with these arguments at this node's admin port.
    pub fn groups(&self, args: &[&str]) -> Ended {
        run(&[&["groups", "--admin", &self.admin], args].concat())
    }

    /// Waits until a field in the report of the node's only group has this value. Returns the report.
    pub fn until_group(&self, field: &str, value: impl Into<Value>) -> Value {
        let value = value.into();
        until(&format!("the group has {field} = {value}"), || {
            let mut answer = report(&self.admin, "/groups")?;
            Some(answer["groups"].get_mut(0)?.take()).filter(|report| report[field] == value)
        })
    }

    /// Stops the node with SIGTERM, as an init system does, and expects exit code 0.
    pub fn stop(self) {
        self.process.end_by(Signal::TERM).with_code(0);
    }
}
