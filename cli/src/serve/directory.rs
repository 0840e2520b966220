//! Chooses the data directory of a node.
//!
//! Without `--data-dir`, it is a folder among the user's state files, as the XDG Base Directory Specification places them. Its
//! name has the node's name and client port, so the same command finds it again, and two nodes of one machine do not share it.

use std::env;
use std::path::PathBuf;

use broky_flags::serve::{NO_DATA_DIR, ServeArgs};
use broky_shell::exit::{CONFIG, fail};

/// The end of each error about the data directory.
pub(super) const CURES: &str =
    "Correct that, or name another folder with --data-dir. With --data-dir none, the node keeps nothing when it stops";
/// A file name has at most 255 bytes. The control log tells two names with the same beginning apart.
const NAME_CHARS_MAX: usize = 200;

/// The data directory of the node with this name. `None` for a throw-away node.
pub(super) fn choose(args: &ServeArgs, name: &str) -> anyhow::Result<Option<PathBuf>> {
    if args.data_dir.is_some() {
        return Ok(args.data_dir.clone().filter(|_| !is_turned_off(args)));
    }
    let states = state_home().map_err(|cause| fail(CONFIG, format!("there is no data directory: {cause}. {CURES}")))?;
    Ok(Some(states.join("broky").join(folder_name(name, args.listen.port()))))
}

pub(super) fn is_turned_off(args: &ServeArgs) -> bool {
    args.data_dir.as_ref().is_some_and(|directory| directory.as_os_str() == NO_DATA_DIR)
}

fn state_home() -> Result<PathBuf, String> {
    // A relative path would name another folder after a start from elsewhere.
    let absolute = |variable| env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    if let Some(states) = absolute("XDG_STATE_HOME") {
        return Ok(states);
    }
    let home = absolute("HOME").ok_or("neither XDG_STATE_HOME nor HOME is an absolute path")?;
    if !home.is_dir() {
        return Err(format!("the home folder {} does not exist", home.display()));
    }
    Ok(home.join(".local/state"))
}

fn folder_name(name: &str, port: u16) -> String {
    let plain = |it: char| if it.is_ascii_alphanumeric() || "-.".contains(it) { it } else { '_' };
    let name: String = name.chars().map(plain).take(NAME_CHARS_MAX).collect();
    format!("{name}-{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_name_gives_one_file_name() {
        assert_eq!(folder_name("web-1.example", 7400), "web-1.example-7400");
        assert_eq!(folder_name("../a b/ü", 7410), ".._a_b__-7410");
        assert!(folder_name(&"x".repeat(255), u16::MAX).len() <= 255);
    }
}
