//! `broky backup`: writes values, groups and jobs to a file. It reads them as any client does, so it needs no further permission.
//!
//! [`rounds`] reads a cluster that serves, and [`survivors`] the nodes of one that does not. [`side`] keeps both on one
//! side of a split. [`replace`] names the new file.
//!
//! **Invariant:** only a complete backup ends with exit code 0, and only a complete backup replaces a complete one.

mod cluster;
mod draft;
mod enqueued;
pub(crate) mod entry;
mod replace;
pub(crate) mod restore;
mod rounds;
mod saved_file;
mod side;
mod survivors;

use std::fs::{self, File};
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;

use anyhow::Context as _;
use broky_flags::backup as args;
use broky_shell::exit::{INTERRUPTED, IO_ERROR, OrExit as _, UNAVAILABLE, USAGE, fail};
use broky_shell::replacement::Replacement;
use broky_shell::runtime::block_on;
use broky_shell::say;
use broky_shell::signals::Signals;

use self::args::BackupArgs;
use self::cluster::{Cluster, is_unavailable};
use self::draft::Draft;
use self::entry::Summary;
use self::replace::replace;

pub(crate) fn run(args: &BackupArgs) -> anyhow::Result<()> {
    if args.file.as_os_str() == "-" {
        if io::stdout().is_terminal() {
            return Err(fail(USAGE, "a backup is binary: redirect stdout to a file"));
        }
        let summary = block_on(save(args, io::stdout().as_fd().try_clone_to_owned()?.into()))?;
        say!("saved {summary}");
        return check_complete(&summary, "the backup");
    }
    if fs::metadata(&args.file).is_ok_and(|it| !it.is_file()) {
        return Err(fail(USAGE, format!("{} is no regular file; for a pipe, use -", args.file.display())));
    }
    let (mut draft, file) = written(Replacement::begin(&args.file, 0o600))?;
    let summary = until_signal(save(args, file))?;
    say!("saved {summary}");
    if !summary.lacks.is_empty() {
        draft.divert("partial");
    }
    let path = draft.target().to_owned();
    replace(draft, &summary, args.replace)?;
    check_complete(&summary, path.display())
}

fn check_complete(summary: &Summary, name: impl std::fmt::Display) -> anyhow::Result<()> {
    anyhow::ensure!(summary.lacks.is_empty(), "{name} is partial: {}", summary.lacks.join("; "));
    Ok(())
}

fn until_signal<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    block_on(async {
        let mut signals = Signals::of_command()?;
        tokio::select! {
            result = work => result,
            _ = signals.next() => Err(fail(INTERRUPTED, "interrupted")),
        }
    })
}

/// Writes a backup, which can be partial. After an error, the file has no end, so a restore rejects it.
async fn save(args: &BackupArgs, file: File) -> anyhow::Result<Summary> {
    save_from(&Cluster::connect(&args.nodes).await?, args, file).await
}

async fn save_from(cluster: &Cluster<'_>, args: &BackupArgs, file: File) -> anyhow::Result<Summary> {
    let mut draft = Draft::new(file)?;
    let no_copies = || fail(UNAVAILABLE, "no node has sent its copies; see broky status");
    let first_map = side::known_map(&cluster.client).await;
    if let Some(side) = side::incomplete(cluster).await {
        say!(
            "broky: this side of a split has no majority or lacks vbuckets, so the backup reads the copies of each of its nodes"
        );
        let source = survivors::read(cluster, Some(side), args, &mut draft).await?.ok_or_else(no_copies)?;
        return draft.finish(source);
    }
    let source = match rounds::read(cluster, args, &mut draft).await {
        Err(error) if is_unavailable(&error) => {
            say!("broky: the cluster does not serve ({error:#}), so the backup reads the copies of each node");
            let side = side::of(cluster, first_map.as_deref()).await;
            survivors::read(cluster, side, args, &mut draft).await?.ok_or_else(no_copies)?
        }
        read => read?,
    };
    side::check_kept(cluster, first_map).await?;
    draft.finish(source)
}

fn written<T>(result: io::Result<T>) -> anyhow::Result<T> {
    result.context("cannot write the backup").or_exit(IO_ERROR)
}
