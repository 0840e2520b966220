//! Starts and stops a single `broky serve` on free ports.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use serde_json::Value;

use crate::process::{Ended, Process, Signal, command, run, until};

/// The arguments of a `broky serve` with these flags. It listens on free ports, unless the flags name others.
pub(crate) fn serve_on_free_ports<'a>(flags: &[&'a str]) -> Vec<&'a str> {
    let mut args = vec!["serve"];
    for flag in ["--listen", "--peer-listen", "--admin-listen"] {
        if !flags.contains(&flag) {
            args.extend([flag, "127.0.0.1:0"]);
        }
    }
    args.extend(flags);
    args
}

/// A running node, and its addresses.
pub(crate) struct ServedNode {
    process: Process,
    pub(crate) address: String,
    pub(crate) admin: String,
    pub(crate) peers: String,
}

impl ServedNode {
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a node with these additional flags.
    pub(crate) fn start_with(flags: &[&str]) -> Self {
        Self::start_as(&mut command(&serve_on_free_ports(flags)))
    }

    /// Starts a node with this command.
    pub(crate) fn start_as(command: &mut Command) -> Self {
        let mut process = Process::start(command);
        let started = until("the node starts", || {
            assert!(process.is_running(), "{}", process.stderr());
            process.stderr().lines().find(|line| line.contains("node started")).map(str::to_owned)
        });
        let field = |name: &str| {
            let value = started.split_whitespace().find_map(|word| word.strip_prefix(name)).unwrap();
            value.to_owned()
        };
        Self { address: field("clients="), admin: field("admin="), peers: field("peers="), process }
    }

    /// Starts a `broky` subcommand that connects to this node.
    pub(crate) fn run(&self, args: &[&str]) -> Process {
        Process::start(&mut self.command(args))
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = command(args);
        command.args(["--server", &self.address]);
        command
    }

    /// Starts `broky sub`, and waits until its subscription is active.
    pub(crate) fn subscribe(&self, args: &[&str]) -> Process {
        let before = self.status()["subscriptions"].as_u64().unwrap();
        let mut all = vec!["sub"];
        all.extend(args);
        let mut process = self.run(&all);
        until("the subscription stands", || {
            assert!(process.is_running(), "{}", process.stderr());
            (self.status()["subscriptions"].as_u64().unwrap() > before).then_some(())
        });
        process
    }

    /// Pushes each line as a message with this key.
    pub(crate) fn push_lines(&self, key: &str, lines: &[u8]) {
        let mut push = self.run(&["push", key, "--quiet"]);
        push.write(lines);
        push.close_stdin();
        push.wait().with_code(0);
    }

    /// The log of the node so far.
    pub(crate) fn stderr(&self) -> String {
        self.process.stderr()
    }

    /// Requests the node's status.
    pub(crate) fn status(&self) -> Value {
        let mut stream = TcpStream::connect(&self.admin).unwrap();
        stream.write_all(b"GET /status HTTP/1.0\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    /// Waits until the only group of the node has this many members.
    pub(crate) fn until_members(&self, count: usize) {
        until(&format!("the group has {count} members"), || {
            let report = crate::cluster::http(&self.admin, "GET /groups HTTP/1.0\r\n\r\n");
            let report: Value = serde_json::from_str(report.split_once("\r\n\r\n")?.1).ok()?;
            (report["groups"][0]["members"].as_array()?.len() == count).then_some(())
        });
    }

    /// Runs `broky groups` with these arguments at this node's admin port.
    pub(crate) fn groups(&self, args: &[&str]) -> Ended {
        run(&[&["groups", "--admin", &self.admin], args].concat())
    }

    /// Waits until a field in the report of the node's only group has this value. Returns the report.
    pub(crate) fn until_group(&self, field: &str, value: impl Into<Value>) -> Value {
        let value = value.into();
        until(&format!("the group has {field} = {value}"), || {
            let answer = crate::cluster::http(&self.admin, "GET /groups HTTP/1.0\r\n\r\n");
            let mut answer: Value = serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()?;
            Some(answer["groups"].get_mut(0)?.take()).filter(|report| report[field] == value)
        })
    }

    /// Stops the node with SIGTERM, as an init system does, and expects exit code 0.
    pub(crate) fn stop(self) {
        self.process.signal(Signal::TERM);
        self.process.wait().with_code(0);
    }

    pub(crate) fn into_process(self) -> Process {
        self.process
    }
}
