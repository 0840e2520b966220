//! Reads the access file and the files that it names, and notices when one of them changes.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use broky_net::tls::{read_text, sha256};

use super::mosquitto::Acl;

/// The modification time alone is not enough, because some programs set it themselves. `None` for a missing file.
type Version = Option<[i128; 4]>;

/// The files of one attempt to read the rules, each with its version just before the read.
#[derive(Debug, Default)]
pub(super) struct Files {
    versions: Vec<(PathBuf, Version)>,
    /// A hash of the texts of all files but the first.
    pub(super) further_hash: Vec<u8>,
    /// The parts of the files that have no effect, or probably not the intended one.
    pub(super) warnings: Vec<String>,
}

impl Files {
    /// Reads a file. The paths of later files are relative to the first file.
    pub(super) fn read(&mut self, path: &Path) -> io::Result<String> {
        let folder = self.versions.first().and_then(|(first, _)| first.parent());
        let path = folder.map_or_else(|| path.to_owned(), |folder| folder.join(path));
        self.versions.push((path.clone(), version_of(&path)));
        let text = read_text(&path)?;
        if self.versions.len() > 1 {
            self.further_hash = sha256(&[&self.further_hash, text.trim().as_bytes()].concat()).into();
        }
        Ok(text)
    }

    pub(super) fn read_acl(&mut self, path: &Path) -> Result<Acl, String> {
        let acl = self.read(path).map_err(|error| error.to_string()).and_then(|text| Acl::parse(&text));
        acl.map_err(|error| format!("acl_file {}: {error}", path.display()))
    }

    pub(super) fn warn(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    pub(super) fn has_changed(&self) -> bool {
        self.versions.iter().any(|(path, version)| version_of(path) != *version)
    }
}

fn version_of(file: &Path) -> Version {
    let it = std::fs::metadata(file).ok()?;
    let change = i128::from(it.ctime()) * 1_000_000_000 + i128::from(it.ctime_nsec());
    Some([it.ino().into(), it.len().into(), it.mtime().into(), change])
}
