//! The flags of `broky backup` and `broky restore`.

use std::ffi::OsString;
use std::path::PathBuf;

use crate::shell::connect::NodeFlags;

#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// The file to write, or `-` for stdout. An existing file is replaced when the new one is complete.
    pub file: PathBuf,
    /// Save the values of these keys; may be given more than once. Without --pattern and --group: all values and groups.
    #[arg(long)]
    pub pattern: Vec<OsString>,
    /// Save this group; may be given more than once.
    #[arg(long, value_name = "G")]
    pub group: Vec<String>,
    #[command(flatten)]
    pub nodes: NodeFlags,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// The file from `broky backup`. It is checked before anything is restored.
    pub file: PathBuf,
    #[command(flatten)]
    pub nodes: NodeFlags,
}
