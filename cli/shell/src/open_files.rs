//! Raises the limit of open files, for the commands that need a file for each of many connections.
//!
//! Shells and container engines set a soft limit of 1,024, because the system call `select` fails with more files. A
//! program that does not use `select` may raise that limit to the hard one. Child processes inherit the raised limit.
//! So the commands that run a user's program, such as `sub --then`, `reply` and `lock`, must not raise it.

/// Raises the soft limit of open files as far as the system allows.
pub fn raise_limit() {
    // After an error, the old limit stays. A connection beyond it then fails with an error that names it.
    let _ = rlimit::increase_nofile_limit(u64::MAX);
}
