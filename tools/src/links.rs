//! `broky tools link DIR`: creates symbolic links to the `broky` binary. Each link has the name of a tool that broky
//! replaces. When started through such a link, broky acts as that tool.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use broky_command::exit::{IO_ERROR, OrExit as _};
use broky_command::stdio::print;

/// The names of the programs that broky replaces, each with its `broky` subcommand.
const NAMES: [(&str, &str); 6] = [
    ("pubmsg", "pubmsg"),
    ("submsg", "submsg"),
    ("filebus", "filebus"),
    ("pipebus", "filebus"),
    ("lbroker", "lbroker"),
    ("fanout", "fanout"),
];

#[derive(Debug, clap::Args)]
pub struct ToolsArgs {
    #[command(subcommand)]
    action: ToolsAction,
}

#[derive(Debug, clap::Subcommand)]
enum ToolsAction {
    /// Link the tools into a folder: pubmsg, submsg, filebus, pipebus, lbroker, fanout.
    Link {
        /// The folder, such as /usr/local/bin.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
}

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

/// The `broky` subcommand to run when the binary is started under the path `program`. `None` if the file name is not
/// the name of a tool.
///
/// ```
/// use std::ffi::OsString;
///
/// assert_eq!(broky_tools::command_of(&OsString::from("/usr/bin/pipebus")), Some("filebus"));
/// assert_eq!(broky_tools::command_of(&OsString::from("broky")), None);
/// ```
#[must_use]
pub fn command_of(program: &OsString) -> Option<&'static str> {
    let name = Path::new(program).file_name().and_then(OsStr::to_str)?;
    NAMES.iter().find(|(link, _)| *link == name).map(|(_, command)| *command)
}
