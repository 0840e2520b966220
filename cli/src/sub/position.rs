//! The file in which `broky sub --position FILE` keeps its position.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use broky_client::ResumeToken;
use broky_shell::exit::{IO_ERROR, NO_INPUT, OrExit as _, fail};
use broky_shell::replacement::Replacement;

/// The position file, and the position that it contains.
pub(super) struct PositionFile {
    path: PathBuf,
    kept: Option<ResumeToken>,
}

impl PositionFile {
    /// Opens the file of `--position`. The file need not exist.
    pub(super) fn open(name: &Path) -> anyhow::Result<Self> {
        let kept = match fs::read(name) {
            Ok(bytes) => {
                let cure = "a position file is binary, and must not be edited or converted; remove it to start anew";
                let explain = |error| fail(NO_INPUT, format!("{}: {error}; {cure}", name.display()));
                Some(ResumeToken::from_bytes(bytes).map_err(explain)?)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).with_context(|| name.display().to_string()).or_exit(NO_INPUT),
        };
        // The user learns of a folder that cannot be written at the start, and not after the first message.
        let probe = Replacement::begin(name, 0o666);
        probe.with_context(|| format!("cannot keep a position in {}", name.display())).or_exit(IO_ERROR)?;
        Ok(Self { path: name.to_owned(), kept })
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
        let written = Replacement::begin(&self.path, 0o666)
            .and_then(|(new, mut file)| file.write_all(position.as_bytes()).and_then(|()| new.finish()));
        written.with_context(|| format!("cannot keep the position in {}", self.path.display())).or_exit(IO_ERROR)?;
        self.kept = Some(position.clone());
        Ok(())
    }
}
