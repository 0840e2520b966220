//! The resources that this process uses, read from `/proc`.

use std::fs;

/// The resident memory of this process, in bytes.
pub(crate) fn resident_bytes() -> u64 {
    proc_number("self/status", "VmRSS:").map_or(0, |kib| kib * 1024)
}

/// The number of threads of this process.
pub(crate) fn threads() -> u64 {
    proc_number("self/status", "Threads:").unwrap_or(0)
}

/// The number of file descriptors that this process has open.
pub(crate) fn open_files() -> u64 {
    fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64)
}

/// The number after `field`, in the line of `/proc/{file}` that begins with `field`.
pub(crate) fn proc_number(file: &str, field: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{file}")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    line.split_whitespace().next()?.parse().ok()
}

/// This machine's host name. It is `broky` when the system reports none.
#[must_use]
pub fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" => "broky".to_owned(),
        name => name.to_owned(),
    }
}
