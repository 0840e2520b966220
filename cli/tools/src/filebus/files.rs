//! The files through which `filebus` processes communicate, and the operations on them. FILE is the file of
//! `--filename`. Together with its helper files, it forms a *bus*.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use broky_shell::exit::{IO_ERROR, OrExit as _, USAGE, fail};
use rustix::fs::{Mode, OFlags};

use super::lock::Guard;

/// The paths of a bus. All files are in one folder, because a rename cannot cross file systems.
#[derive(Debug)]
pub(crate) struct Files {
    /// FILE: holds the current chunk.
    pub(crate) data: PathBuf,
    /// `FILE.lock`: a process locks it before changing the other files.
    pub(crate) lock: PathBuf,
    /// `FILE.__stream__`: shows whether a lossless stream still has producers.
    pub(crate) stream: PathBuf,
    /// `FILE.__new__`: a chunk that is not complete yet.
    new: PathBuf,
    pub(crate) folder: PathBuf,
}

impl Files {
    /// Derives the paths from `--filename`, and checks FILE and its folder.
    pub(crate) fn new(filename: &Path) -> anyhow::Result<Self> {
        let Some(name) = filename.file_name() else {
            return Err(fail(USAGE, format!("--filename {filename:?} is not the name of a file")));
        };
        let beside = |suffix: &str| filename.with_file_name([name, OsStr::new(suffix)].join(OsStr::new("")));
        let folder = filename.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let files = Self {
            data: beside(""),
            lock: beside(".lock"),
            stream: beside(".__stream__"),
            new: beside(".__new__"),
            folder: folder.to_owned(),
        };
        files.size()?;
        Ok(files)
    }

    /// Returns the size of FILE, or `None` if there is no FILE.
    pub(crate) fn size(&self) -> anyhow::Result<Option<u64>> {
        match fs::metadata(&self.data) {
            Ok(data) if data.is_file() => Ok(Some(data.len())),
            Ok(_) => Err(fail(USAGE, format!("{} is not a regular file", self.data.display()))),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // Fail if the folder is missing too. Otherwise the caller would wait for a FILE that no producer can
                // create.
                fs::metadata(&self.folder).or_fail("use the folder", &self.folder)?;
                Ok(None)
            }
            Err(error) => Err(error).or_fail("read", &self.data),
        }
    }

    /// Opens FILE, if it exists. The opened content never changes: a producer renames a new file to FILE instead of
    /// writing in place.
    pub(crate) fn open(&self) -> anyhow::Result<Option<File>> {
        match File::open(&self.data) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            opened => opened.or_fail("read", &self.data).map(Some),
        }
    }

    /// Replaces FILE with this chunk. Consumers see either the old FILE or the complete new one.
    pub(crate) fn publish(&self, chunk: &[u8], _: &Guard) -> anyhow::Result<File> {
        let published = self.write_new(chunk).or_fail("write", &self.new).and_then(|file| {
            fs::rename(&self.new, &self.data).map_err(explain_mount).or_fail("replace", &self.data)?;
            Ok(file)
        });
        if published.is_err() {
            // Remove the incomplete chunk to free its space, because the disk may be full.
            let _ = fs::remove_file(&self.new);
        }
        published
    }

    fn write_new(&self, chunk: &[u8]) -> io::Result<File> {
        let mut file = match File::create_new(&self.new) {
            // A killed producer has left `FILE.__new__` behind. Remove it and create a new file. The leftover could be
            // a link, and writing through it would overwrite another file.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                fs::remove_file(&self.new)?;
                File::create_new(&self.new)?
            }
            created => created?,
        };
        file.write_all(chunk)?;
        Ok(file)
    }

    /// Acknowledges the current chunk by removing FILE.
    pub(crate) fn acknowledge(&self, _: &Guard) -> anyhow::Result<()> {
        fs::remove_file(&self.data).or_fail("remove", &self.data)
    }
}

/// Adds the path to an error of a file operation.
pub(crate) trait OrFail<T> {
    /// Returns the error `cannot <action> <path>`, with the exit code for failed reads and writes.
    fn or_fail(self, action: &str, path: &Path) -> anyhow::Result<T>;
}

impl<T> OrFail<T> for io::Result<T> {
    fn or_fail(self, action: &str, path: &Path) -> anyhow::Result<T> {
        self.with_context(|| format!("cannot {action} {}", path.display())).or_exit(IO_ERROR)
    }
}

/// Adds a hint to the error when FILE is a mount point, which a rename cannot replace. Containers often mount single
/// files.
fn explain_mount(error: io::Error) -> io::Error {
    match error.kind() {
        kind @ (ErrorKind::ResourceBusy | ErrorKind::CrossesDevices) => {
            io::Error::new(kind, "it is a mount point, so mount its folder instead")
        }
        _ => error,
    }
}

/// Opens a file if it exists. Rejects a symbolic link, because another user could point it at any file.
pub(crate) fn open_existing(path: &Path) -> io::Result<Option<File>> {
    match rustix::fs::open(path, OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Ok(file) => Ok(Some(file.into())),
        Err(rustix::io::Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Whether `path` still names the open `file`, judged by the device and inode numbers. A different file cannot have the
/// same numbers, because the system does not reuse them while `file` is open.
pub(crate) fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    match fs::metadata(path) {
        Ok(found) => file.metadata().map(|open| (open.dev(), open.ino()) == (found.dev(), found.ino())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_a_bus_are_in_one_folder() {
        let files = Files::new(Path::new("Cargo.toml/")).unwrap();
        assert_eq!(files.data, Path::new("Cargo.toml"));
        assert_eq!(files.new, Path::new("Cargo.toml.__new__"));
        assert_eq!(files.folder, Path::new("."));
        let files = Files::new(Path::new("src/a b")).unwrap();
        assert_eq!((files.lock, files.folder), ("src/a b.lock".into(), "src".into()));
    }

    #[test]
    fn wrong_file_names_are_rejected() {
        for (name, reason) in
            [("", "not the name"), ("/", "not the name"), ("src", "not a regular"), ("no/x", "folder")]
        {
            let error = Files::new(Path::new(name)).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
