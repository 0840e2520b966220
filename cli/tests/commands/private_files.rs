//! Tests of the files that commands write and restore: links, permissions, and the contents of a backup.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

use broky_net::tls::NodeTls;

use crate::admin::get;
use crate::folder::{folder, names};
use crate::node::ServedNode;
use crate::process::{Process, command, command_after, run, until};
use crate::tls::{Folder, new_token};

#[test]
fn replaced_file_stays_private_and_keeps_its_link() {
    let node = ServedNode::start();
    for writer in [&["backup"][..], &["push", "k", "--failed"]] {
        let folder = folder("replaced");
        let link = folder.join("link");
        let target = folder.join("target");
        fs::write(&target, "old").unwrap();
        fs::set_permissions(&target, Permissions::from_mode(0o600)).unwrap();
        symlink("target", &link).unwrap();
        node.run(&[writer, &[link.to_str().unwrap()]].concat()).finish(b"").with_code(0);
        assert!(link.is_symlink() && fs::read(&target).unwrap() != b"old", "{writer:?}");
        assert_eq!(fs::metadata(&target).unwrap().mode() & 0o777, 0o600);
        assert_eq!(names(&folder), ["link", "target"]);
    }
}

#[test]
fn failed_messages_replace_no_socket() {
    let node = ServedNode::start();
    let socket = folder("socket").join("s");
    let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    node.run(&["push", "k", "--failed", socket.to_str().unwrap()]).finish(b"").with_code(74).saying("no regular file");
}

#[test]
fn backup_has_the_kafka_positions_that_its_user_may_read() {
    let folder = Folder::new();
    let [access, file] = ["access.toml", "backup"].map(|name| folder.file(name));
    let (admin, admin_line) = new_token();
    let (reader, reader_line) = new_token();
    let rights = "subscribe = ['*', '!system/group/*']";
    fs::write(&access, format!("[users.ops]\n{admin_line}admin = true\n[users.reader]\n{reader_line}{rights}\n"))
        .unwrap();
    let source = ServedNode::start_with(&["--access", &access]);
    let run_as = |token: &str, args: &[&str], input: &[u8]| {
        Process::start(source.command(args).env("BROKY_TOKEN", token)).finish(input).with_code(0)
    };
    run_as(&admin, &["push", "!system/kafka/k/t/0", "--partition", "t/0", "--retain"], b"next=7\n");
    run_as(&reader, &["backup", &file], b"").saying("lacks its positions");
    run_as(&admin, &["backup", &file], b"");
    let target = ServedNode::start();
    target.run(&["restore", &file]).wait().with_code(0);
    assert_eq!(target.values("!system/kafka/*", "%k %p"), ["!system/kafka/k/t/0 next=7"]);
}

#[test]
fn saved_file_is_served_only_to_the_holder_of_a_certificate() {
    let data = folder("saved");
    let node = ServedNode::start_with(&["--data-dir", data.to_str().unwrap(), "--save-on-stop"]);
    node.run(&["push", "price", "--retain"]).finish(b"17\n").with_code(0);
    node.stop();
    let saved = data.join("saved.bin");
    let tls = Folder::new();
    let [ca, certificate, key] = ["ca.pem", "n1.pem", "n1.key"].map(|name| tls.file(name).into());
    let view = broky_node::serve_saved_file(&saved, NodeTls::new(ca, certificate, key).unwrap()).unwrap();
    let read = ["sub", "price", "--from", "latest", "--until-end", "--server", &view.client_address().to_string()];
    run(&read).with_code(69).saying("requires TLS");
    let anonymous = Process::start(command(&read).env("BROKY_TLS_CA", tls.file("ca.pem"))).wait();
    crate::tls::assert_says(&anonymous, "no identity");
    assert_eq!(get(view.admin_address(), "/groups"), "");
    let peer = ServedNode::spawn(&crate::node::lone_node(&["--name", "b", "--join", &view.peer_address().to_string()]));
    until("the peer is refused", || peer.stderr().contains("requires TLS").then_some(()));
    view.stop();

    let target = ServedNode::start();
    let temporary = folder("temporary");
    Process::start(target.command(&["restore", saved.to_str().unwrap()]).env("TMPDIR", &temporary)).wait().with_code(0);
    assert_eq!(target.values("price", "%p"), ["17"]);
    assert!(names(&temporary).is_empty());
}

#[test]
fn file_behind_stderr_is_not_replaced() {
    let node = ServedNode::start();
    let log = folder("own-output").join("log");
    fs::write(&log, "earlier\n").unwrap();
    let setup = format!("exec 2>>{}", log.display());
    let mut push = command_after(&setup, &["push", "k", "--failed", "/dev/stderr", "--server", &node.address]);
    assert_ne!(Process::start(&mut push).finish(b"1\n").code, Some(0));
    let text = fs::read_to_string(log).unwrap();
    assert!(text.starts_with("earlier\n") && text.contains("own output"), "{text}");
}
