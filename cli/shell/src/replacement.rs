//! Replaces a user's file, so that a reader finds either the old content or the complete new one.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// Maximum number of symbolic links to follow. The kernel has the same limit.
const LINKS_MAX: usize = 40;

/// A new file under a temporary name. Dropping it removes an unfinished file.
pub struct Replacement {
    target: PathBuf,
    draft: PathBuf,
}

impl Replacement {
    /// Begins a file that replaces `name`, or the target of that link. It gets the permissions in `mode` that an earlier file has too.
    ///
    /// # Errors
    /// When `name` is no regular file or has the output of this process, or when its folder cannot be written.
    pub fn begin(name: &Path, mode: u32) -> io::Result<(Self, File)> {
        // The kernel follows the links first, and rejects loops and the links that it protects users from.
        let mode = match fs::metadata(name) {
            Ok(earlier) if is_output(&earlier) => return Err(io::Error::other("it is this command's own output")),
            Ok(earlier) if earlier.is_file() => mode & earlier.mode(),
            Ok(_) => return Err(io::Error::other("it is no regular file")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => mode,
            Err(error) => return Err(error),
        };
        let target = follow_links(name);
        // The processes of two containers can have the same id.
        let draft = with_suffix(&target, &format!("{:08x}.tmp", RandomState::new().hash_one(()) >> 32));
        let file = File::options().write(true).create_new(true).mode(mode).open(&draft)?;
        Ok((Self { target, draft }, file))
    }

    /// The file that is replaced. It is no link, and need not exist.
    pub fn target(&self) -> &Path {
        &self.target
    }

    /// Replaces another file instead, whose name is that of the target with a suffix.
    pub fn divert(&mut self, suffix: &str) {
        self.target = follow_links(&with_suffix(&self.target, suffix));
    }

    /// Gives the new file the name of the target.
    ///
    /// # Errors
    /// When the rename fails. The target is then unchanged.
    pub fn finish(self) -> io::Result<()> {
        fs::rename(&self.draft, &self.target)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        // After `finish`, there is no such file.
        let _ = fs::remove_file(&self.draft);
    }
}

/// Appends a dot and a suffix to the name of a file.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{suffix}"));
    name.into()
}

/// Whether stdout or stderr leads to this file, as it does for `/dev/stderr`. Its earlier lines must stay.
fn is_output(file: &fs::Metadata) -> bool {
    let mut outputs = ["/dev/stdout", "/dev/stderr"].into_iter().flat_map(fs::metadata);
    outputs.any(|output| (output.dev(), output.ino()) == (file.dev(), file.ino()))
}

/// Unlike `fs::canonicalize`, this also finds a target that does not exist yet.
fn follow_links(name: &Path) -> PathBuf {
    let mut path = name.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(next) = fs::read_link(&path) else { break };
        // A relative target is relative to the link's folder. `join` returns an absolute target unchanged.
        path = path.parent().unwrap_or(Path::new("")).join(next);
    }
    path
}
