//! Runs the command of `broky reply` for one request. `broky work` prepares its commands in the same way.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io::{Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::request::TRACE_HEADERS;
use broky_shell::say;
use bytes::Bytes;

use crate::request::too_large;

/// Linux starts no program with a longer variable.
const VARIABLE_BYTES_MAX: usize = 128 << 10;
/// The room for the variables of a message. With its arguments, a program may have 2 MiB on Linux, and 1 MiB on macOS.
const VARIABLES_BYTES_MAX: usize = 512 << 10;

/// A request, and the command to run for it.
pub(super) struct Job {
    pub(super) command: Vec<OsString>,
    /// The value of `BROKY_SERVER` for the child process, so that its own `broky` calls use the same nodes.
    pub(super) servers: String,
    pub(super) key: Vec<u8>,
    pub(super) payload: Bytes,
    /// The headers of the request.
    pub(super) headers: HashMap<String, Bytes>,
}

impl Job {
    /// Runs the command with the payload as its stdin, and returns its stdout. Blocks until the command has ended.
    ///
    /// # Errors
    /// When the command cannot be started, fails, or writes more than any node accepts. The error is a text for the requester.
    pub(super) fn run(self) -> Result<Vec<u8>, String> {
        let command = prepare(&self.command, &self.servers, &self.key, &self.headers);
        let child = command.ok_or("no command")?.stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| format!("the command cannot be started: {error}"))?;
        let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
        let mut output = Vec::new();
        // Write stdin on a second thread while this one reads stdout. The command may fill its stdout pipe before it
        // has read all input, and a single thread would then deadlock.
        let read = std::thread::scope(|scope| {
            scope.spawn(|| {
                // Ignore a write error, because the command is free to exit without reading all of its input.
                let _ = stdin.map(|mut stdin| stdin.write_all(&self.payload));
            });
            let bytes_max = u64::try_from(MESSAGE_BYTES_HARD_MAX).unwrap_or(u64::MAX);
            stdout.map_or(Ok(0), |stdout| stdout.take(bytes_max).read_to_end(&mut output))
        });
        match read.and_then(|_| child.wait()) {
            // The read above has closed the pipe at the limit. So the status may only show the resulting SIGPIPE.
            Ok(_) if output.len() >= MESSAGE_BYTES_HARD_MAX => Err(too_large("the command's output")),
            Ok(status) if status.success() => Ok(output),
            Ok(status) => Err(format!("the command failed: {status}")),
            Err(error) => Err(format!("the command's output cannot be read: {error}")),
        }
    }
}

/// The command for a message, with the message's variables and a pipe as its stdin. `None` without `words`.
pub(crate) fn prepare(
    words: &[OsString],
    servers: &str,
    key: &[u8],
    headers: &HashMap<String, Bytes>,
) -> Option<Command> {
    let (program, arguments) = words.split_first()?;
    let mut command = Command::new(program);
    command.args(arguments).env("BROKY_SERVER", servers).env_remove("BROKY_OMITTED");
    let mut variables = vec![("BROKY_KEY".to_owned(), key)];
    for (name, value) in headers {
        let prefix = if TRACE_HEADERS.contains(&name.as_str()) { "" } else { "BROKY_HEADER_" };
        let name = name.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        variables.push((format!("{prefix}{name}"), value));
    }
    let omitted = set_fitting(&mut command, variables);
    if let Some(name) = omitted.first() {
        say!(
            "broky: the command lacks {name:.60}, which no environment can hold; omitted variables: {}",
            omitted.len()
        );
        command.env("BROKY_OMITTED", omitted.len().to_string());
    }
    // Start the command in its own process group, so that Ctrl-C reaches only broky, and the command can finish.
    command.stdin(Stdio::piped()).process_group(0);
    Some(command)
}

/// Sets the variables that the system accepts, the smallest first. Returns the names of the others.
fn set_fitting(command: &mut Command, mut variables: Vec<(String, &[u8])>) -> Vec<String> {
    // Each variable also has `=`, a final NUL, and a pointer.
    let size = |(name, value): &(String, &[u8])| name.len() + value.len() + 2;
    variables.sort_by_key(size);
    let mut total_bytes = 0;
    let mut omitted = Vec::new();
    for variable in variables {
        let bytes = size(&variable);
        let (name, value) = variable;
        total_bytes += bytes + size_of::<usize>();
        if bytes <= VARIABLE_BYTES_MAX && total_bytes <= VARIABLES_BYTES_MAX && !value.contains(&0) {
            command.env(name, OsStr::from_bytes(value));
        } else {
            command.env_remove(&name);
            omitted.push(name);
        }
    }
    omitted
}
