//! `broky restore` for a file of `--save-on-stop`: a temporary node serves the file, and the command restores a backup of that node.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

use anyhow::Context as _;
use broky_node::{StartError, serve_saved_file};
use broky_shell::connect::NodeFlags;
use broky_shell::exit::{BAD_DATA, fail};

use super::args::RestoreArgs;
use super::{restore, written};

pub(super) fn run(args: &RestoreArgs) -> anyhow::Result<()> {
    let nanos = UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    let path = std::env::temp_dir().join(format!("broky-restore-{}-{nanos}", std::process::id()));
    let file = written(File::options().write(true).create_new(true).mode(0o600).open(&path))?;
    let outcome = restore_through(args, &path, file);
    drop(fs::remove_file(path));
    outcome
}

/// `file` is the empty file at `path`, which gets the backup.
fn restore_through(args: &RestoreArgs, path: &Path, file: File) -> anyhow::Result<()> {
    let node = serve_saved_file(&args.file).map_err(|error| match error {
        StartError::Saved { path, source } => {
            fail(BAD_DATA, format!("nothing is restored from {}: {source}", path.display()))
        }
        other => other.into(),
    })?;
    // The TLS settings and the token of this process are for the running cluster. So another process reads the temporary node.
    let mut backup = Command::new(std::env::current_exe()?);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("BROKY_")) {
        backup.env_remove(name);
    }
    backup.arg0("broky").args(["backup", "-", "--server", &node.client_address().to_string()]);
    backup.args(["--timeout", &args.nodes.timeout.as_secs_f64().to_string()]);
    let status = backup.stdin(Stdio::null()).stdout(file).status().context("cannot run broky backup")?;
    node.stop();
    // A backup that has failed can still be partial, and the restore checks it.
    let nodes = NodeFlags { server: args.nodes.server.clone(), timeout: args.nodes.timeout };
    restore::run(&RestoreArgs { file: path.to_owned(), nodes })?;
    anyhow::ensure!(status.success(), "the restore is incomplete: a part of {} cannot be read", args.file.display());
    Ok(())
}
