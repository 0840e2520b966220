//! Runs the command of `broky work` for one job.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::{Child, ChildStderr, Stdio};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use broky_client::{JobId, Task};
use broky_proto::limits::ERROR_BYTES_MAX;
use bytes::Bytes;
use rustix::fs::{Access, access};

use crate::reply::command::prepare;

/// A process that the command has left behind can keep stderr open. So the wait for its end has this limit.
const STDERR_WAIT: Duration = Duration::from_millis(500);

/// Whether the system can find this program, and may run it.
pub(super) fn is_runnable(program: &OsStr) -> bool {
    let is_executable = |path: &Path| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    if program.as_bytes().contains(&b'/') {
        return is_executable(program.as_ref());
    }
    // Without the variable, the C library has a list of its own.
    let folders = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin:/usr/local/bin".into());
    std::env::split_paths(&folders).any(|folder| is_executable(&folder.join(program)))
}

/// Starts the command for a job.
pub(super) fn start(words: &[OsString], servers: &str, task: &Task) -> io::Result<Child> {
    let message = task.message().view();
    let mut command = prepare(words, servers, message.key(), &message.headers()).ok_or(io::ErrorKind::NotFound)?;
    let due_ms = task.due().and_then(|due| due.duration_since(UNIX_EPOCH).ok()).map(|due| due.as_millis().to_string());
    for (name, value) in [
        ("BROKY_JOB_ID", Some(JobId::new(message.vbucket(), message.offset()).to_string())),
        ("BROKY_JOB_NAME", task.name().filter(|name| !name.contains('\0')).map(str::to_owned)),
        ("BROKY_ATTEMPT", Some(task.attempt().to_string())),
        ("BROKY_DUE_MS", due_ms),
    ] {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command.stderr(Stdio::piped()).spawn()
}

/// Writes the payload to the command, and blocks until it has ended. The error is the text for the group.
pub(super) fn finish(mut child: Child, payload: Bytes) -> Result<(), String> {
    let stdin = child.stdin.take();
    let stderr = child.stderr.take();
    let tail = Arc::new(Mutex::new(Vec::new()));
    let written = Arc::clone(&tail);
    let (open, closed) = mpsc::channel::<()>();
    // The command is free to exit without reading all of its input.
    let writer = thread::Builder::new().spawn(move || drop(stdin.map(|mut stdin| stdin.write_all(&payload))));
    let reader = thread::Builder::new().spawn(move || {
        stderr.into_iter().for_each(|stderr| pass_on(stderr, &written));
        drop(open);
    });
    let status = child.wait().and_then(|status| writer.and(reader).map(|_| status));
    let status = status.map_err(|error| format!("the command cannot be run: {error}"))?;
    let _ = closed.recv_timeout(STDERR_WAIT);
    if status.success() {
        return Ok(());
    }
    Err(describe(&status.to_string(), &tail.lock().unwrap_or_else(PoisonError::into_inner)))
}

/// Copies a command's stderr to that of this process, and keeps its end in `tail`.
fn pass_on(mut stderr: ChildStderr, tail: &Mutex<Vec<u8>>) {
    let mut buffer = [0; 8_192];
    while let Ok(count @ 1..) = stderr.read(&mut buffer) {
        let (bytes, _) = buffer.split_at(count);
        let mut kept = tail.lock().unwrap_or_else(PoisonError::into_inner);
        kept.extend_from_slice(bytes);
        let excess = kept.len().saturating_sub(2 * ERROR_BYTES_MAX);
        kept.drain(..excess);
        drop(kept);
        // A closed stderr must not fail the job.
        let _ = io::stderr().write_all(bytes);
    }
}

/// The status, and as much of the end of stderr as a group keeps.
fn describe(status: &str, stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr.trim_ascii());
    if text.is_empty() {
        return status.to_owned();
    }
    let room = ERROR_BYTES_MAX.saturating_sub(status.len() + 2);
    let (_, end) = text.split_at(text.ceil_char_boundary(text.len().saturating_sub(room)));
    format!("{status}: {end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_the_status_and_the_end_of_stderr() {
        assert_eq!(describe("exit status: 3", b" \n"), "exit status: 3");
        let error = describe("exit status: 3", format!("{}the cause\n", "é".repeat(200)).as_bytes());
        assert!(error.starts_with("exit status: 3: é") && error.ends_with("the cause"), "{error}");
        assert!(error.len() <= ERROR_BYTES_MAX);
    }
}
