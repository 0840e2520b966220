//! `broky jobs`: lists, retries or deletes the jobs of a group.

use std::time::Duration;

use broky_client::{Job, JobId, JobState, Jobs};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use serde::Serialize;

use crate::operate::table::{Align, Column, table};
use crate::shell::connect::NodeFlags;
use crate::shell::exit::{FAILED, IO_ERROR, OrExit as _, fail};
use crate::shell::printable::printable;
use crate::shell::runtime::block_on;
use crate::shell::say::say;
use crate::shell::stdio::print;
use crate::sub::format::Json;

/// The table shows this many jobs, and this many characters of a text.
const ROWS_MAX: u32 = 100;
const CELL_MAX: usize = 48;
pub(crate) const PAGE_JOBS: u32 = 10_000;
const COLUMNS: [Column<Job>; 8] = [
    ("id", Align::Left, |job| job.id.to_string()),
    ("state", Align::Left, |job| job.state.name().to_owned()),
    ("attempt", Align::Right, |job| job.attempt.to_string()),
    ("due in", Align::Right, |job| job.due_in.map_or_else(|| "-".to_owned(), show_time)),
    ("member", Align::Left, |job| cell(job.member.as_bytes())),
    ("key", Align::Left, |job| cell(job.message.key())),
    ("payload", Align::Left, |job| cell(job.message.payload())),
    ("error", Align::Left, |job| job.error.clone()),
];

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("selection").args(["state", "id"]).multiple(true))]
#[command(group = clap::ArgGroup::new("change").args(["retry", "delete"]).requires("selection").conflicts_with_all(["from", "json"]))]
pub(crate) struct JobsArgs {
    /// The name of the group.
    group: String,
    /// Only the jobs in this state.
    #[arg(long, value_parser = PossibleValuesParser::new(JobState::ALL.iter().map(|it| it.name())).try_map(state_of))]
    state: Option<JobState>,
    /// Only this job.
    #[arg(long, value_name = "VBUCKET:OFFSET")]
    id: Option<JobId>,
    /// Let the selected dead or delayed jobs run now. A dead job gets all its attempts again.
    #[arg(long)]
    retry: bool,
    /// Delete the selected jobs, except running ones.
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

#[derive(Serialize)]
struct JobJson<'a> {
    id: String,
    state: &'static str,
    error: &'a str,
    member: &'a str,
    due_in_ms: u128,
    #[serde(flatten)]
    message: Json<'a>,
}

pub(crate) fn run(args: &JobsArgs) -> anyhow::Result<()> {
    block_on(async {
        let client = args.nodes.reach().connect().await?;
        let jobs = args.state.into_iter().fold(client.jobs(&args.group), Jobs::state);
        let jobs = args.id.into_iter().fold(jobs, Jobs::only);
        let jobs = if args.stale { jobs.stale() } else { jobs };
        if args.retry || args.delete { change(args, &jobs).await } else { list(args, &jobs).await }
    })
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
        let text = if args.json {
            page.jobs.iter().map(json_line).collect::<Result<_, _>>()?
        } else {
            table(&COLUMNS, &page.jobs, usize::MAX)
        };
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

fn json_line(job: &Job) -> serde_json::Result<String> {
    let json = JobJson {
        id: job.id.to_string(),
        state: job.state.name(),
        error: &job.error,
        member: &job.member,
        due_in_ms: job.due_in.unwrap_or_default().as_millis(),
        message: Json::new(&job.message.view(), Some(job.attempt)),
    };
    serde_json::to_string(&json).map(|line| line + "\n")
}

fn state_of(name: String) -> Result<JobState, &'static str> {
    JobState::ALL.iter().copied().find(|state| state.name() == name).ok_or("no such state")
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
