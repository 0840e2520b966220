//! The frame of the files with a saved state or a backup.
//!
//! The file begins with 12 bytes that name its kind, and a version.
//! Records follow, each with the lengths of its head and its body, a CRC-32, and
//! these two. All numbers have four bytes, in little-endian order. An empty record ends a section. The CRC-32 begins with the
//! position of its record, so it also finds records that are missing or out of order.
//!
//! In a container, the cached pages of a file count as memory, and the kernel cannot reclaim dirty ones at once. A node saves and
//! loads when its memory is full. So the writer and the reader drop their pages as they go.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;

use crate::platform::{drop_pages, fetch_pages};

const VERSION: u32 = 1;
const START_BYTES: u64 = 16;
pub(crate) const PREFIX_BYTES: u64 = 12;
/// No record is longer: 64 MiB. So a damaged length cannot exhaust the memory.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// Longer records bypass the buffer.
const BUFFER_BYTES: usize = 32 << 10;
/// A writer waits for the disk after this many bytes: 8 MiB.
const DIRTY_BYTES_MAX: u64 = 8 << 20;
/// A reader caches a *window* of this size: 1 MiB. The kernel would not read ahead for a reader that moves backwards.
const WINDOW_BYTES: u64 = 1 << 20;

/// Writes a file.
#[derive(Debug)]
pub struct Writer {
    file: BufWriter<File>,
    position: u64,
    /// The disk has the file up to here.
    synced: u64,
}

/// Reads and checks a file.
#[derive(Debug)]
pub struct Reader {
    file: BufReader<File>,
    /// Where the next record begins.
    pub position: u64,
    pub(crate) version: u32,
    record: Vec<u8>,
    /// Where the cached window begins.
    window: u64,
}

impl Writer {
    /// Begins an empty file.
    pub fn new(file: File, kind: &[u8; 12]) -> io::Result<Self> {
        Self::with_version(file, kind, VERSION)
    }

    pub(crate) fn with_version(file: File, kind: &[u8; 12], version: u32) -> io::Result<Self> {
        let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
        file.write_all(&[&kind[..], &version.to_le_bytes()].concat())?;
        Ok(Self { file, position: START_BYTES, synced: 0 })
    }

    /// Appends a record that is not empty.
    pub fn write(&mut self, head: &[u8], body: &[u8]) -> io::Result<()> {
        let len = |bytes: &[u8]| u32::try_from(bytes.len()).map_err(io::Error::other);
        let prefix = [len(head)?, len(body)?, checksum(self.position, head, body)].map(u32::to_le_bytes);
        self.position += PREFIX_BYTES + (head.len() + body.len()) as u64;
        [prefix.as_flattened(), head, body].into_iter().try_for_each(|bytes| self.file.write_all(bytes))?;
        if self.position - self.synced >= DIRTY_BYTES_MAX { self.sync() } else { Ok(()) }
    }

    /// Appends the empty record.
    pub fn end_section(&mut self) -> io::Result<()> {
        self.write(&[], &[])
    }

    /// Where the next record begins.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Waits until the disk has all records so far.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.file.flush()?;
        let file = self.file.get_ref();
        // A backup can go to a pipe.
        if file.metadata()?.is_file() {
            file.sync_all()?;
            drop_pages(file, 0..self.position);
        }
        self.synced = self.position;
        Ok(())
    }

    /// Waits until the disk has the file. Returns its size.
    pub fn finish(mut self) -> io::Result<u64> {
        self.sync().map(|()| self.position)
    }
}

impl Reader {
    /// Opens a file at its first record.
    pub fn open(path: &Path, kind: &[u8; 12]) -> io::Result<Self> {
        Self::open_up_to(path, kind, VERSION)
    }

    /// Like [`Reader::open`], for a kind of file whose versions go up to `newest`.
    pub(crate) fn open_up_to(path: &Path, kind: &[u8; 12], newest: u32) -> io::Result<Self> {
        let mut file = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
        let mut start = [[0; 4]; 4];
        file.read_exact(start.as_flattened_mut()).map_err(cut)?;
        let [magic @ .., version] = start;
        match u32::from_le_bytes(version) {
            _ if magic.as_flattened() != kind => Err(io::Error::other("it is another kind of file")),
            version if (1..=newest).contains(&version) => {
                Ok(Self { file, position: START_BYTES, version, record: Vec::new(), window: 0 })
            }
            other => Err(io::Error::other(format!("it has version {other}, and this program reads version {newest}"))),
        }
    }

    /// Continues at an earlier [`Reader::position`].
    pub fn seek(&mut self, position: u64) -> io::Result<()> {
        self.position = self.file.seek(SeekFrom::Start(position))?;
        Ok(())
    }

    /// The head and the body of the next record. `None` at the end of a section.
    pub fn read(&mut self) -> io::Result<Option<(&[u8], &[u8])>> {
        self.move_window();
        let position = self.position;
        let damaged = || io::Error::other(format!("it is damaged after byte {position}"));
        let mut prefix = [[0; 4]; 3];
        self.file.read_exact(prefix.as_flattened_mut()).map_err(cut)?;
        let [head_len, body_len, expected] = prefix.map(u32::from_le_bytes);
        let len =
            Some(head_len as usize + body_len as usize).filter(|len| *len <= RECORD_BYTES_MAX).ok_or_else(damaged)?;
        self.record.resize(self.record.len().max(len), 0);
        let (record, _) = self.record.split_at_mut(len);
        self.file.read_exact(record).map_err(cut)?;
        self.position += PREFIX_BYTES + len as u64;
        let (head, body) = record.split_at(head_len as usize);
        if checksum(position, head, body) == expected { Ok((len > 0).then_some((head, body))) } else { Err(damaged()) }
    }

    /// Whether the file ends with an empty record that begins at `position` or later. Moves the reader.
    pub(crate) fn has_end_mark_from(&mut self, position: u64) -> io::Result<bool> {
        let last = self.file.get_ref().metadata()?.len().saturating_sub(PREFIX_BYTES);
        self.seek(last)?;
        Ok(last >= position && matches!(self.read(), Ok(None)))
    }

    /// The bytes after the last record.
    pub fn rest(&mut self) -> io::Result<Vec<u8>> {
        let mut rest = Vec::new();
        self.file.by_ref().take(RECORD_BYTES_MAX as u64).read_to_end(&mut rest).map(|_| rest)
    }

    fn move_window(&mut self) {
        let window = self.position - self.position % WINDOW_BYTES;
        let left = std::mem::replace(&mut self.window, window);
        if window != left {
            let passed = if left < window { left..window } else { window + WINDOW_BYTES..left + 2 * WINDOW_BYTES };
            drop_pages(self.file.get_ref(), passed);
            fetch_pages(self.file.get_ref(), window..window + WINDOW_BYTES);
        }
    }
}

fn checksum(position: u64, head: &[u8], body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    [[position, head.len() as u64].map(u64::to_le_bytes).as_flattened(), head, body]
        .into_iter()
        .for_each(|bytes| crc.update(bytes));
    crc.finalize()
}

fn cut(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::UnexpectedEof { io::Error::other("it is truncated") } else { error }
}
