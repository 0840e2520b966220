//! Copies the chunks of FILE to stdout.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};

use anyhow::Context as _;
use broky_command::exit::{IO_ERROR, OrExit as _};
use broky_command::stdio::Stdout;

use super::Settings;
use super::files::{Files, OrFail as _, is_at};
use super::lock::Lock;
use super::stream::Stream;
use super::watch::{Change, Watch};

/// Size of the buffer for a chunk. A larger chunk is copied in parts.
const COPY_BYTES: usize = 64 << 10;

/// Runs a consumer until the end of the stream. A lossy stream has no end.
pub(crate) fn run(files: Files, settings: Settings) -> anyhow::Result<()> {
    let watch = Watch::new(&files, &settings, Change::Published);
    let output = Output { stdout: Stdout::open().context("cannot open stdout").or_exit(IO_ERROR)?, buffer: Vec::new() };
    if !settings.is_lossless {
        return copy_latest(&files, &settings, &watch, output);
    }
    let mut lock = Lock::new(&files.lock);
    let guard = lock.acquire()?;
    let stream = Stream::join(&files, &guard)?;
    drop(guard);
    settings.report(format_args!("reading {}, lossless", files.data.display()));
    let mut consumer = Consumer { files, settings, lock, stream, output };
    loop {
        match consumer.take()? {
            Taken::Chunk => {}
            Taken::Nothing => watch.wait()?,
            Taken::End => return Ok(()),
        }
    }
}

/// Runs a lossy consumer, which copies each new FILE that it finds. The consumer needs no lock and only read
/// permission, because producers replace FILE and never modify it.
fn copy_latest(files: &Files, settings: &Settings, watch: &Watch, mut output: Output) -> anyhow::Result<()> {
    settings.report(format_args!("reading {}, lossy", files.data.display()));
    // The last copied file stays open. Otherwise a new FILE could get its inode number, and look like the old one.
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
            settings.report_chunk(format_args!("copied {bytes} bytes"));
            last = Some(file);
        }
        watch.wait()?;
    }
}

/// A consumer of a lossless stream.
struct Consumer {
    files: Files,
    settings: Settings,
    lock: Lock,
    stream: Stream,
    output: Output,
}

/// The result of one attempt to take a chunk from FILE.
enum Taken {
    Chunk,
    Nothing,
    End,
}

impl Consumer {
    /// Copies FILE to stdout, and only then removes it. So a chunk is repeated when this process dies in between, but
    /// never lost.
    fn take(&mut self) -> anyhow::Result<Taken> {
        if self.files.size()?.is_none() && self.stream.is_current()? {
            return Ok(Taken::Nothing);
        }
        let guard = self.lock.acquire()?;
        if self.stream.has_ended()? {
            // Remove FILE only if it is the end marker of this stream. Any other FILE belongs to the next stream.
            if self.stream.is_marker(&self.files)? {
                self.files.acknowledge(&guard)?;
            }
            self.settings.report("the stream has ended");
            return Ok(Taken::End);
        }
        if !self.stream.is_current()? {
            self.stream = Stream::join(&self.files, &guard)?;
        }
        let Some(mut file) = self.files.open()? else { return Ok(Taken::Nothing) };
        let bytes = self.output.copy(&mut file, &self.files)?;
        let is_end = bytes == 0 && !self.stream.has_producer(&guard)?;
        if is_end {
            self.stream.end_after_marker(&guard)?;
        }
        self.files.acknowledge(&guard)?;
        self.settings.report_chunk(format_args!("took {bytes} bytes"));
        Ok(if is_end { Taken::End } else { Taken::Chunk })
    }
}

struct Output {
    stdout: Stdout,
    buffer: Vec<u8>,
}

impl Output {
    /// Writes a whole chunk to stdout. Returns its size.
    fn copy(&mut self, chunk: &mut File, files: &Files) -> anyhow::Result<usize> {
        self.buffer.resize(COPY_BYTES, 0);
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
