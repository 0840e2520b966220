//! Publishes stdin in chunks through FILE, the file that producers and consumers share.
//!
//! FILE holds one chunk at a time. In lossy mode, each chunk replaces the previous one. In lossless mode, the producer
//! first waits until a consumer has removed FILE.

use std::fs::File;

use broky_flags::filebus::FilebusArgs;
use broky_shell::platform::Change;

use super::files::{Files, OrFail as _, is_at};
use super::input::Input;
use super::lock::{Guard, Lock};
use super::stream::Stream;
use super::watch::Watch;
use super::{report, report_chunk};

/// Publishes chunks until the input ends. In lossless mode, the last producer to finish signals the end to the
/// consumers. With `ends_for_all`, this producer signals the end even if other producers still write.
pub(crate) fn run(files: &Files, args: &FilebusArgs, mut input: Input, ends_for_all: bool) -> anyhow::Result<()> {
    let mut lock = Lock::new(&files.lock);
    if !args.back_pressure {
        report(args, format_args!("writing to {}, lossy", files.data.display()));
        while let Some(chunk) = input.next()? {
            files.publish(&chunk, &lock.acquire()?)?;
            report_chunk(args, format_args!("published {} bytes", chunk.len()));
        }
        return Ok(());
    }
    let watch = Watch::new(files, args, Change::Removed);
    let stream = join(files, args, &mut lock, &watch)?;
    report(args, format_args!("writing to {}, lossless", files.data.display()));
    let mut producer = Producer { files, lock, watch, stream, last: None };
    while let Some(chunk) = input.next()? {
        producer.publish(&chunk)?;
        report_chunk(args, format_args!("published {} bytes", chunk.len()));
    }
    let has_ended = producer.finish(ends_for_all)?;
    report(args, if has_ended { "ended the stream" } else { "other producers continue the stream" });
    Ok(())
}

/// Joins the stream as a producer.
///
/// If FILE is empty, it marks the end of the previous stream. This function then first waits until a consumer has
/// removed it. Joining earlier would hide that end, because consumers ignore an empty FILE while a producer is active
/// ([`super::stream`]).
fn join(files: &Files, args: &FilebusArgs, lock: &mut Lock, watch: &Watch) -> anyhow::Result<Stream> {
    let mut has_reported = false;
    loop {
        let guard = lock.acquire()?;
        if files.size()? != Some(0) {
            return Stream::join_as_producer(files, &guard);
        }
        drop(guard);
        if !has_reported {
            report(args, "waiting for a consumer to read the end of the previous stream");
            has_reported = true;
        }
        watch.wait()?;
    }
}

/// A producer of a lossless stream.
struct Producer<'a> {
    files: &'a Files,
    lock: Lock,
    watch: Watch,
    stream: Stream,
    /// The file of the chunk that this producer published last. It stays open, to detect when a consumer has taken it.
    last: Option<File>,
}

impl Producer<'_> {
    /// Waits until a consumer has removed FILE, and then publishes `chunk` as the new FILE.
    fn publish(&mut self, chunk: &[u8]) -> anyhow::Result<()> {
        let guard = self.wait_until_free()?;
        // Close the previous chunk first: an open file uses disk space even after its removal.
        self.last = None;
        self.join_current(&guard)?;
        self.last = Some(self.files.publish(chunk, &guard)?);
        Ok(())
    }

    fn wait_until_free(&mut self) -> anyhow::Result<Guard> {
        loop {
            // Usually FILE still holds an unread chunk, so check without the lock first. Check again with the lock,
            // because another producer may have published in between.
            if self.files.size()?.is_none() {
                let guard = self.lock.acquire()?;
                if self.files.size()?.is_none() {
                    return Ok(guard);
                }
            }
            self.watch.wait()?;
        }
    }

    /// Waits until a consumer has taken this producer's last chunk, and then leaves the stream. If this is the last
    /// producer, or `ends_for_all` is set, also ends the stream for the consumers. Returns whether the stream has
    /// ended.
    fn finish(&mut self, ends_for_all: bool) -> anyhow::Result<bool> {
        while !self.is_last_taken()? {
            self.watch.wait()?;
        }
        loop {
            let guard = self.lock.acquire()?;
            if self.stream.has_ended()? {
                return Ok(true);
            }
            self.join_current(&guard)?;
            if !ends_for_all && self.stream.leave(&guard)? {
                return Ok(false);
            }
            // Publish the end marker, an empty FILE, only when there is no FILE. Otherwise the marker would overwrite
            // an unread chunk of another producer, such as a killed one.
            if self.files.size()?.is_none() {
                self.stream.end_with_marker(self.files, &guard)?;
                return Ok(true);
            }
            drop(guard);
            self.watch.wait()?;
        }
    }

    /// Joins the next stream if the current stream has ended, or if another program has removed `FILE.__stream__` (see
    /// [`super::stream`]).
    fn join_current(&mut self, guard: &Guard) -> anyhow::Result<()> {
        if !self.stream.is_current()? {
            self.stream = Stream::join_as_producer(self.files, guard)?;
        }
        Ok(())
    }

    fn is_last_taken(&self) -> anyhow::Result<bool> {
        let Some(last) = &self.last else { return Ok(true) };
        Ok(!is_at(last, &self.files.data).or_fail("read", &self.files.data)?)
    }
}
