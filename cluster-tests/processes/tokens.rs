//! Tests of users with several tokens, and of clients whose token file changes.

use crate::folder::replace;
use crate::node::ServedNode;
use crate::process::{Process, until};
use crate::tls::{Folder, assert_says};

/// A new token, and its hash as a TOML string.
fn new_token() -> (String, String) {
    let (token, line) = crate::tls::new_token();
    (token, line.trim().strip_prefix("token = ").unwrap().to_owned())
}

fn user_with(token: &str) -> String {
    format!("[users.app]\ntoken = {token}\npush = ['k']\nsubscribe = ['k']\ngroups = ['g']\n")
}

#[test]
fn rotation_of_a_token_ends_no_reader_and_rejects_no_push() {
    let folder = Folder::new();
    let (access, file) = (folder.file("access.toml"), folder.file("token"));
    let ((old, old_hash), (new, new_hash)) = (new_token(), new_token());
    replace(&access, user_with(&old_hash));
    replace(&file, &old);
    let node = ServedNode::start_with(&["--access", &access, "--workers", "4"]);
    let start = |args: &[&str]| node.run(&[args, &["--token-file", &file]].concat());
    let mut readers = [start(&["sub", "k", "--from", "earliest"]), start(&["sub", "k", "--group", "g"])];
    node.until_members(1);
    let mut pusher = start(&["push", "k"]);
    let mut pushed = 0;
    let mut pass_on = || {
        pushed += 1;
        let line = format!("{pushed}\n");
        pusher.write(line.as_bytes());
        for reader in &mut readers {
            // A member may get a message twice when its connection breaks.
            until("the line arrives", || (reader.read_line() == line).then_some(()));
        }
    };
    pass_on();
    replace(&access, user_with(&format!("[{old_hash}, {new_hash}]")));
    replace(&file, &new);
    start(&["sub", "k", "--until-end"]).wait().with_code(0);
    pass_on();
    let mut stale = Process::start(node.command(&["sub", "k"]).env("BROKY_TOKEN", &old));
    stale.until_said("subscribed to");
    replace(&access, user_with(&new_hash));
    until("the old token is revoked", || {
        pass_on();
        (!stale.is_running()).then_some(())
    });
    assert_says(&stale.wait(), "no user has this token");
    pass_on();
    let summary = pusher.finish(b"").with_code(0).stderr;
    assert!(summary.contains(&format!("{pushed} committed")), "{summary}");
}

#[test]
fn access_file_may_be_utf16_and_names_the_cure_for_two_token_lines() {
    let folder = Folder::new();
    let (access, (_, hash)) = (folder.file("access.toml"), new_token());
    let text = format!("\u{feff}{}", user_with(&hash).replace('\n', "\r\n"));
    replace(&access, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    let node = ServedNode::start_with(&["--access", &access]);
    replace(&access, format!("{}token = {hash}\n", user_with(&hash)));
    node.process.until_said("as one list");
}
