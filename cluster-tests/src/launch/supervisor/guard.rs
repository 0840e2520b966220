//! Runs a clean-up command when the harness ends, even when the harness is killed.
//!
//! A separate process reads from a pipe until the pipe closes, and then runs the command. Only the harness holds the
//! other end, so the kernel closes the pipe when the harness ends. The separate process has its own process group, so
//! that Ctrl-C in the terminal does not end it.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::error::HarnessError;

/// The shell script of the clean-up process. It waits until its input ends, and then executes the command in its
/// arguments.
const SCRIPT: &str = r#"cat >/dev/null; exec "$@""#;

/// The separate process that runs the clean-up command. Dropping this value runs the command, and waits until the
/// command has ended.
#[derive(Debug)]
pub(super) struct Guard {
    child: Child,
    log: PathBuf,
}

impl Guard {
    /// Starts the separate process, which will run the command `last` when the harness ends. The output of the command
    /// goes to the file `log`.
    ///
    /// # Errors
    /// When the log file or the process cannot be created.
    pub(super) fn set(last: &Command, log: &Path) -> Result<Self, HarnessError> {
        let failed = || HarnessError::io("set up the clean-up");
        let file = File::create(log).map_err(failed())?;
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, "guard"]).arg(last.get_program()).args(last.get_args());
        last.get_envs().for_each(|(key, value)| {
            command.env(key, value.unwrap_or_default());
        });
        command.process_group(0).stdin(Stdio::piped()).stdout(file.try_clone().map_err(failed())?).stderr(file);
        Ok(Self { child: command.spawn().map_err(failed())?, log: log.to_owned() })
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        if !self.child.wait().is_ok_and(|status| status.success()) {
            eprintln!("the clean-up has failed: {}", self.log.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_runs_when_the_guard_is_dropped_and_not_before() {
        let folder = std::env::temp_dir().join(format!("broky-guard-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let made = folder.join("made");
        let mut last = Command::new("touch");
        last.arg(&made).env("BROKY_GUARD", "1");
        let guard = Guard::set(&last, &folder.join("log")).unwrap();
        assert!(!made.exists());
        drop(guard);
        assert!(made.exists());
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
