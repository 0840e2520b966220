//! `--cpuprofile FILE`: runs `perf record` on this process.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use broky_shell::exit::{CONFIG, OrExit as _};
use rustix::process::{Pid, Signal, kill_process};

/// A running `perf`. Dropping it writes the profile.
pub(crate) struct Profile(Child);

impl Profile {
    pub(crate) fn start(file: &Path) -> anyhow::Result<Self> {
        let mut perf = Command::new("perf");
        perf.args(["record", "--quiet", "--call-graph", "fp", "--pid", &std::process::id().to_string(), "--output"]);
        let perf = perf.arg(file).stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        perf.map(Self).context("--cpuprofile needs the program perf").or_exit(CONFIG)
    }
}

impl Drop for Profile {
    fn drop(&mut self) {
        // An error means that perf has already ended.
        let _ = kill_process(Pid::from_child(&self.0), Signal::INT);
        let _ = self.0.wait();
    }
}
