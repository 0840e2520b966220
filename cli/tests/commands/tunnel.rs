//! Tests with a node whose published address leads to another cluster, as it can at the near end of a tunnel.

use crate::enqueue::{json, output};
use crate::folder::folder;
use crate::node::ServedNode;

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
