//! `FILE.lock`: only the process that holds this lock changes the files of a bus.
//!
//! The kernel releases the lock when its holder dies. As in the original filebus, the lock file is empty and is never
//! removed.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::files::{OrFail as _, is_at, open_existing};

pub(crate) struct Lock {
    path: PathBuf,
    file: Option<Rc<File>>,
}

/// Proves that this process holds the lock. Dropping the value releases the lock.
pub(crate) struct Guard(Rc<File>);

impl Lock {
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), file: None }
    }

    /// Takes the lock. Blocks while another process holds it.
    pub(crate) fn acquire(&mut self) -> anyhow::Result<Guard> {
        self.wait().or_fail("lock", &self.path)
    }

    fn wait(&mut self) -> io::Result<Guard> {
        loop {
            let file = match self.file.take() {
                Some(file) => file,
                None => Rc::new(open_or_create(&self.path)?),
            };
            match file.lock() {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                outcome => outcome?,
            }
            let guard = Guard(file.clone());
            // Check that the locked file is still `FILE.lock`, and retry if not. After a removal, other processes
            // create and lock a new `FILE.lock`, so a lock on the old file would not exclude them.
            if is_at(&file, &self.path)? {
                self.file = Some(file);
                return Ok(guard);
            }
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // Unlocking an open file that is locked cannot fail.
        let _ = self.0.unlock();
    }
}

fn open_or_create(path: &Path) -> io::Result<File> {
    if let Some(file) = open_existing(path)? {
        return Ok(file);
    }
    match File::create_new(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            open_existing(path)?.ok_or_else(|| ErrorKind::NotFound.into())
        }
        created => created,
    }
}
