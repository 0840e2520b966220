//! Tests of `--version` for the tools.

use std::process::Command;

use crate::folder::folder;
use crate::process::{Process, command, run};

#[test]
fn every_tool_prints_the_version_also_through_its_link() {
    let links = folder("tool-versions");
    run(&["tools", "link", links.to_str().unwrap()]).with_code(0);
    let direct = ["pubmsg", "submsg", "filebus", "lbroker", "fanout", "kafka"].map(|tool| (command(&[tool]), "-V"));
    let linked = links.read_dir().unwrap().map(|link| (Command::new(link.unwrap().path()), "--version"));
    for (mut tool, flag) in direct.into_iter().chain(linked) {
        let said = Process::start(tool.arg(flag)).wait().with_code(0).stdout;
        assert!(said.ends_with(concat!(" ", env!("CARGO_PKG_VERSION"), "\n").as_bytes()), "{tool:?}");
    }
}
