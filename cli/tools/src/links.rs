//! `broky tools link DIR`: creates symbolic links to the `broky` binary. Each link has the name of a tool that broky
//! replaces. When started through such a link, broky acts as that tool.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::Context as _;
use broky_shell::exit::{IO_ERROR, OrExit as _};
use broky_shell::stdio::print;

use super::args::{NAMES, ToolsAction, ToolsArgs};

pub(crate) fn run(args: &ToolsArgs) -> anyhow::Result<()> {
    let ToolsAction::Link { folder } = &args.action;
    let program = std::env::current_exe().context("cannot find this program").or_exit(IO_ERROR)?;
    let mut text = String::new();
    for (name, _) in NAMES {
        let link = folder.join(name);
        make(&program, &link).with_context(|| format!("cannot make {}", link.display())).or_exit(IO_ERROR)?;
        text.push_str(&format!("{}\n", link.display()));
    }
    Ok(print(&text)?)
}

/// Makes a link to the program. Replaces an existing link, but never a regular file, which could be the original tool.
fn make(program: &Path, link: &Path) -> std::io::Result<()> {
    match symlink(program, link) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && link.is_symlink() => {
            fs::remove_file(link)?;
            symlink(program, link)
        }
        made => made,
    }
}
