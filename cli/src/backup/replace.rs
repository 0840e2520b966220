//! Gives a finished backup its name, without destroying the last copy of lost data.
//!
//! After a loss, a periodic backup is complete and nearly empty. So each backup names its cluster and lineages. When those of
//! the earlier file differ, that file stays: under its name if it is much larger, and otherwise under another one.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use broky_node::checked_file::Reader;
use broky_shell::replacement::{Replacement, with_suffix};
use broky_shell::say;

use super::entry::{Entry, KIND, Summary};
use super::written;

/// The fate of the earlier file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Earlier {
    Replaced,
    /// The file gets a second name before it is replaced.
    Archived,
    /// The new backup gets another name.
    Stays,
}

/// Gives the backup `draft` the name of its target. With `is_forced`, an earlier file never stays under that name.
pub(super) fn replace(mut draft: Replacement, new: &Summary, is_forced: bool) -> anyhow::Result<()> {
    let path = &draft.target().to_owned();
    let old = match summary_of(path) {
        Ok(old) => old,
        Err(error) if error.raw_os_error().is_some() && error.kind() != io::ErrorKind::NotFound => {
            return written(Err(io::Error::other(format!("{} cannot be read: {error}", path.display()))));
        }
        // There is no earlier file, or no restore would accept it.
        Err(_) => return written(finish(draft)),
    };
    match fate(&old, new, is_forced) {
        Earlier::Replaced => {}
        Earlier::Archived => {
            let archive = written(archive(path))?;
            say!("broky: the earlier backup may have data that the cluster has lost; it is now {}", archive.display());
        }
        Earlier::Stays => {
            draft.divert("after-loss");
            let other = draft.target().to_owned();
            written(finish(draft))?;
            anyhow::bail!(
                "{} is not replaced: it has {old}, from before a loss or from another cluster. The new backup is {}. \
                 Restore the earlier one, or use --replace",
                path.display(),
                other.display()
            );
        }
    }
    written(finish(draft))
}

fn fate(old: &Summary, new: &Summary, is_forced: bool) -> Earlier {
    let is_much_larger = old.values + old.jobs > 2 * (new.values + new.jobs);
    match &old.source {
        _ if old.values + old.groups == 0 || old.source == new.source => Earlier::Replaced,
        Some(_) if is_much_larger && !is_forced => Earlier::Stays,
        // A backup of broky 0.4 has no source, so only its size can show a loss.
        None if old.values <= 2 * new.values && old.jobs <= 2 * new.jobs => Earlier::Replaced,
        Some(_) | None => Earlier::Archived,
    }
}

/// Checks a backup, and returns its summary. Counts the entries of a backup without one.
fn summary_of(path: &Path) -> io::Result<Summary> {
    let mut reader = Reader::open(path, KIND)?;
    let mut summary = Summary::default();
    while let Some(entry) = Entry::read(&mut reader)? {
        match entry {
            Entry::Value(..) => summary.values += 1,
            Entry::Group(..) => summary.groups += 1,
            Entry::Job(..) | Entry::Enqueued(..) => summary.jobs += 1,
            Entry::Summary(written) => summary = written,
        }
    }
    Ok(summary)
}

/// Gives a file a further name that no other file has. Moves the file on a file system without links.
fn archive(path: &Path) -> io::Result<PathBuf> {
    let mut names = (1_u64..).map(|number| with_suffix(path, &format!("before-loss-{number}")));
    let name = names.find(|name| !name.exists()).ok_or(io::ErrorKind::AlreadyExists)?;
    fs::hard_link(path, &name).or_else(|_| fs::rename(path, &name)).map(|()| name)
}

fn finish(draft: Replacement) -> io::Result<()> {
    let folder = draft.target().with_file_name(".");
    draft.finish()?;
    // Not every folder can be opened or synchronized, and the file itself is on the disk.
    let _ = File::open(folder).and_then(|folder| folder.sync_all());
    Ok(())
}
