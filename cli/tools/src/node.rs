//! Starts a private node for a tool that runs without `--server`. The node is a child process that listens on loopback
//! ports. It stops when the tool ends.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use broky_shell::connect::tls;
use broky_shell::exit::{CONFIG, OrExit as _, USAGE, fail};

/// A running node. Dropping it ends the node.
#[derive(Debug)]
pub(crate) struct LocalNode {
    process: Child,
    /// The address for clients.
    pub(crate) address: String,
}

impl LocalNode {
    /// Starts a node. It accepts clients after a moment, so retry the first connection.
    pub(crate) fn start() -> anyhow::Result<Self> {
        if tls().is_some() {
            return Err(fail(USAGE, "TLS needs --server: the node that this command starts uses none"));
        }
        let [client, peer, admin] = free_addresses().context("no free ports").or_exit(CONFIG)?;
        let mut command = Command::new(std::env::current_exe()?);
        // Remove the user's `BROKY_*` variables. They are for the user's own nodes, not for this private node.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name != "BROKY_LOG") {
            if name.to_string_lossy().starts_with("BROKY_") {
                command.env_remove(name);
            }
        }
        if std::env::var_os("BROKY_LOG").is_none() {
            command.env("BROKY_LOG", "warn");
        }
        // Set the program name to `broky`. Under the name of a tool, the child would run that tool instead of `serve`.
        command.arg0("broky").args(["serve", "--name", "local", "--replicas", "1", "--stop-with-stdin"]);
        command.args(["--data-dir", "none", "--found-at-once"]);
        command.args([
            format!("--listen={client}"),
            format!("--peer-listen={peer}"),
            format!("--admin-listen={admin}"),
        ]);
        // Give the node a pipe as stdin, so that it cannot outlive the tool. The pipe closes when the tool ends, even
        // by `kill -9`, and `--stop-with-stdin` then stops the node.
        let process = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
        let process = process.context("cannot start a node").or_exit(CONFIG)?;
        Ok(Self { process, address: client.to_string() })
    }

    /// Whether the node's process still runs.
    pub(crate) fn is_running(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }
}

impl Drop for LocalNode {
    fn drop(&mut self) {
        // An error means that the process has already ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Three addresses that are free now. All three listeners are open at the same time, so their ports differ.
fn free_addresses() -> io::Result<[SocketAddr; 3]> {
    let listen = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let [one, two, three] = [listen()?, listen()?, listen()?];
    Ok([one.local_addr()?, two.local_addr()?, three.local_addr()?])
}
