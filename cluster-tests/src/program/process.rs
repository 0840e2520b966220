//! Starts `broky` processes for the tests, writes to them, reads their output, sends signals, and waits with a time
//! limit.

use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{ChildStderr, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex, Once};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
pub use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use crate::launch::Child;
use crate::turns;
pub use crate::wait::DEADLINE;

/// A `--timeout` that a test waits for. The command must connect and get an answer before it, also on a busy machine.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(3);
/// [`SHORT_TIMEOUT`] as an argument of a command.
pub const SHORT_TIMEOUT_FLAG: &str = "--timeout=3";
/// The shortest pause between two checks of a condition.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// The longest pause between two checks of a condition.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Waits until `condition` returns a value, and returns that value. Fails the test after [`DEADLINE`].
pub fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    turns::take();
    let deadline = Instant::now() + DEADLINE;
    loop {
        let began = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < deadline, "not within {DEADLINE:?}: {what}");
        // A check that starts a process or asks a node competes with the nodes for the cores. So it gets a longer pause.
        std::thread::sleep((began.elapsed() * 8).clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// The path of the `broky` program that cargo has built for this test.
pub fn broky() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let missing = |_| panic!("CARGO_BIN_EXE_broky must name the program; cargo sets it for the tests of broky-cli");
        std::env::var("CARGO_BIN_EXE_broky").unwrap_or_else(missing)
    });
    &PATH
}

/// A path as one word for a shell.
pub fn quoted(path: impl AsRef<Path>) -> String {
    format!("'{}'", path.as_ref().to_str().unwrap().replace('\'', r"'\''"))
}

/// A `broky` command with these arguments, and without the environment variables of the test.
pub fn command(args: &[&str]) -> Command {
    turns::take();
    let mut command = Command::new(broky());
    command.args(args).env_clear();
    command
}

/// Generates two tests for a function that takes environment variables for its commands. The second test selects the
/// code that macOS has in place of Linux's own calls.
#[macro_export]
macro_rules! on_each_platform {
    ($($claim:ident),* $(,)?) => {
        mod native {
            $(#[test] fn $claim() { super::$claim(&[]); })*
        }
        #[cfg(debug_assertions)]
        mod posix {
            $(#[test] fn $claim() { super::$claim(&[("BROKY_TEST_POSIX", "1")]); })*
        }
    };
}
pub use crate::on_each_platform;

/// The environment variables that [`on_each_platform`] passes.
pub type Platform = &'static [(&'static str, &'static str)];

/// A `broky` command that a shell starts after `setup`, for example `ulimit -n 150` or `exec 2>/dev/full`.
pub fn command_after(setup: &str, args: &[&str]) -> Command {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &format!("{setup} && exec \"$0\" \"$@\""), broky()]).args(args).env_clear();
    shell
}

/// Runs a `broky` command with an empty stdin, and waits for its end.
pub fn run(args: &[&str]) -> Ended {
    Process::start(&mut command(args)).finish(b"")
}

/// A running `broky` process. Dropping this value kills the process.
pub struct Process {
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: Option<BufReader<Stdout>>,
    stderr: Arc<Mutex<String>>,
    listener: Option<JoinHandle<()>>,
}

/// Exit code and output of a process.
#[derive(Debug)]
pub struct Ended {
    /// The exit code. `None` when a signal killed the process.
    pub code: Option<i32>,
    /// Everything that the test has not read from stdout before.
    pub stdout: Vec<u8>,
    /// The whole stderr.
    pub stderr: String,
}

impl Process {
    /// Starts a command. Its stdin, stdout and stderr are pipes.
    pub fn start(command: &mut Command) -> Self {
        Self::start_reading(command, Stdio::piped())
    }

    /// Does the same as [`Process::start`], but with this stdin.
    pub fn start_reading(command: &mut Command, stdin: Stdio) -> Self {
        let mut child = spawn(command.stdin(stdin).stdout(Stdio::piped()));
        let pipe = child.0.stderr.take().unwrap();
        Self::unread(child).listen(pipe)
    }

    /// Starts a command with a disconnected socket as its stdout.
    pub fn start_with_closed_socket(command: &mut Command) -> Self {
        let (socket, _) = UnixStream::pair().unwrap();
        let mut child = spawn(command.stdin(Stdio::piped()).stdout(OwnedFd::from(socket)));
        let pipe = child.0.stderr.take().unwrap();
        Self::unread(child).listen(pipe)
    }

    /// Starts a command with a pipe for stderr that is never read, so it fills up.
    pub fn start_unread(command: &mut Command) -> Self {
        Self::unread(spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped())))
    }

    fn unread(mut child: Child) -> Self {
        let (stdin, stdout) = (child.0.stdin.take(), child.0.stdout.take().map(Stdout).map(BufReader::new));
        Self { child, stdin, stdout, stderr: Arc::default(), listener: None }
    }

    fn listen(mut self, pipe: ChildStderr) -> Self {
        let said = self.stderr.clone();
        self.listener = Some(std::thread::spawn(move || {
            for line in BufReader::new(pipe).lines().map_while(Result::ok) {
                *said.lock().unwrap() += &(line + "\n");
            }
        }));
        self
    }

    /// Returns the process's stderr so far.
    pub fn stderr(&self) -> String {
        self.stderr.lock().unwrap().clone()
    }

    /// Waits until stderr has these words. Returns the rest of their line.
    pub fn until_said(&self, words: &str) -> String {
        until(words, || {
            let is_closed = self.listener.as_ref().is_some_and(JoinHandle::is_finished);
            let said = self.stderr();
            let rest = said.split_once(words).map(|(_, rest)| rest.lines().next().unwrap_or_default().to_owned());
            assert!(rest.is_some() || !is_closed, "the process has ended without {words:?}: {said}");
            rest
        })
    }

    /// Writes to the process's stdin.
    pub fn write(&mut self, bytes: &[u8]) {
        let stdin = self.stdin.as_mut().unwrap();
        stdin.write_all(bytes).unwrap();
        stdin.flush().unwrap();
    }

    /// Writes the whole input, and waits for the end of the process. The process may end without reading the input.
    pub fn finish(mut self, input: &[u8]) -> Ended {
        if let Err(error) = self.stdin.take().unwrap().write_all(input) {
            assert_eq!(error.kind(), std::io::ErrorKind::BrokenPipe);
        }
        self.wait()
    }

    /// Closes the test's end of the process's stdin.
    pub fn close_stdin(&mut self) {
        self.stdin = None;
    }

    /// Reads the next line of the process's stdout. Empty at the end of the output.
    pub fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.as_mut().unwrap().read_line(&mut line).unwrap();
        line
    }

    /// Reads exactly this many bytes of the process's stdout.
    pub fn read(&mut self, bytes: usize) -> Vec<u8> {
        let mut read = vec![0; bytes];
        self.stdout.as_mut().unwrap().read_exact(&mut read).unwrap();
        read
    }

    /// Number of unread bytes in the pipe of the process's stdout.
    pub fn unread_bytes(&self) -> u64 {
        rustix::io::ioctl_fionread(&self.stdout.as_ref().unwrap().get_ref().0).unwrap()
    }

    /// Closes the test's end of the process's stdout.
    pub fn close_stdout(&mut self) {
        self.stdout = None;
    }

    /// Whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        self.child.ended().is_none()
    }

    /// The id of the process.
    pub fn id(&self) -> u32 {
        self.child.0.id()
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        self.child.signal(signal).unwrap();
    }

    /// Sends a signal to the process, and waits for its end.
    pub fn end_by(self, signal: Signal) -> Ended {
        self.signal(signal);
        self.wait()
    }

    /// Suspends the process, as Ctrl-Z does. Returns when all its threads have stopped.
    pub fn stop(&self) {
        self.signal(Signal::STOP);
        until("it has stopped", || self.child.has_stopped().then_some(()));
    }

    /// Reads the process's output until the process ends.
    pub fn wait(mut self) -> Ended {
        let stdout = self.stdout.take().map(|mut stdout| {
            std::thread::spawn(move || {
                let mut all = Vec::new();
                stdout.read_to_end(&mut all).unwrap();
                all
            })
        });
        let status = until("the process ends", || self.child.ended());
        let stdout = stdout.map(|reader| reader.join().unwrap()).unwrap_or_default();
        if let Some(listener) = self.listener.take() {
            listener.join().unwrap();
        }
        Ended { code: status.code(), stdout, stderr: self.stderr() }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("process {} of the failed test had said:\n{}", self.id(), self.stderr());
        }
    }
}

impl Ended {
    /// Fails unless the process ended with this code. Returns its output.
    #[track_caller]
    pub fn with_code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "stderr: {}", self.stderr);
        self
    }

    /// Fails unless stderr has these words. Returns the output.
    #[track_caller]
    pub fn saying(self, words: &str) -> Self {
        assert!(self.stderr.contains(words), "{words:?} is not in {}", self.stderr);
        self
    }

    /// Stdout as text.
    pub fn text(&self) -> String {
        String::from_utf8(self.stdout.clone()).unwrap()
    }
}

/// The stdout of a process. A read fails when no byte arrives within [`DEADLINE`].
struct Stdout(ChildStdout);

impl Read for Stdout {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let timeout = Timespec::try_from(DEADLINE).unwrap();
        if poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&timeout))? == 0 {
            return Err(std::io::Error::new(std::io::ErrorKind::TimedOut, format!("no output within {DEADLINE:?}")));
        }
        self.0.read(buffer)
    }
}

/// Starts a command in the test's turn, with a pipe as its stderr.
fn spawn(command: &mut Command) -> Child {
    static SIGNALS: Once = Once::new();
    SIGNALS.call_once(handle_ignored_signals);
    turns::take();
    Child::spawn(command.stderr(Stdio::piped())).unwrap()
}

/// Gives all later children the default action for the signals that end a command.
///
/// A child ignores the signals that its parent ignores. Tests under `nohup` ignore SIGHUP, and tests in a shell's
/// background job ignore SIGINT and SIGQUIT. A handler that does nothing has the same effect, but no child inherits it.
fn handle_ignored_signals() {
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else { return };
    let Some(mask) = status.lines().find_map(|line| line.strip_prefix("SigIgn:")) else { return };
    let ignored = u128::from_str_radix(mask.trim(), 16).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let context = runtime.enter();
    for number in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM].map(Signal::as_raw) {
        if ignored & (1 << (number - 1)) != 0 {
            // Tokio keeps the handler after the `drop`.
            drop(signal(SignalKind::from_raw(number)).unwrap());
        }
    }
    drop(context);
    // A plain drop would panic in an async test.
    runtime.shutdown_background();
}
