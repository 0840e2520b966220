//! `broky jobs`: lists, counts, finds, retries, deletes or cancels the jobs of a group.

use std::time::{Duration, SystemTime};

use broky_client::{Cancellation, Job, JobCounts, JobId, JobState, Jobs, Schedule};
use broky_flags::enqueue::parse_name;
use broky_proto::v1;
use broky_shell::connect::NodeFlags;
use broky_shell::exit::{FAILED, IO_ERROR, OrExit as _, UNAVAILABLE, fail};
use broky_shell::printable::printable;
use broky_shell::runtime::block_on;
use broky_shell::say;
use broky_shell::stdio::print;
use broky_shell::table::{Align, Column, table};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser as _};

use crate::backup::entry::listed_job;

/// The table shows this many jobs, and this many characters of a text.
const ROWS_MAX: u32 = 100;
const CELL_MAX: usize = 48;
pub(crate) const PAGE_JOBS: u32 = 10_000;
const COLUMNS: [Column<Job>; 12] = [
    ("id", Align::Left, |job| job.id.to_string()),
    ("state", Align::Left, |job| show_state(job.state).to_owned()),
    ("attempt", Align::Right, |job| job.attempt.to_string()),
    ("due in", Align::Right, |job| job.due_in.map_or_else(|| "-".to_owned(), show_time)),
    ("name", Align::Left, |job| cell(job.name.as_deref().unwrap_or_default().as_bytes())),
    ("schedule", Align::Left, |job| job.schedule.as_ref().map_or_else(|| "-".to_owned(), show_schedule)),
    ("member", Align::Left, |job| cell(job.member.as_bytes())),
    ("key", Align::Left, |job| cell(job.message.key())),
    ("payload", Align::Left, |job| cell(job.message.payload())),
    ("failed", Align::Right, |job| job.failed_at.map_or_else(|| "-".to_owned(), show_age)),
    ("failed by", Align::Left, |job| cell(job.failed_by.as_bytes())),
    ("error", Align::Left, |job| job.error.clone()),
];

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("selection").args(["state", "id"]).multiple(true))]
#[command(group = clap::ArgGroup::new("change").args(["retry", "delete"]).requires("selection").conflicts_with_all(["from", "json"]))]
pub(crate) struct JobsArgs {
    /// The name of the group.
    group: String,
    /// Only the jobs in this state.
    #[arg(long, value_parser = PossibleValuesParser::new(JobState::ALL.iter().map(state_value)).try_map(state_of))]
    state: Option<JobState>,
    /// Only this job.
    #[arg(long, value_name = "VBUCKET:OFFSET")]
    id: Option<JobId>,
    /// Only the latest job with this name. Within its window, a finished job has the state `done`. Exit code 1 if there is none.
    #[arg(long, value_parser = parse_name, conflicts_with_all = ["selection", "change", "from"])]
    name: Option<String>,
    /// Cancel the job with --name, end its schedule, and free the name. Prints `cancelled`, or `stopped` for a job that a worker
    /// has had before. With `running` or `missing`, the exit code is 1.
    #[arg(long, requires = "name", conflicts_with_all = ["selection", "change", "from", "counts"])]
    cancel: bool,
    /// Print the number of jobs in each state.
    #[arg(long, conflicts_with_all = ["selection", "change", "from", "name"])]
    counts: bool,
    /// Let the selected dead or scheduled jobs run now. A dead job gets all its attempts again.
    #[arg(long)]
    retry: bool,
    /// Delete the selected jobs, except those that a worker has begun.
    #[arg(long)]
    delete: bool,
    /// Begin the list with this job.
    #[arg(long, value_name = "VBUCKET:OFFSET", conflicts_with = "id")]
    from: Option<JobId>,
    /// Print all selected jobs in full, each as a line of JSON.
    #[arg(long)]
    json: bool,
    /// Accept an answer that may miss the newest jobs, also from a node that is cut off.
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    pub nodes: NodeFlags,
}

pub(crate) fn run(args: &JobsArgs) -> anyhow::Result<()> {
    block_on(async {
        let client = args.nodes.reach().connect().await?;
        let jobs = args.state.into_iter().fold(client.jobs(&args.group), Jobs::state);
        let jobs = args.id.into_iter().fold(jobs, Jobs::only);
        let jobs = if args.stale { jobs.stale() } else { jobs };
        match &args.name {
            Some(name) if args.cancel => cancel(args, &jobs, name).await,
            Some(name) => find(args, &jobs, name).await,
            None if args.counts => count(args, &jobs).await,
            None if args.retry || args.delete => change(args, &jobs).await,
            None => list(args, &jobs).await,
        }
    })
}

async fn cancel(args: &JobsArgs, jobs: &Jobs, name: &str) -> anyhow::Result<()> {
    // A second call would be another cancellation, and would report the job as missing.
    let cancelled = jobs.cancel(name).await;
    let outcome = cancelled.map_err(|error| fail(if error.is_retryable() { UNAVAILABLE } else { FAILED }, error))?;
    let word = outcome.name();
    print(&if args.json { format!("{{\"outcome\":\"{word}\"}}\n") } else { format!("{word}\n") }).or_exit(IO_ERROR)?;
    match outcome {
        Cancellation::Running => Err(fail(FAILED, "a worker has begun the job; it continues, but is not retried")),
        Cancellation::Missing => Err(fail(FAILED, format!("no job called {name:?} waits or runs"))),
        _ => Ok(()),
    }
}

async fn find(args: &JobsArgs, jobs: &Jobs, name: &str) -> anyhow::Result<()> {
    let job = args.nodes.reach().retry(async || Ok(jobs.get(name).await?)).await?;
    let job = job.ok_or_else(|| fail(FAILED, format!("no job is called {name:?}")))?;
    print(&if args.json { json_line(&job)? } else { show_jobs(&[job]) }).or_exit(IO_ERROR)
}

async fn count(args: &JobsArgs, jobs: &Jobs) -> anyhow::Result<()> {
    let counts = args.nodes.reach().retry(async || Ok(jobs.counts().await?)).await?;
    if args.json {
        let JobCounts { waiting, running, scheduled, dead, members, backlog_bytes, backlog_max_bytes, .. } = counts;
        let json = serde_json::json!({
            "waiting": waiting, "running": running, "scheduled": scheduled, "dead": dead, "members": members,
            "backlog_bytes": backlog_bytes, "backlog_max_bytes": backlog_max_bytes,
        });
        return print(&format!("{json}\n")).or_exit(IO_ERROR);
    }
    let columns: [Column<JobCounts>; 5] = [
        ("waiting", Align::Right, |counts| counts.waiting.to_string()),
        ("running", Align::Right, |counts| counts.running.to_string()),
        ("scheduled", Align::Right, |counts| counts.scheduled.to_string()),
        ("dead", Align::Right, |counts| counts.dead.to_string()),
        ("members", Align::Right, |counts| counts.members.to_string()),
    ];
    print(&table(&columns, &[counts], usize::MAX)).or_exit(IO_ERROR)
}

async fn change(args: &JobsArgs, jobs: &Jobs) -> anyhow::Result<()> {
    let count = args
        .nodes
        .reach()
        .retry(async || Ok(if args.retry { jobs.retry().await? } else { jobs.delete().await? }))
        .await?;
    let done = if args.retry { "retried" } else { "deleted" };
    match args.id.filter(|_| count == 0) {
        Some(id) => Err(fail(FAILED, format!("the group has no job {id} that can be {done}"))),
        None => print(&format!("{count} {done}\n")).or_exit(IO_ERROR),
    }
}

async fn list(args: &JobsArgs, jobs: &Jobs) -> anyhow::Result<()> {
    let mut from = args.from;
    loop {
        let page = args
            .nodes
            .reach()
            .retry(async || Ok(jobs.page(from, if args.json { PAGE_JOBS } else { ROWS_MAX }).await?))
            .await?;
        let text =
            if args.json { page.jobs.iter().map(json_line).collect::<Result<_, _>>()? } else { show_jobs(&page.jobs) };
        print(&text).or_exit(IO_ERROR)?;
        from = page.next;
        match from {
            Some(_) if args.json => continue,
            Some(next) => say!("broky: for more jobs, add --from {next}"),
            None if page.has_unread => say!("broky: further jobs may wait in the log; see broky groups show"),
            None => {}
        }
        return Ok(());
    }
}

fn json_line(job: &Job) -> anyhow::Result<String> {
    let mut listed = v1::Job { member: job.member.clone(), ..listed_job(job)? };
    // A backup restores these jobs as waiting ones.
    match job.state {
        JobState::Delayed => listed.set_state(v1::JobState::Delayed),
        JobState::Running => listed.set_state(v1::JobState::Running),
        _ => {}
    }
    Ok(String::from_utf8(broky_node::json_of_job(listed))?)
}

/// A state for `--state`, which also takes the name that JSON has.
fn state_value(state: &JobState) -> PossibleValue {
    PossibleValue::new(show_state(*state)).aliases((show_state(*state) != state.name()).then_some(state.name()))
}

fn state_of(name: String) -> Result<JobState, &'static str> {
    JobState::ALL
        .iter()
        .copied()
        .find(|state| [state.name(), show_state(*state)].contains(&&*name))
        .ok_or("no such state")
}

/// The table of jobs. It has the columns for names, schedules and failures only when a job needs them.
fn show_jobs(jobs: &[Job]) -> String {
    let is_needed = |(heading, ..): &Column<Job>| match *heading {
        "name" => jobs.iter().any(|job| job.name.is_some()),
        "schedule" => jobs.iter().any(|job| job.schedule.is_some()),
        "failed" | "failed by" => jobs.iter().any(|job| job.failed_at.is_some()),
        _ => true,
    };
    table(&COLUMNS.into_iter().filter(is_needed).collect::<Vec<_>>(), jobs, usize::MAX)
}

fn show_state(state: JobState) -> &'static str {
    if state == JobState::Delayed { "scheduled" } else { state.name() }
}

fn show_schedule(schedule: &Schedule) -> String {
    match schedule {
        Schedule::Every(interval) => format!("every {}", humantime::format_duration(*interval)),
        Schedule::Cron { expression, zone } => cell(format!("{expression} {}", or_utc(zone)).as_bytes()),
        _ => "?".to_owned(),
    }
}

fn or_utc(zone: &str) -> &str {
    if zone.is_empty() { "UTC" } else { zone }
}

fn show_age(time: SystemTime) -> String {
    format!("{} ago", show_time(time.elapsed().unwrap_or_default()))
}

fn show_time(time: Duration) -> String {
    humantime::format_duration(Duration::from_secs(time.as_secs())).to_string().split(' ').take(2).collect()
}

fn cell(bytes: &[u8]) -> String {
    let text = printable(bytes);
    match text.chars().count() {
        0 => "-".to_owned(),
        1..=CELL_MAX => text,
        _ => text.chars().take(CELL_MAX - 1).chain(['…']).collect(),
    }
}
