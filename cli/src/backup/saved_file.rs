//! `broky restore` for a file of `--save-on-stop`: a temporary node serves the file, and the command restores a backup of that node.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

use anyhow::Context as _;
use broky_net::tls::{NodeTls, Subject, issue};
use broky_node::{StartError, serve_saved_file};
use broky_shell::connect::NodeFlags;
use broky_shell::exit::{BAD_DATA, fail};

use super::args::RestoreArgs;
use super::{restore, written};

pub(super) fn run(args: &RestoreArgs) -> anyhow::Result<()> {
    let nanos = UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    let folder = std::env::temp_dir().join(format!("broky-restore-{}-{nanos}", std::process::id()));
    written(DirBuilder::new().mode(0o700).create(&folder))?;
    let outcome = restore_through(args, &folder);
    drop(fs::remove_dir_all(folder));
    outcome
}

/// `folder` is empty and private. It gets the certificates and the backup.
fn restore_through(args: &RestoreArgs, folder: &Path) -> anyhow::Result<()> {
    let path = folder.join("backup");
    let file = written(File::create_new(&path))?;
    issue(folder, &[Subject::Node { name: "saved".into(), addresses: Vec::new() }, Subject::Client("backup".into())])?;
    let tls = NodeTls::new(folder.join("ca.pem"), folder.join("saved.pem"), folder.join("saved.key"))?;
    let node = serve_saved_file(&args.file, tls).map_err(|error| match error {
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
    for (flag, name) in [("--tls-ca", "ca.pem"), ("--tls-cert", "backup.pem"), ("--tls-key", "backup.key")] {
        backup.arg(flag).arg(folder.join(name));
    }
    backup.args(["--timeout", &args.nodes.timeout.as_secs_f64().to_string()]);
    let status = backup.stdin(Stdio::null()).stdout(file).status().context("cannot run broky backup")?;
    node.stop();
    // A backup that has failed can still be partial, and the restore checks it.
    let nodes = NodeFlags { server: args.nodes.server.clone(), timeout: args.nodes.timeout };
    restore::run(&RestoreArgs { file: path, nodes })?;
    anyhow::ensure!(status.success(), "the restore is incomplete: a part of {} cannot be read", args.file.display());
    Ok(())
}
