//! The flags of `broky backup` and `broky restore`.

use std::ffi::OsString;
use std::path::PathBuf;

use broky_shell::connect::NodeFlags;
use bytes::Bytes;

use crate::bytes;

#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// The file to write, or `-` for stdout. An existing file is replaced when the new one is complete.
    pub file: PathBuf,
    /// Save the values of these keys; may be given more than once. Without --pattern and --group: all values and groups.
    #[arg(long)]
    pub pattern: Vec<OsString>,
    /// Save this group; may be given more than once.
    #[arg(long, value_name = "G")]
    pub group: Vec<String>,
    /// Replace the file also when it is from before a loss of data, and much larger. It is kept as FILE.before-loss-N.
    #[arg(long)]
    pub replace: bool,
    #[command(flatten)]
    pub nodes: NodeFlags,
}

impl BackupArgs {
    /// Whether the backup has all values and groups.
    pub fn is_all(&self) -> bool {
        self.pattern.is_empty() && self.group.is_empty()
    }

    /// The patterns of the values in the backup.
    pub fn patterns(&self) -> Vec<Bytes> {
        if self.is_all() { vec!["*".into()] } else { bytes(&self.pattern) }
    }
}

#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// The file from `broky backup`, or a kept file of a planned stop. It is checked before anything is restored.
    pub file: PathBuf,
    #[command(flatten)]
    pub nodes: NodeFlags,
}
