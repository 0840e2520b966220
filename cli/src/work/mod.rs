//! `broky work`: runs a command for each job of a queue.
//!
//! The client's worker joins the group, extends the deadlines and settles the jobs. The first signal lets the running commands
//! finish. The second one kills them, and their jobs return to the group without using an attempt.
//!
//! At the group's time limit, the client drops the handler. So each command has a task of its own, which then ends its processes.

mod command;

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::pin::pin;
use std::process::Child;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broky_client::{Client, HandlerError, Task, Verdict};
use broky_flags::bytes;
use broky_flags::work::WorkArgs;
use broky_shell::connect::Reach;
use broky_shell::exit::{FAILED, OrExit as _, USAGE, fail};
use broky_shell::runtime::block_on;
use broky_shell::say;
use broky_shell::signals::{Ending, Signals};
use bytes::Bytes;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::sync::{Semaphore, oneshot, watch};

/// After the second signal, the command waits this long until the group has the returned jobs.
const RETURN_WAIT: Duration = Duration::from_secs(2);
/// After its time limit, a command has this long from SIGTERM to SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// The most commands within their [`GRACE`].
const OVERDUE_MAX: usize = 256;
const END_CHECK_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Working,
    /// The worker takes no new job.
    Draining,
    /// The worker kills its commands.
    Killing,
}

/// The state that the jobs share.
struct Worker {
    command: Vec<OsString>,
    servers: String,
    phase: watch::Sender<Phase>,
    /// The number of commands, with those beyond their time limit.
    running: watch::Sender<usize>,
    overdue: Semaphore,
    /// Why the command cannot be started for any job.
    fault: OnceLock<io::Error>,
}

/// Writes the client's warnings, such as failed and lost jobs, to stderr.
struct Warnings;

pub(crate) fn run(args: &WorkArgs) -> anyhow::Result<()> {
    if let Some(program) = args.command.first().filter(|program| !command::is_runnable(program)) {
        return Err(fail(USAGE, format!("cannot start {}: no executable file has this name", program.display())));
    }
    let format = tracing_subscriber::fmt().with_writer(|| Warnings).with_max_level(tracing::Level::WARN);
    format.without_time().with_level(false).with_target(false).with_ansi(false).init();
    block_on(async {
        let mut signals = Signals::of_command()?;
        let client = tokio::select! {
            client = open(args) => client?,
            ending = signals.next() => return ending.outcome(),
        };
        work(args, &client, &mut signals).await
    })
}

/// Connects, and creates the queue. So an absent cluster or a wrong option ends the command, and a later outage does not.
async fn open(args: &WorkArgs) -> anyhow::Result<Client> {
    let create = async |client: &Client| {
        let queue = client.create_queue(&args.group).patterns(bytes(&args.pattern));
        Ok(args.options().into_iter().fold(queue, |queue, (name, value)| queue.option(&name, value)).await?)
    };
    let (client, queue) = Reach { is_quiet: args.quiet, ..args.nodes.reach() }.open(create).await?;
    if !args.quiet {
        let is_paused = queue.definition.options.get("rate").is_some_and(|rate| rate == "0");
        let remark = if is_paused { "; the group is paused" } else { "" };
        say!("broky: working on {}, {} at a time{remark}", args.group, args.concurrency);
    }
    Ok(client)
}

async fn work(args: &WorkArgs, client: &Client, signals: &mut Signals<Ending>) -> anyhow::Result<()> {
    let worker = Arc::new(Worker {
        command: args.command.clone(),
        servers: args.nodes.server.join(","),
        phase: watch::Sender::new(Phase::Working),
        running: watch::Sender::new(0),
        overdue: Semaphore::new(OVERDUE_MAX),
        fault: OnceLock::new(),
    });
    let group = client.group(&args.group, bytes(&args.pattern));
    let group = args.options().into_iter().fold(group, |group, (name, value)| group.option(&name, value));
    let shared = Arc::clone(&worker);
    let mut phase = worker.phase.subscribe();
    let stop = async move { drop(phase.wait_for(|phase| *phase != Phase::Working).await) };
    let work = group.work(args.concurrency.into(), move |task| Arc::clone(&shared).handle(task));
    let mut work = pin!(async {
        let ended = work.until(stop).await;
        drop(worker.running.subscribe().wait_for(|running| *running == 0).await);
        ended
    });
    let first = tokio::select! {
        ended = &mut work => return ended.or_exit(FAILED).and_then(|()| worker.outcome()),
        ending = signals.next() => ending,
    };
    worker.drain();
    let running = *worker.running.borrow();
    if running > 0 && !args.quiet {
        say!("broky: waiting for {running} running commands; interrupt once more to end at once");
    }
    let second = tokio::select! {
        ended = &mut work => return ended.or_exit(FAILED).and_then(|()| first.outcome()),
        ending = signals.next() => ending,
    };
    worker.phase.send_replace(Phase::Killing);
    let _ = tokio::time::timeout(RETURN_WAIT, work).await;
    second.outcome()
}

impl Worker {
    async fn handle(self: Arc<Self>, task: Task) -> Result<(), HandlerError> {
        let returned = || Err(Verdict::Postpone(Duration::ZERO).into());
        let child = match command::start(&self.command, &self.servers, &task) {
            Ok(child) => child,
            Err(error) if is_lasting(&error) => {
                self.fault.get_or_init(|| error);
                self.drain();
                return returned();
            }
            Err(error) => return Err(format!("the command cannot be started: {error}").into()),
        };
        let (answer, answered) = oneshot::channel();
        self.running.send_modify(|running| *running += 1);
        tokio::spawn(self.supervise(child, task.message().payload_bytes(), answer));
        answered.await.unwrap_or_else(|_| returned())
    }

    /// Waits for a command, and sends its result. A killed command has none.
    async fn supervise(
        self: Arc<Self>,
        child: Child,
        payload: Bytes,
        mut answer: oneshot::Sender<Result<(), HandlerError>>,
    ) {
        let processes = Pid::from_child(&child);
        let finished = async { Ok(tokio::task::spawn_blocking(move || command::finish(child, payload)).await??) };
        tokio::select! {
            biased;
            result = finished => drop(answer.send(result)),
            () = self.killing() => send(processes, Signal::KILL),
            () = answer.closed() => self.terminate(processes).await,
        }
        self.running.send_modify(|running| *running -= 1);
    }

    /// Ends the processes of a command that has exceeded its time limit.
    async fn terminate(&self, processes: Pid) {
        let Ok(_place) = self.overdue.try_acquire() else {
            say!(
                "broky: {OVERDUE_MAX} commands ignore SIGTERM after their time limit, so the next one is killed at once"
            );
            return send(processes, Signal::KILL);
        };
        send(processes, Signal::TERM);
        let ended = async {
            while test_kill_process_group(processes).is_ok() {
                tokio::time::sleep(END_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = ended => {}
            _ = tokio::time::timeout(GRACE, self.killing()) => send(processes, Signal::KILL),
        }
    }

    /// Waits for the second signal.
    async fn killing(&self) {
        drop(self.phase.subscribe().wait_for(|phase| *phase == Phase::Killing).await);
    }

    fn drain(&self) {
        self.phase.send_modify(|phase| {
            if *phase == Phase::Working {
                *phase = Phase::Draining;
            }
        });
    }

    fn outcome(&self) -> anyhow::Result<()> {
        self.fault.get().map_or(Ok(()), |error| Err(fail(FAILED, format!("the command cannot be started: {error}"))))
    }
}

impl io::Write for Warnings {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        say!("broky: {}", String::from_utf8_lossy(line.trim_ascii()));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn send(processes: Pid, signal: Signal) {
    // A failure means that the processes have just ended.
    let _ = kill_process_group(processes, signal);
}

/// Whether the command would fail to start in the same way for every job.
fn is_lasting(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
        || Errno::from_io_error(error) == Some(Errno::NOEXEC)
}
