//! The file in which `broky sub --position FILE` keeps its position.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use broky_client::ResumeToken;
use broky_shell::exit::{IO_ERROR, NO_INPUT, OrExit as _, fail};

/// Maximum number of symbolic links to follow. The kernel has the same limit.
const LINKS_MAX: usize = 40;

/// The position file, and the position that it contains.
pub(super) struct PositionFile {
    path: PathBuf,
    kept: Option<ResumeToken>,
}

impl PositionFile {
    /// Opens the file of `--position` or `--from`. The file need not exist.
    pub(super) fn open(name: &Path) -> anyhow::Result<Self> {
        let path = target(name);
        let kept = match fs::read(&path) {
            Ok(bytes) => {
                let cure = "a position file is binary, and must not be edited or converted; remove it to start anew";
                let explain = |error| fail(NO_INPUT, format!("{}: {error}; {cure}", name.display()));
                Some(ResumeToken::from_bytes(bytes).map_err(explain)?)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).with_context(|| name.display().to_string()).or_exit(NO_INPUT),
        };
        let file = Self { path, kept };
        file.check_writable()?;
        Ok(file)
    }

    /// Fails if the position file cannot be written. So the user learns it at the start, and not after the first
    /// message.
    fn check_writable(&self) -> anyhow::Result<()> {
        let probe = self.temporary();
        fs::write(&probe, b"")
            .with_context(|| format!("cannot keep a position in {}", self.path.display()))
            .or_exit(IO_ERROR)?;
        fs::remove_file(&probe).or_exit(IO_ERROR)
    }

    /// The position to continue at. `None` on the first run.
    pub(super) fn start(&self) -> Option<ResumeToken> {
        self.kept.clone()
    }

    /// Writes the position, unless the file already contains it. After a failure the file is unchanged.
    pub(super) fn keep(&mut self, position: &ResumeToken) -> anyhow::Result<()> {
        if self.kept.as_ref() == Some(position) {
            return Ok(());
        }
        let temporary = self.temporary();
        let written = fs::write(&temporary, position.as_bytes()).and_then(|()| fs::rename(&temporary, &self.path));
        if written.is_err() {
            // Ignore a failed removal, because the temporary file may not exist. The caller gets the error in
            // `written`.
            let _ = fs::remove_file(&temporary);
        }
        written.with_context(|| format!("cannot keep the position in {}", self.path.display())).or_exit(IO_ERROR)?;
        self.kept = Some(position.clone());
        Ok(())
    }

    fn temporary(&self) -> PathBuf {
        let mut name = self.path.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.tmp", std::process::id()));
        self.path.with_file_name(name)
    }
}

/// Follows symbolic links from `name` to the real file, which need not exist. A position is saved by renaming a
/// temporary file to this path. A rename to `name` would overwrite the link instead of its target.
fn target(name: &Path) -> PathBuf {
    let mut path = name.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(next) = fs::read_link(&path) else { break };
        // A relative target is relative to the link's folder. `join` returns an absolute target unchanged.
        path = path.parent().unwrap_or(Path::new("")).join(next);
    }
    path
}
