//! The flags of `broky work`.

use std::collections::BTreeMap;
use std::ffi::OsString;

use broky_shell::connect::NodeFlags;
use broky_shell::group_flags::{BacklogFlags, DeliveryFlags, PaceFlags};

#[derive(Debug, clap::Args)]
pub struct WorkArgs {
    /// The name of the group. A missing group is created as a queue: it rejects jobs when it is full, and makes 20
    /// attempts in about eight hours. These defaults replace those of the flags below.
    pub group: String,
    /// The command to run for each job. Its stdin is the job. Its variables are BROKY_JOB_ID, BROKY_JOB_NAME,
    /// BROKY_ATTEMPT, BROKY_DUE_MS and BROKY_KEY. When it ends with a code other than 0, the group retries the job.
    #[arg(last = true, required = true)]
    pub command: Vec<OsString>,
    /// The number of commands that run at the same time.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub concurrency: u16,
    /// The keys of the pushed messages that are jobs too; may be given more than once. Default: the name of the group.
    #[arg(long)]
    pub pattern: Vec<OsString>,
    #[command(flatten)]
    delivery: DeliveryFlags,
    #[command(flatten)]
    backlog: BacklogFlags,
    #[command(flatten)]
    pace: PaceFlags,
    /// Report only errors. Without this flag, stderr shows `broky: working on ..` once the queue exists.
    #[arg(long, short)]
    pub quiet: bool,
    #[command(flatten)]
    pub nodes: NodeFlags,
}

impl WorkArgs {
    /// The names and values of the given options.
    pub fn options(&self) -> BTreeMap<String, String> {
        [self.delivery.options(), self.backlog.options(), self.pace.options()].into_iter().flatten().collect()
    }
}
