//! Tests with a node whose published address leads to another cluster, as it can at the near end of a tunnel.

use crate::enqueue::{json, output};
use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{Process, command};

#[test]
fn commands_stay_in_the_given_cluster() {
    let local = ServedNode::start();
    let remote = ServedNode::start_with(&["--advertise", &local.address]);
    remote.run(&["enqueue", "mail", "--create"]).finish(b"a\nb\n").with_code(0);
    remote.push_lines("news", b"c\n");
    assert_eq!(output(&remote, "sub news --from earliest --until-end"), "c\n");

    let file = folder("tunnel").join("backup");
    let file = file.to_str().unwrap();
    remote.run(&["backup", file]).wait().with_code(0);
    remote.groups(&["delete", "mail"]).with_code(0);
    remote.run(&["restore", file]).wait().with_code(0);
    assert_eq!(json(&remote, "jobs mail --counts")["waiting"], 2);
    remote.run(&["bench", "--messages", "1", "--read-from", "leader"]).wait().with_code(1).saying("another cluster");

    assert!(!local.groups(&[]).with_code(0).text().contains("mail"));
    assert_eq!(output(&local, "sub * --from earliest --until-end"), "");
}

#[test]
fn admin_command_refuses_another_cluster_than_that_of_the_server_variable() {
    let local = ServedNode::start();
    let remote = ServedNode::start();
    local.groups(&["create", "mail", "--queue"]).with_code(0);
    let groups = |server: &ServedNode, args: &[&str]| {
        let mut groups = command(&[&["groups"], args].concat());
        Process::start(groups.env("BROKY_SERVER", &server.address).env("BROKY_ADMIN", &local.admin)).wait()
    };
    groups(&remote, &["delete", "mail"]).with_code(78).saying("another cluster");
    groups(&remote, &["show", "mail", "--admin", &local.admin]).with_code(0);
    groups(&local, &["delete", "mail"]).with_code(0);
}
