//! Tells whether subscribers may be on their way from a dead node to another one.
//!
//! Such a subscriber is at no node, but it resumes at its position, and gets the messages that are pushed meanwhile. So a node
//! must not report that a request has no responder.

use std::time::Duration;

use broky_proto::time::Timestamp;

use crate::member::Member;

/// The clients of a process find another node within this time after its death.
const RECONNECT_MAX: Duration = Duration::from_secs(15);

/// Follows the living processes of a cluster.
#[derive(Default, Debug)]
pub struct Calm {
    living: Vec<Member>,
    disturbed_at: Option<Timestamp>,
}

impl Calm {
    /// Handles the living processes of a new map.
    pub fn handle_living(&mut self, now: Timestamp, living: Vec<Member>) {
        if self.living.iter().any(|member| !living.contains(member)) {
            self.disturb(now);
        }
        self.living = living;
    }

    /// Notes that clients may have lost their node.
    pub fn disturb(&mut self, now: Timestamp) {
        self.disturbed_at = Some(now);
    }

    /// Whether each subscriber is at one of the processes `asked`.
    #[must_use]
    pub fn covers_all(&self, now: Timestamp, asked: &[Member]) -> bool {
        self.living == asked && self.disturbed_at.is_none_or(|at| now.since(at) >= RECONNECT_MAX)
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn restart_disturbs_for_a_while_and_a_join_does_not() {
        let [a, b, later_b] = [(1, 1), (2, 2), (2, 3)]
            .map(|(node, number)| Member { node: NodeId(node), incarnation: Incarnation(number) });
        let now = Timestamp::default();
        let mut calm = Calm::default();
        calm.handle_living(now, vec![a]);
        calm.handle_living(now, vec![a, b]);
        assert!(calm.covers_all(now, &[a, b]));
        assert!(!calm.covers_all(now, &[a]));
        calm.handle_living(now, vec![a, later_b]);
        assert!(!calm.covers_all(now.plus(RECONNECT_MAX / 2), &[a, later_b]));
        assert!(calm.covers_all(now.plus(RECONNECT_MAX), &[a, later_b]));
    }
}
