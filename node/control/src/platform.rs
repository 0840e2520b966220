//! The calls that only some systems have.

use std::fs::File;
use std::io;

/// Allocates the blocks for the first `len` bytes of a file, and keeps the length of the file.
#[cfg(target_os = "linux")]
pub(crate) fn allocate(file: &File, len: u64) -> io::Result<()> {
    // A simulation creates thousands of databases in memory, and never fills a disk.
    if crate::host::simulated(|_| ()).is_some() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, len)?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn allocate(_: &File, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
