//! A node into which sources copy, and a subscriber that checks the copied records.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use broky_cluster_tests::launch::Child;

use super::mock::Kafka;
use crate::node::ServedNode;
use crate::process::{DEADLINE, Process, Signal};

pub(super) struct Target {
    pub(super) node: ServedNode,
    _subscriber: Child,
    lines: Receiver<String>,
}

impl Target {
    /// Starts a node, and a subscriber that prints each payload.
    pub(super) fn start() -> Self {
        Self::start_with(ServedNode::start(), "%p")
    }

    /// Starts a subscriber that prints each message as a line with these fields.
    pub(super) fn start_with(node: ServedNode, fields: &str) -> Self {
        let mut command = node.command(&["sub", "--from", "earliest", "--quiet", "--format", &format!(r"{fields}\n")]);
        let mut subscriber = Child::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped())).unwrap();
        let stdout = BufReader::new(subscriber.0.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { node, _subscriber: subscriber, lines }
    }

    /// Starts a source for the topic `t`.
    pub(super) fn source(&self, kafka: &Kafka) -> Process {
        self.source_with(kafka, "t", &[])
    }

    pub(super) fn source_with(&self, kafka: &Kafka, topic: &str, flags: &[&str]) -> Process {
        Process::start(self.command(&kafka.address(0), topic).args(flags))
    }

    /// A `broky kafka` that copies a topic from its first record.
    pub(super) fn command(&self, brokers: &str, topic: &str) -> Command {
        self.node.command(&["kafka", "--topic", topic, "--from", "earliest", "--kafka", brokers])
    }

    /// Fails unless these are the next messages.
    #[track_caller]
    pub(super) fn expect(&self, lines: &[impl AsRef<str>]) {
        for line in lines {
            assert_eq!(self.lines.recv_timeout(DEADLINE).as_deref(), Ok(line.as_ref()));
        }
    }

    /// Fails unless these are the next messages, in any order.
    #[track_caller]
    pub(super) fn expect_unordered(&self, lines: &[impl AsRef<str>]) {
        let mut expected: Vec<&str> = lines.iter().map(AsRef::as_ref).collect();
        let mut arrived: Vec<String> = lines.iter().map_while(|_| self.lines.recv_timeout(DEADLINE).ok()).collect();
        expected.sort_unstable();
        arrived.sort_unstable();
        assert_eq!(arrived, expected);
    }

    /// Fails unless the source still copies the topic `t`, and has repeated no record.
    #[track_caller]
    pub(super) fn expect_only_new_records(&self, kafka: &Kafka) {
        for value in ["last but one", "last"] {
            kafka.append(&[value]);
            self.expect(&[value]);
        }
    }
}

/// The values `{name}0`, `{name}1` and so on.
pub(super) fn values(name: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{name}{number}")).collect()
}

/// Ends a source with SIGTERM, and returns its stderr.
pub(super) fn terminate(source: Process) -> String {
    source.end_by(Signal::TERM).with_code(0).stderr
}
