//! The platform of every other Unix system. It needs only the programs `sh` and `ps`.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal};

use super::{Change, FolderEvents, Platform};

pub(super) struct Posix;

impl Platform for Posix {
    fn disable_huge_pages(&self) {}

    fn adopt_orphans(&self) -> io::Result<bool> {
        Ok(false)
    }

    fn living_processes(&self) -> io::Result<Vec<(Pid, Pid)>> {
        let mut ps = Command::new("/bin/ps");
        ps.args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "state="]).stdin(Stdio::null()).stdout(Stdio::piped());
        // In a process group of its own, `ps` does not get the Ctrl-C of the terminal.
        ps.process_group(0);
        let mut ps = ps.spawn().map_err(|error| io::Error::other(format!("cannot start /bin/ps: {error}")))?;
        let table = ps.stdout.take().map(io::read_to_string).transpose();
        // Ignore the result: a thread that reaps all children of this process may take it first.
        let _ = ps.wait();
        let mut living: Vec<_> = table?.unwrap_or_default().lines().filter_map(parse_living).collect();
        // A table without `ps` itself is incomplete. `ps` is a child of this process, but no part of a command.
        let own = living.iter().position(|(process, _)| *process == Pid::from_child(&ps));
        living.remove(own.ok_or_else(|| io::Error::other("/bin/ps did not list all processes"))?);
        Ok(living)
    }

    fn processes_with(&self, assignment: &str) -> io::Result<Vec<Pid>> {
        // Only without a dash does `e` mean the environment on both macOS and Linux.
        let table = Command::new("/bin/ps").args(["axeww", "-o", "pid=", "-o", "command="]).output()?.stdout;
        let parse = |line: &str| {
            let mut words = line.split_whitespace();
            let process = Pid::from_raw(words.next()?.parse().ok()?)?;
            words.any(|word| word == assignment).then_some(process)
        };
        Ok(String::from_utf8_lossy(&table).lines().filter_map(parse).collect())
    }

    fn is_ignored(&self, signal: Signal) -> bool {
        // A shell cannot trap a signal that was ignored at its start (POSIX, `trap`). So only then does it succeed.
        let number = signal.as_raw();
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!("trap 'exit 1' {number}; kill -{number} $$; exit 0")]).env_clear();
        shell.stdin(Stdio::null()).output().is_ok_and(|output| output.status.success())
    }

    fn watch(&self, _: &Path, _: Change) -> io::Result<Option<Box<dyn FolderEvents>>> {
        Ok(None)
    }
}

/// Parses a line `PID PARENT STATE`. `None` for a process that has ended, and for one without a parent.
fn parse_living(line: &str) -> Option<(Pid, Pid)> {
    let mut fields = line.split_whitespace();
    let mut pid = || Pid::from_raw(fields.next()?.parse().ok()?);
    let process = pid()?;
    let parent = pid()?;
    (!fields.next()?.starts_with('Z')).then_some((process, parent))
}
