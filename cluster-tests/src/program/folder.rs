//! Temporary folders that last as long as their test.

use std::cell::RefCell;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

thread_local! {
    /// The folders of the test that runs on this thread.
    static FOLDERS: RefCell<Vec<Temporary>> = const { RefCell::new(Vec::new()) };
}

/// Creates a new, empty folder in the system's temporary folder. It is removed when the calling thread ends.
///
/// Each call returns another folder. `name` only helps a person to recognize it.
pub fn folder(name: &str) -> PathBuf {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("broky-{name}-{}-{number}", std::process::id()));
        match fs::create_dir(&path) {
            Ok(()) => {
                FOLDERS.with_borrow_mut(|folders| folders.push(Temporary(path.clone())));
                return path;
            }
            // A killed process with the same id has left this folder.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => panic!("cannot create {}: {error}", path.display()),
        }
    }
}

/// Replaces a file in one step, so that a running process never reads a part of the new content.
pub fn replace(file: &str, content: impl AsRef<[u8]>) {
    let new = format!("{file}.new");
    fs::write(&new, content).unwrap();
    fs::rename(new, file).unwrap();
}

/// The names of the files in a folder, sorted.
pub fn names(folder: impl AsRef<Path>) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        // The test may have removed the folder itself.
        let _ = fs::remove_dir_all(&self.0);
    }
}
