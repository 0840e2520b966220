//! The log of a local node: a file without a name, so even `kill -9` of its owner leaves nothing behind.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

/// Number of lines to show when a node does not start.
const TAIL_LINES: usize = 20;

pub(super) struct Log(File);

impl Log {
    pub(super) fn new() -> io::Result<Self> {
        let path = temporary_path();
        let file = File::options().read(true).append(true).create_new(true).open(&path)?;
        std::fs::remove_file(path)?;
        Ok(Self(file))
    }

    /// A handle for the stderr of the node.
    pub(super) fn writer(&self) -> io::Result<File> {
        self.0.try_clone()
    }

    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(self.0.metadata()?.len()).map_err(io::Error::other)?];
        self.0.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    pub(super) fn tail(&self) -> Vec<String> {
        let bytes = self.read().unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        text.lines().skip(text.lines().count().saturating_sub(TAIL_LINES)).map(str::to_owned).collect()
    }
}

/// A new name in the temporary directory.
pub(super) fn temporary_path() -> PathBuf {
    let nanos = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    std::env::temp_dir().join(format!("broky-logs-{}-{nanos}", std::process::id()))
}
