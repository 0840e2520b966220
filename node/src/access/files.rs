//! Reads the access file and its key files, and notices when one of them changes.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use broky_net::tls::read_text;

/// The modification time alone is not enough, because some programs set it themselves. `None` for a missing file.
type Version = Option<[i128; 4]>;

/// The files of one attempt to read the rules, each with its version just before the read.
#[derive(Debug, Default)]
pub(super) struct Files(Vec<(PathBuf, Version)>);

impl Files {
    /// Reads a file. The paths of later files are relative to the first file.
    pub(super) fn read(&mut self, path: &Path) -> io::Result<String> {
        let folder = self.0.first().and_then(|(first, _)| first.parent());
        let path = folder.map_or_else(|| path.to_owned(), |folder| folder.join(path));
        self.0.push((path.clone(), version_of(&path)));
        read_text(&path)
    }

    pub(super) fn has_changed(&self) -> bool {
        self.0.iter().any(|(path, version)| version_of(path) != *version)
    }
}

fn version_of(file: &Path) -> Version {
    let it = std::fs::metadata(file).ok()?;
    let change = i128::from(it.ctime()) * 1_000_000_000 + i128::from(it.ctime_nsec());
    Some([it.ino().into(), it.len().into(), it.mtime().into(), change])
}
