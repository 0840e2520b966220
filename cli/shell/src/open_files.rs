//! Raises the limit of open files, for the commands that need a file for each of many connections.
//!
//! Shells and container engines set a soft limit of 1,024, because the system call `select` fails with more files. A
//! program that does not use `select` may raise that limit to the hard one. Child processes inherit the raised limit.
//! So the commands that run a user's program, such as `sub --then`, `reply` and `lock`, must not raise it.

use std::process::{Command, Stdio};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limit to ask for when neither the hard limit nor the system names a maximum.
const FILES_WITHOUT_MAXIMUM: u64 = 1 << 20;

/// Raises the soft limit of open files as far as the system allows. Never lowers it.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let set = |files| setrlimit(Resource::Nofile, Rlimit { current: Some(files), ..limit }).is_ok();
    // When every attempt fails, the old limit stays. A connection beyond it then fails with an error that names it.
    candidates(limit, open_files_max()).any(set);
}

/// The most files that macOS lets one process open, whatever its hard limit. On other systems, the hard limit holds.
fn open_files_max() -> Option<u64> {
    if !cfg!(target_os = "macos") {
        return None;
    }
    let output = Command::new("/usr/sbin/sysctl").args(["-n", "kern.maxfilesperproc"]).stdin(Stdio::null()).output();
    String::from_utf8(output.ok()?.stdout).ok()?.trim().parse().ok()
}

/// The soft limits to try, the highest first. Old versions of macOS reject values above a maximum that they do not report.
fn candidates(limit: Rlimit, system_max: Option<u64>) -> impl Iterator<Item = u64> {
    let highest = limit.maximum.into_iter().chain(system_max).min().unwrap_or(FILES_WITHOUT_MAXIMUM);
    let is_higher = move |files: &u64| limit.current.is_some_and(|current| *files > current);
    std::iter::successors(Some(highest), |files| Some(files / 2)).take_while(is_higher)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tried(current: Option<u64>, maximum: Option<u64>, system_max: Option<u64>) -> Vec<u64> {
        candidates(Rlimit { current, maximum }, system_max).collect()
    }

    #[test]
    fn highest_limit_that_the_system_allows_comes_first() {
        assert_eq!(tried(Some(1_024), Some(4_096), None), [4_096, 2_048]);
        assert_eq!(tried(Some(256), None, Some(1_000)), [1_000, 500]);
        assert_eq!(tried(Some(256), None, None)[0], FILES_WITHOUT_MAXIMUM);
    }

    #[test]
    fn limit_is_never_lowered() {
        assert!(tried(Some(1_024), Some(1_024), None).is_empty());
        assert!(tried(Some(4_096), None, Some(1_000)).is_empty());
        assert!(tried(None, None, None).is_empty());
    }
}
