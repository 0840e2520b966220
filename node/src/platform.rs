//! Facts about this process and its machine, which each system reports in its own way.
//!
//! Linux has them in `/proc`. Where that folder is missing, as on macOS, the functions ask `/dev/fd` and the program
//! `sysctl`. Both exist on Linux too, so the tests compare them with `/proc`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

#[cfg(target_os = "linux")]
use rustix::fs::Advice;

/// The number of cores that this process may use, by its CPU quota and its affinity mask. It is read once.
pub(crate) static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

/// The resident memory of this process, in bytes.
pub(crate) fn resident_bytes() -> u64 {
    memory_stats::memory_stats().map_or(0, |stats| stats.physical_mem as u64)
}

/// The resident memory of this process that no file backs, in bytes. Only Linux reports it.
pub(crate) fn anonymous_bytes() -> Option<usize> {
    // The file stays open, so that a process without a free descriptor can read it.
    static STATUS: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/self/status").ok());
    let mut text = [0; 4 << 10];
    let len = STATUS.as_ref()?.read_at(&mut text, 0).ok()?;
    anonymous_bytes_in(str::from_utf8(text.get(..len)?).ok()?)
}

/// The sandbox gVisor reports only the whole resident memory.
fn anonymous_bytes_in(status: &str) -> Option<usize> {
    let (_, rest) = status.split_once("RssAnon:").or_else(|| status.split_once("VmRSS:"))?;
    first_number::<usize>(rest)?.checked_mul(1024)
}

/// The number of threads of this process. Only Linux reports it.
pub(crate) fn threads() -> Option<u64> {
    proc_field("self/status", "Threads")?.parse().ok()
}

/// The number of cores on which this process may run, whatever its CPU quota. Only Linux has quotas.
pub(crate) fn cores_without_quota() -> Option<usize> {
    #[cfg(target_os = "linux")]
    return rustix::thread::sched_getaffinity(None).ok()?.count().try_into().ok();
    #[cfg(not(target_os = "linux"))]
    None
}

/// Drops the clean pages of a file in this range from the page cache, which counts as memory of a container. Only Linux does.
pub(crate) fn drop_pages(file: &fs::File, bytes: std::ops::Range<u64>) {
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, bytes.start, (bytes.end - bytes.start).try_into().ok(), Advice::DontNeed);
    #[cfg(not(target_os = "linux"))]
    let _ = (file, bytes);
}

/// Begins to read this range of a file into the page cache. Only Linux does.
pub(crate) fn fetch_pages(file: &fs::File, bytes: std::ops::Range<u64>) {
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, bytes.start, (bytes.end - bytes.start).try_into().ok(), Advice::WillNeed);
    #[cfg(not(target_os = "linux"))]
    let _ = (file, bytes);
}

/// The number of file descriptors that this process has open.
pub(crate) fn open_files() -> u64 {
    let folder = fs::read_dir("/proc/self/fd").or_else(|_| fs::read_dir("/dev/fd"));
    folder.map_or(0, |entries| entries.count() as u64)
}

/// The first port of the range from which the system picks the ports of outgoing connections.
pub(crate) fn ephemeral_port_first() -> Option<u16> {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok();
    first_number(&range.or_else(|| sysctl("net.inet.ip.portrange.first"))?)
}

/// This machine's host name. It is `broky` when the system reports none.
#[must_use]
pub fn host_name() -> String {
    match rustix::system::uname().nodename().to_string_lossy().trim() {
        "" => "broky".to_owned(),
        name => name.to_owned(),
    }
}

/// The memory of this machine, in bytes.
#[must_use]
pub fn memory_bytes() -> Option<u64> {
    match proc_field("meminfo", "MemTotal") {
        Some(kib) => first_number::<u64>(&kib)?.checked_mul(1024),
        None => first_number(&sysctl("hw.memsize")?),
    }
}

/// The model name of this machine's processor.
#[must_use]
pub fn processor() -> Option<String> {
    proc_field("cpuinfo", "model name").or_else(|| sysctl("machdep.cpu.brand_string"))
}

/// The load average of the last minute.
#[must_use]
pub fn load_average() -> Option<f64> {
    first_number(&fs::read_to_string("/proc/loadavg").ok().or_else(|| sysctl("vm.loadavg"))?)
}

/// The value of the line `field: value` in `/proc/{file}`.
fn proc_field(file: &str, field: &str) -> Option<String> {
    let text = fs::read_to_string(format!("/proc/{file}")).ok()?;
    let (_, value) = text.lines().filter_map(|line| line.split_once(':')).find(|(name, _)| name.trim() == field)?;
    Some(value.trim().to_owned())
}

/// The value of a kernel variable. This starts a process, so do not call it periodically.
fn sysctl(name: &str) -> Option<String> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", name]).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn first_number<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.split_whitespace().find_map(|word| word.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_and_machine_are_described() {
        assert!(resident_bytes() > 1 << 20);
        assert!(open_files() >= 3);
        assert!(memory_bytes().unwrap() > resident_bytes());
        assert!(ephemeral_port_first().unwrap() >= 1024);
        assert!(load_average().unwrap() >= 0.0);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn sysctl_agrees_with_proc() {
        let range = sysctl("net.ipv4.ip_local_port_range").expect("sysctl is installed (Debian: procps)");
        assert_eq!(first_number(&range), ephemeral_port_first());
        assert_eq!(sysctl("no.such.variable"), None);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn anonymous_memory_can_be_read_repeatedly() {
        let used = std::hint::black_box(vec![1_u8; 64 << 20]);
        assert!(anonymous_bytes().unwrap() >= used.len());
        assert!(anonymous_bytes().is_some_and(|bytes| bytes >= used.len()));
    }

    #[test]
    fn sandbox_without_anonymous_memory_reports_all_resident_memory() {
        assert_eq!(anonymous_bytes_in("VmRSS:\t  9 kB\nRssAnon:\t  5 kB\n"), Some(5 << 10));
        assert_eq!(anonymous_bytes_in("VmSize:\t70 kB\nVmRSS:\t9 kB\nVmData:\t60 kB\n"), Some(9 << 10));
    }

    #[test]
    fn load_average_is_read_in_the_forms_of_linux_and_macos() {
        assert_eq!(first_number("1.50 0.60 0.70 2/345 6789"), Some(1.5));
        assert_eq!(first_number("{ 1.50 0.60 0.70 }"), Some(1.5));
    }
}
