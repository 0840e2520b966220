//! Tests of the lines that `sub` writes to stderr about its connection.

use crate::node::{ServedNode, free};
use crate::process::{Signal, until};

#[test]
fn subscriber_reports_that_it_is_active_and_at_which_node() {
    let node = ServedNode::start_with(&["--name", "nancy"]);
    let mut reader = node.run(&["sub", "log.*", "b"]);
    reader.until_said("broky: subscribed to 'log.*', 'b' at nancy\n");
    // After this line on stderr, `sub` must receive every matching message.
    node.push_lines("log.a", b"one\n");
    assert_eq!(reader.read_line(), "one\n");
    reader.end_by(Signal::TERM).with_code(0);
    node.stop();
}

#[test]
fn subscriber_reports_an_outage_and_its_end() {
    let address = free();
    let start = || ServedNode::start_with(&["--name", "nancy", "--listen", &address]);
    let node = start();
    let reader = node.subscribe(&[]);
    let mut quiet = node.subscribe(&["--quiet"]);
    // Only a message shows that the quiet subscriber has its confirmation.
    node.push_lines("k", b"one\n");
    assert_eq!(quiet.read_line(), "one\n");
    node.stop();
    reader.until_said("broky: no node answers, retrying");
    let node = start();
    until("its end is reported", || {
        let stderr = reader.stderr();
        let line = stderr.lines().find(|line| line.starts_with("broky: reconnected after "))?;
        assert!(line.ends_with(" s at nancy"), "{line}");
        Some(())
    });
    for reader in [&reader, &quiet] {
        reader.until_said("started anew");
        reader.signal(Signal::TERM);
    }
    reader.wait().with_code(0);
    assert_eq!(quiet.wait().with_code(0).stderr.lines().count(), 1);
    node.stop();
}
