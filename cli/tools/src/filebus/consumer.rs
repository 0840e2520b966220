//! The consumer of `filebus`: copies to stdout the chunks that producers publish in FILE, the file of `--filename`.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};

use anyhow::Context as _;
use broky_flags::filebus::FilebusArgs;
use broky_shell::exit::{IO_ERROR, OrExit as _};
use broky_shell::platform::Change;
use broky_shell::stdio::Stdout;

use super::files::{Files, OrFail as _, is_at};
use super::lock::Lock;
use super::stream::Stream;
use super::watch::Watch;
use super::{report, report_chunk};

/// Size of the buffer for a chunk. A larger chunk is copied in parts.
const COPY_BYTES: usize = 64 << 10;

/// Runs a consumer until the end of the stream. Without `--lossless`, the stream has no end.
pub(crate) fn run(files: &Files, args: &FilebusArgs) -> anyhow::Result<()> {
    let watch = Watch::new(files, args, Change::Published);
    let stdout = Stdout::open().context("cannot open stdout").or_exit(IO_ERROR)?;
    let output = Output { stdout, buffer: vec![0; COPY_BYTES] };
    if args.back_pressure { take_all(files, args, &watch, output) } else { copy_latest(files, args, &watch, output) }
}

/// Runs a lossless consumer, which removes FILE only after copying it to stdout. If this process dies between the two
/// steps, the chunk is delivered again instead of being lost.
fn take_all(files: &Files, args: &FilebusArgs, watch: &Watch, mut output: Output) -> anyhow::Result<()> {
    let mut lock = Lock::new(&files.lock);
    let mut stream = Stream::join(files, &lock.acquire()?)?;
    report(args, format_args!("reading {}, lossless", files.data.display()));
    loop {
        while files.size()?.is_none() && stream.is_current()? {
            watch.wait()?;
        }
        let guard = lock.acquire()?;
        if stream.has_ended()? {
            // Remove FILE only if it is the empty file that marks this stream's end. Any other FILE belongs to the next
            // stream.
            if stream.is_marker(files)? {
                files.acknowledge(&guard)?;
            }
            report(args, "the stream has ended");
            return Ok(());
        }
        if !stream.is_current()? {
            stream = Stream::join(files, &guard)?;
        }
        let Some(mut file) = files.open()? else {
            drop(guard);
            watch.wait()?;
            continue;
        };
        let bytes = output.copy(&mut file, files)?;
        let is_end = bytes == 0 && !stream.has_producer(&guard)?;
        if is_end {
            stream.end_after_marker(&guard)?;
        }
        files.acknowledge(&guard)?;
        report_chunk(args, format_args!("took {bytes} bytes"));
        if is_end {
            return Ok(());
        }
    }
}

/// Runs a lossy consumer, which copies each new FILE that it finds. The consumer needs no lock and only read
/// permission, because producers replace FILE and never modify it.
fn copy_latest(files: &Files, args: &FilebusArgs, watch: &Watch, mut output: Output) -> anyhow::Result<()> {
    report(args, format_args!("reading {}, lossy", files.data.display()));
    // Keep the last copied file open. The loop recognizes a new FILE by its different inode number. After a close, the
    // system could reuse the old number for a new FILE, and the loop would skip that chunk.
    let mut last: Option<File> = None;
    loop {
        let is_known = match &last {
            Some(last) => is_at(last, &files.data).or_fail("read", &files.data)?,
            None => false,
        };
        if !is_known
            && files.size()?.is_some()
            && let Some(mut file) = files.open()?
        {
            let bytes = output.copy(&mut file, files)?;
            report_chunk(args, format_args!("copied {bytes} bytes"));
            last = Some(file);
        }
        watch.wait()?;
    }
}

struct Output {
    stdout: Stdout,
    buffer: Vec<u8>,
}

impl Output {
    /// Writes a whole chunk to stdout. Returns its size.
    fn copy(&mut self, chunk: &mut File, files: &Files) -> anyhow::Result<usize> {
        let mut copied = 0;
        loop {
            let count = match chunk.read(&mut self.buffer) {
                Ok(0) => return Ok(copied),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                read => read.or_fail("read", &files.data)?,
            };
            let part = self.buffer.get(..count).unwrap_or_default();
            self.stdout.write_all(part).context("cannot write to stdout").or_exit(IO_ERROR)?;
            copied += count;
        }
    }
}
