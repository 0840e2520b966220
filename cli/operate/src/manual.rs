//! `broky manual DIR`: writes manual pages and shell completions, for packages. They are generated from the same texts
//! as `--help`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use broky_shell::exit::{IO_ERROR, OrExit as _};
use clap::Command;
use clap_complete::Shell;

/// The shells that get completions, each with its completion folder on Debian.
const SHELLS: [(Shell, &str); 3] = [
    (Shell::Bash, "share/bash-completion/completions"),
    (Shell::Zsh, "share/zsh/vendor-completions"),
    (Shell::Fish, "share/fish/vendor_completions.d"),
];

#[derive(Debug, clap::Args)]
#[expect(missing_docs, reason = "clap would show the comment as a help text")]
pub struct ManualArgs {
    /// The folder to write to, such as /usr. Files go to `share/man` and other folders in it.
    prefix: PathBuf,
}

/// Writes the manual pages and the shell completions below a directory such as `/usr`.
pub fn run(args: &ManualArgs, command: fn() -> Command) -> anyhow::Result<()> {
    write(&args.prefix, command).with_context(|| format!("cannot write to {}", args.prefix.display())).or_exit(IO_ERROR)
}

fn write(prefix: &Path, command: fn() -> Command) -> std::io::Result<()> {
    let pages = prefix.join("share/man/man1");
    fs::create_dir_all(&pages)?;
    // This writes one page for each command, such as `broky-push.1`.
    clap_mangen::generate_to(command(), &pages)?;
    for (shell, folder) in SHELLS {
        let folder = prefix.join(folder);
        fs::create_dir_all(&folder)?;
        clap_complete::generate_to(shell, &mut command(), "broky", &folder)?;
    }
    Ok(())
}
