//! Writes one file of a history. Each process writes its own file.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};

use super::error::HistoryError;
use super::event::{Event, Record};
use super::unit::Nanos;

/// The writer collects this many bytes before it writes them to the file.
const BUFFER_BYTES: usize = 256 << 10;

/// Appends a record as a line to a buffer.
///
/// # Errors
/// Never for a valid record. The error type comes from the encoder.
pub fn encode(record: &Record<'_>, buffer: &mut Vec<u8>) -> std::io::Result<()> {
    serde_json::to_writer(&mut *buffer, record)?;
    buffer.push(b'\n');
    Ok(())
}

/// Writes records to a file, one per line.
///
/// Lines are buffered, and a killed process loses its buffer. If a lost record would mislead the checker, call
/// [`HistoryWriter::flush`] before the event itself happens. An example is the invocation of a push: without its
/// record, a reader could get a message that no client seems to have pushed.
#[derive(Debug)]
pub struct HistoryWriter {
    path: PathBuf,
    file: BufWriter<File>,
    line: Vec<u8>,
}

impl HistoryWriter {
    /// Creates a file that begins with `head`: the [`Event::Run`], or an [`Event::File`].
    ///
    /// # Errors
    /// When the file exists already, or cannot be written.
    pub fn create(path: impl Into<PathBuf>, t_ns: Nanos, head: Event<'_>) -> Result<Self, HistoryError> {
        let path = path.into();
        let file = File::create_new(&path).map_err(|error| HistoryError::Io { path: path.clone(), error })?;
        let mut writer = Self { path, file: BufWriter::with_capacity(BUFFER_BYTES, file), line: Vec::new() };
        writer.write(&Record { t_ns, event: head })?;
        Ok(writer)
    }

    /// Appends a record.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write(&mut self, record: &Record<'_>) -> Result<(), HistoryError> {
        let mut line = std::mem::take(&mut self.line);
        line.clear();
        let written = encode(record, &mut line).map_err(|error| self.error(error));
        let written = written.and_then(|()| self.write_line(&line));
        self.line = line;
        written
    }

    /// Appends a line that [`encode`] has produced.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write_line(&mut self, line: &[u8]) -> Result<(), HistoryError> {
        // Write the line in one call. Hence a killed process can only leave the last line of the file incomplete.
        self.file.write_all(line).map_err(|error| self.error(error))
    }

    /// Passes all buffered lines to the operating system.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn flush(&mut self) -> Result<(), HistoryError> {
        self.file.flush().map_err(|error| self.error(error))
    }

    /// The path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn error(&self, error: std::io::Error) -> HistoryError {
        HistoryError::Io { path: self.path.clone(), error }
    }
}
