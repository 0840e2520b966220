//! The `check` program. It checks the recorded history of a test run against a list of invariants: `check DIR`.
//!
//! Exit codes: 0, all invariants held; 1, an invariant is broken; 2, the history cannot be judged; 3, the run is
//! invalid because a planned event did not happen.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a test tool writes to its terminal")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use broky_proto::id::VBucketCount;
use broky_sim::check::generate::{Generate, generate, processes};
use broky_sim::check::{CheckOptions, Report, Verdict, check_files};
use broky_sim::history::{Event, FileHead, HistoryError, HistoryWriter, Nanos};
use clap::Parser;

/// Checks the history of a run against every invariant.
#[derive(Debug, Parser)]
#[command(name = "check", max_term_width = 110)]
struct Args {
    /// Files of a recorded history, or folders with its `.jsonl` files.
    #[arg(required = true, value_name = "DIR_OR_FILE")]
    paths: Vec<PathBuf>,
    /// Also write the report to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Longest time for which the pushes to a vbucket may be interrupted, in ms. Default: no limit, and interruptions
    /// are only reported.
    #[arg(long, value_name = "MS")]
    bound_unavailable_ms: Option<u64>,
    /// Time limit for every vbucket to have a living leader after the last fault, in ms.
    #[arg(long, value_name = "MS", default_value_t = 5_000)]
    bound_leaders_ms: u64,
    /// Time limit for every vbucket to have all its copies in sync after the last fault, in ms.
    #[arg(long, value_name = "MS", default_value_t = 30_000)]
    bound_copies_ms: u64,
    /// Time limit for readers to get an acknowledged message, in ms. The time counts from the acknowledgement or from
    /// the end of the last fault, whichever is later.
    #[arg(long, value_name = "MS", default_value_t = 30_000)]
    bound_caught_up_ms: u64,
    /// Maximum number of findings of each kind to print in full.
    #[arg(long, value_name = "N", default_value_t = 10)]
    findings: usize,
    /// Memory in which the checker buffers the history's records, in MiB. The checker writes full buffers to disk.
    #[arg(long, value_name = "MIB", default_value_t = 256)]
    gather_mib: usize,
    /// Folder for the records that exceed `--gather-mib`. Default: the system's temporary folder.
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Write a correct history of about this many records to the new folder DIR_OR_FILE, and exit.
    #[arg(long, value_name = "RECORDS", hide = true)]
    generate: Option<u64>,
    /// Number of vbuckets in the history that `--generate` writes.
    #[arg(long, value_name = "COUNT", hide = true, default_value_t = 64)]
    generate_vbuckets: u32,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let done = match args.generate {
        Some(records) => write_history(&args, records).map(|()| ExitCode::SUCCESS),
        None => judge(&args),
    };
    done.unwrap_or_else(|words| {
        eprintln!("check: {words}");
        ExitCode::from(2)
    })
}

fn judge(args: &Args) -> Result<ExitCode, String> {
    let begun = Instant::now();
    let report = check_files(&args.paths, options(args)).map_err(|error| error.to_string())?;
    print!("{}", report.text());
    if let Some(file) = &args.json {
        fs::write(file, report.json().to_string()).map_err(|error| format!("{}: {error}", file.display()))?;
    }
    eprintln!("{}", costs(&report, begun.elapsed()));
    Ok(match report.verdict {
        Verdict::Passed => ExitCode::SUCCESS,
        Verdict::Violated => ExitCode::from(1),
        Verdict::Invalid => ExitCode::from(3),
    })
}

fn options(args: &Args) -> CheckOptions {
    CheckOptions {
        unavailable_max: args.bound_unavailable_ms.map(Duration::from_millis),
        leaders_within: Duration::from_millis(args.bound_leaders_ms),
        copies_within: Duration::from_millis(args.bound_copies_ms),
        caught_up_within: Duration::from_millis(args.bound_caught_up_ms),
        findings_max: args.findings,
        gathered_bytes_max: args.gather_mib << 20,
        scratch: args.scratch.clone(),
    }
}

/// Describes the time and the memory that the check took.
fn costs(report: &Report, took: Duration) -> String {
    let per_second = report.counts.records as f64 / took.as_secs_f64();
    let peak = fs::read_to_string("/proc/self/status").ok();
    let peak = peak.as_deref().and_then(|status| status.lines().find_map(|line| line.strip_prefix("VmHWM:")));
    let peak = peak.map_or(String::new(), |kib| format!(", at most {} resident", kib.trim()));
    format!("judged in {:.1} s, {per_second:.0} records/s{peak}", took.as_secs_f64())
}

fn write_history(args: &Args, records: u64) -> Result<(), String> {
    let [folder] = args.paths.as_slice() else { return Err("give one folder".to_owned()) };
    let vbuckets = VBucketCount::new(args.generate_vbuckets).ok_or("vbuckets are a power of two")?;
    let (readers, filtered) = (2, 2);
    // On average, each push yields 5.5 records, so divide by 11/2. They are the push, its outcome, and 3.5 deliveries.
    // Two normal readers and the final reader get every message (3), and two filtered readers get a quarter each (0.5).
    let pushes = records * 2 / 11;
    let options =
        Generate { pushes, vbuckets, producers: 8, readers, filtered, slow: 0, kills: 5, total_losses: 0, seed: 1 };
    fs::create_dir(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    let mut writers: Vec<Option<HistoryWriter>> = Vec::new();
    writers.resize_with(processes(&options), || None);
    let mut written = 0_u64;
    let done = generate(&options, |process, record| {
        let Some(writer) = writers.get_mut(process) else { return Ok(()) };
        written += 1;
        match writer {
            Some(writer) => writer.write(record),
            None if process == 0 => {
                *writer = Some(create(folder, process, record.t_ns, record.event.clone())?);
                Ok(())
            }
            None => {
                let head = FileHead { run: "generated-1".to_owned(), process: format!("process-{process}") };
                let mut new = create(folder, process, record.t_ns, Event::File(head))?;
                new.write(record)?;
                *writer = Some(new);
                Ok(())
            }
        }
    });
    let flushed = writers.iter_mut().flatten().try_for_each(HistoryWriter::flush);
    done.and(flushed).map_err(|error| error.to_string())?;
    eprintln!("{written} records");
    Ok(())
}

fn create(folder: &Path, process: usize, at: Nanos, head: Event<'_>) -> Result<HistoryWriter, HistoryError> {
    HistoryWriter::create(folder.join(format!("process-{process}.jsonl")), at, head)
}
