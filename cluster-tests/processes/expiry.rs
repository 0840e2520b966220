//! Tests of messages with a time to live: `push --ttl`.

use crate::lines::sorted_lines;
use crate::node::ServedNode;
use crate::process::{run, until};

/// All messages that a new subscription gets, sorted, because different keys have no order.
fn messages(node: &ServedNode, from: &str) -> Vec<String> {
    let args = ["sub", "k*", "--quiet", "--from", from, "--until-end", "--server", &node.address];
    sorted_lines(&run(&args).with_code(0).text())
}

fn push(node: &ServedNode, flags: &[&str], line: &str) {
    node.run(&[&["push", "--quiet"], flags].concat()).finish(line.as_bytes()).with_code(0);
}

#[test]
fn group_hands_out_no_expired_message() {
    let node = ServedNode::start();
    let member = node.run(&["sub", "k*", "--group", "g", "--count", "1"]);
    member.until_said("subscribed to");
    push(&node, &["k0"], "first\n");
    assert_eq!(member.wait().with_code(0).stdout, b"first\n");
    push(&node, &["k1", "--ttl", "3s"], "short\n");
    push(&node, &["k2"], "unlimited\n");
    until("the message has expired", || (messages(&node, "earliest") == ["first", "unlimited"]).then_some(()));
    let member = node.run(&["sub", "k*", "--group", "g", "--count", "1"]);
    assert_eq!(member.wait().with_code(0).stdout, b"unlimited\n");
    until("the group shows the expired message", || {
        let shown = crate::process::run(&["groups", "show", "g", "--admin", &node.admin]).with_code(0).stdout;
        String::from_utf8(shown).unwrap().contains("expired=1").then_some(())
    });
    node.stop();
}

#[test]
fn expired_messages_and_values_are_not_delivered() {
    let node = ServedNode::start();
    push(&node, &["k1", "--ttl", "1s", "--retain"], "short\n");
    push(&node, &["k2", "--ttl", "1h", "--retain"], "long\n");
    push(&node, &["k3"], "unlimited\n");
    until("the first message has expired", || {
        (messages(&node, "earliest") == ["long", "unlimited"] && messages(&node, "latest") == ["long"]).then_some(())
    });
    node.stop();
}

#[test]
fn time_to_live_beyond_the_limit_is_refused() {
    let node = ServedNode::start();
    push(&node, &["k", "--ttl", "49d"], "long\n");
    let refused = node.run(&["push", "k", "--ttl", "100d"]).finish(b"");
    assert!(refused.code != Some(0) && refused.stderr.contains("49 days"), "{}", refused.stderr);
    node.stop();
}
