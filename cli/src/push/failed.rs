//! `push --failed FILE`: this file gets all messages that were read from stdin but not committed.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use broky_shell::exit::{IO_ERROR, OrExit as _};
use broky_shell::replacement::{Replacement, with_suffix};
use broky_shell::say;
use bytes::Bytes;

use super::args::Chunk;

/// The file of failed messages. It has a temporary name until the push ends, so that `push --failed FILE < FILE` does
/// not overwrite its own input.
pub(super) struct FailedFile {
    path: PathBuf,
    new: Replacement,
    out: BufWriter<File>,
    /// Bytes between two messages, the same as in stdin.
    separator: &'static [u8],
    messages: u64,
    /// Number of messages that are missing in the file, because they were too long to be kept in memory.
    too_long: u64,
    /// The error of the first failed write.
    error: Option<io::Error>,
}

impl FailedFile {
    /// Creates the file of failed messages, under a temporary name.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub(super) fn create(path: &Path, chunk: Chunk) -> anyhow::Result<Self> {
        let begun = Replacement::begin(path, 0o666).with_context(|| format!("cannot write {}", path.display()));
        let (new, file) = begun.or_exit(IO_ERROR)?;
        let separator: &[u8] = if chunk == Chunk::Lines { b"\n" } else { b"" };
        let out = BufWriter::new(file);
        Ok(Self { path: path.to_owned(), new, out, separator, messages: 0, too_long: 0, error: None })
    }

    /// Writes a message to the file, unchanged. `None` stands for a message that was too long to keep in memory, and
    /// only increments `too_long`.
    pub(super) fn add(&mut self, message: Option<&Bytes>) {
        let Some(message) = message else {
            self.too_long += 1;
            return;
        };
        let written = self.out.write_all(message).and_then(|()| self.out.write_all(self.separator));
        self.messages += 1;
        self.error = self.error.take().or(written.err());
    }

    /// Renames the complete file to the name that the user gave, and prints how many messages it holds. `unknown` is
    /// the number of these messages that may have been committed after all. `is_all_read` says whether the push has read
    /// all of stdin.
    ///
    /// # Errors
    /// When a message could not be written, or the file could not be renamed.
    pub(super) fn finish(mut self, unknown: u64, is_all_read: bool, is_quiet: bool) -> anyhow::Result<()> {
        let written = self.error.take().map_or(Ok(()), Err).and_then(|()| self.out.flush());
        let lacks_input = !is_all_read || self.too_long > 0;
        let kept = written.and_then(|()| if lacks_input { self.keep_input() } else { Ok(()) });
        let named = kept.and_then(|()| self.new.finish());
        named.with_context(|| format!("cannot write {}", self.path.display())).or_exit(IO_ERROR)?;
        let (path, messages, too_long) = (self.path.display(), self.messages, self.too_long);
        if is_quiet && messages + too_long == 0 {
            return Ok(());
        }
        let perhaps =
            if unknown > 0 { format!("; {unknown} of them may be committed all the same") } else { String::new() };
        let missing =
            if too_long > 0 { format!("; left out because they are too long: {too_long}") } else { String::new() };
        say!("broky: {path} has the {messages} messages that were read and not committed{perhaps}{missing}");
        Ok(())
    }

    /// Renames an existing file at `path` if it may be the input, as in `cat FILE | broky push --failed FILE`. It may
    /// hold the only copy of messages that the new file lacks.
    fn keep_input(&self) -> io::Result<()> {
        let has_content = fs::metadata(&self.path).is_ok_and(|file| file.is_file() && file.len() > 0);
        let is_other_file = stdin_metadata().is_ok_and(|stdin| stdin.is_file()) && !is_stdin(&self.path);
        if has_content && !is_other_file {
            let old = with_suffix(self.new.target(), &format!("{}.old", std::process::id()));
            fs::rename(self.new.target(), &old)?;
            say!("broky: the previous content of {} is kept as {}", self.path.display(), old.display());
        }
        Ok(())
    }
}

/// Whether `path` names the file that stdin reads. The file of failed messages then replaces the input.
pub(super) fn is_stdin(path: &Path) -> bool {
    let (Ok(stdin), Ok(file)) = (stdin_metadata(), fs::metadata(path)) else { return false };
    file.is_file() && (stdin.dev(), stdin.ino()) == (file.dev(), file.ino())
}

fn stdin_metadata() -> io::Result<fs::Metadata> {
    File::from(io::stdin().as_fd().try_clone_to_owned()?).metadata()
}
