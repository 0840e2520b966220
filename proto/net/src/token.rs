//! Reads a client's access token from a file, and again when the file changes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use thiserror::Error;

use crate::tls::{Versions, read_text, versions};

/// A file with an access token. Clones share it.
///
/// The file holds the token alone, or the output of `broky token`. [`TokenFile::token`] reads a changed file again, so
/// a token can be replaced without a restart. While the file is missing or has no token, the previous token stays.
#[derive(Clone)]
pub struct TokenFile {
    path: Arc<[PathBuf; 1]>,
    loaded: Arc<Mutex<(Versions, String)>>,
}

/// Why a token file cannot be used. A retry helps only after the file has changed.
#[derive(Debug, Error)]
pub enum TokenFileError {
    /// The file cannot be read.
    #[error("{}: {error}", path.as_deref().map_or(HIDDEN.into(), Path::to_string_lossy))]
    Unreadable {
        /// The file. `None` when it does not exist, because the user may have given the token in place of a path.
        path: Option<PathBuf>,
        /// The error of the system.
        error: io::Error,
    },
    /// The file has nothing but blanks.
    #[error("{} is empty", .0.display())]
    Empty(PathBuf),
    /// The file has several words, or characters other than visible ASCII.
    #[error("{} has no token: it must hold one token alone, or the output of `broky token`", .0.display())]
    Invalid(PathBuf),
}

/// Errors show this text instead of a path that may be a token.
const HIDDEN: &str = "(the name is hidden, because it may be a token)";

impl std::fmt::Debug for TokenFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenFile").finish_non_exhaustive()
    }
}

impl TokenFile {
    /// Reads the token in a file.
    ///
    /// # Errors
    /// When the file has no token; see [`TokenFileError`].
    pub fn open(path: impl AsRef<Path>) -> Result<Self, TokenFileError> {
        let path = path.as_ref();
        // The program may change its working directory later.
        let absolute = [std::path::absolute(path).unwrap_or_else(|_| path.to_owned())];
        let loaded = (versions(&absolute), read(path)?);
        Ok(Self { path: Arc::new(absolute), loaded: Arc::new(Mutex::new(loaded)) })
    }

    /// The present token. It consists of visible ASCII characters.
    #[must_use]
    pub fn token(&self) -> String {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let (versions, [path]) = (versions(&*self.path), &*self.path);
        // A pipe also has the version `None`. A second read of a pipe could block.
        if versions != loaded.0
            && !versions.contains(&None)
            && let Ok(token) = read(path)
        {
            *loaded = (versions, token);
        }
        loaded.1.clone()
    }
}

fn read(path: &Path) -> Result<String, TokenFileError> {
    let text = read_text(path);
    let text = text.map_err(|error| TokenFileError::Unreadable { path: path.exists().then(|| path.into()), error })?;
    match token_in(&text) {
        "" => Err(TokenFileError::Empty(path.into())),
        token if token.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(token.to_owned()),
        _ => Err(TokenFileError::Invalid(path.into())),
    }
}

/// Extracts the token. `text` is either the token alone, or the output of `broky token`: the token and its hash line.
#[must_use]
pub fn token_in(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    match text.rsplit_once(['\r', '\n']) {
        Some((token, hash)) if hash.trim_start().starts_with("token = \"sha256:") => token.trim(),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_token_stays_until_the_file_has_another_one() {
        let path = std::env::temp_dir().join(format!("broky-token-{}", std::process::id()));
        std::fs::write(&path, "old\n").unwrap();
        let file = TokenFile::open(&path).unwrap();
        for (text, token) in [("", "old"), ("two words", "old"), ("newer\r\n", "newer")] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(file.token(), token);
        }
        std::fs::remove_file(path).unwrap();
        assert_eq!(file.token(), "newer");
    }
}
