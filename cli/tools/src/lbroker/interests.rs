//! The subscriptions of all connections.
//!
//! Connections with the same patterns share one *interest*. The gateway matches a topic and encodes a message once for
//! an interest, however many connections share it. So the cost of a message does not grow with connections times
//! patterns.
//!
//! A connection that has subscribed to a pattern several times must unsubscribe equally often.

use std::collections::{BTreeMap, HashMap};

use slab::Slab;

use super::fault::Fault;
use super::pattern::{PatternId, PatternSet};

/// Maximum number of different patterns on one connection.
pub(super) const PATTERNS_MAX: usize = 4_096;

/// The index of a client connection in the hub's table.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) struct ConnectionId(pub(super) usize);

/// Identifies an interest. The id can be reused after the last connection has left the interest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) struct InterestId(pub(super) usize);

/// The subscriptions of all connections.
#[derive(Default, Debug)]
pub(super) struct Interests {
    set: PatternSet,
    patterns: Slab<Pattern>,
    interests: Slab<Interest>,
    /// The interests by their patterns.
    by_patterns: HashMap<Box<[PatternId]>, InterestId>,
    subscribers: HashMap<ConnectionId, Subscriber>,
    changes: u64,
}

#[derive(Debug)]
struct Pattern {
    text: Box<str>,
    /// The interests with this pattern. Never empty.
    interests: Vec<InterestId>,
}

#[derive(Debug)]
struct Interest {
    /// The patterns to which each of `connections` subscribes. Sorted, and never empty.
    patterns: Box<[PatternId]>,
    /// The connections that subscribe to exactly these patterns. Never empty: the interest is deleted when its last
    /// connection leaves.
    connections: Vec<ConnectionId>,
}

/// A connection with subscriptions.
#[derive(Default, Debug)]
struct Subscriber {
    interest: Option<InterestId>,
    /// How often the connection has subscribed to each pattern.
    counts: BTreeMap<PatternId, u64>,
}

impl Interests {
    /// Adds a subscription.
    pub(super) fn subscribe(&mut self, connection: ConnectionId, pattern: &str) -> Result<(), Fault> {
        let known = self.set.id(pattern);
        let counts = &mut self.subscribers.entry(connection).or_default().counts;
        if let Some(count) = known.and_then(|id| counts.get_mut(&id)) {
            *count += 1;
            return Ok(());
        }
        if counts.len() == PATTERNS_MAX {
            return Err(Fault::TooManyPatterns { patterns_max: PATTERNS_MAX });
        }
        let id = known.unwrap_or_else(|| {
            let id = PatternId(self.patterns.insert(Pattern { text: pattern.into(), interests: Vec::new() }));
            self.set.insert(pattern, id);
            id
        });
        counts.insert(id, 1);
        self.change(connection);
        Ok(())
    }

    /// Removes a subscription, if there is one.
    pub(super) fn unsubscribe(&mut self, connection: ConnectionId, pattern: &str) {
        let Some(id) = self.set.id(pattern) else { return };
        let Some(subscriber) = self.subscribers.get_mut(&connection) else { return };
        let Some(count) = subscriber.counts.get_mut(&id) else { return };
        *count -= 1;
        if *count == 0 {
            subscriber.counts.remove(&id);
            self.change(connection);
        }
    }

    /// Removes all subscriptions of a connection.
    pub(super) fn remove(&mut self, connection: ConnectionId) {
        if let Some(Subscriber { interest: Some(interest), .. }) = self.subscribers.remove(&connection) {
            self.leave(connection, interest);
        }
    }

    /// The interests that match this topic, each of them once.
    pub(super) fn matching(&self, topic: &str) -> Box<[InterestId]> {
        let patterns = self.set.matches(topic).into_iter().filter_map(|id| self.patterns.get(id.0));
        let mut interests: Vec<_> = patterns.flat_map(|pattern| &pattern.interests).copied().collect();
        interests.sort_unstable();
        interests.dedup();
        interests.into()
    }

    /// Whether the connection gets the messages of this topic.
    pub(super) fn is_subscribed(&self, connection: ConnectionId, topic: &str) -> bool {
        let interest = self.subscribers.get(&connection).and_then(|subscriber| subscriber.interest);
        interest.is_some_and(|interest| self.matching(topic).contains(&interest))
    }

    /// The connections that share an interest.
    pub(super) fn connections(&self, interest: InterestId) -> &[ConnectionId] {
        self.interests.get(interest.0).map_or(&[], |interest| &interest.connections)
    }

    /// A version number of the interests. When it changes, cached results of [`Interests::matching`] are invalid.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    /// Regroups a connection after its patterns have changed. It leaves its old interest, and joins or creates the
    /// interest for its new set of patterns.
    fn change(&mut self, connection: ConnectionId) {
        let Some(Subscriber { interest: old, counts }) = self.subscribers.remove(&connection) else { return };
        // Join the new interest before leaving the old one. `leave` deletes patterns that belong to no interest any
        // more, and this connection may still need some of them.
        if !counts.is_empty() {
            let patterns: Vec<_> = counts.keys().copied().collect();
            let interest = Some(self.join(connection, &patterns));
            self.subscribers.insert(connection, Subscriber { interest, counts });
        }
        if let Some(old) = old {
            self.leave(connection, old);
        }
    }

    fn join(&mut self, connection: ConnectionId, patterns: &[PatternId]) -> InterestId {
        if let Some(id) = self.by_patterns.get(patterns).copied()
            && let Some(interest) = self.interests.get_mut(id.0)
        {
            interest.connections.push(connection);
            return id;
        }
        self.changes += 1;
        let id =
            InterestId(self.interests.insert(Interest { patterns: patterns.into(), connections: vec![connection] }));
        self.by_patterns.insert(patterns.into(), id);
        for pattern in patterns {
            if let Some(pattern) = self.patterns.get_mut(pattern.0) {
                pattern.interests.push(id);
            }
        }
        id
    }

    fn leave(&mut self, connection: ConnectionId, id: InterestId) {
        let Some(interest) = self.interests.get_mut(id.0) else { return };
        interest.connections.retain(|other| *other != connection);
        if !interest.connections.is_empty() {
            return;
        }
        self.changes += 1;
        let interest = self.interests.remove(id.0);
        self.by_patterns.remove(&interest.patterns);
        for id_of_pattern in interest.patterns {
            let Some(pattern) = self.patterns.get_mut(id_of_pattern.0) else { continue };
            pattern.interests.retain(|other| *other != id);
            if pattern.interests.is_empty() {
                self.set.remove(&pattern.text);
                self.patterns.remove(id_of_pattern.0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ConnectionId = ConnectionId(1);
    const TWO: ConnectionId = ConnectionId(2);

    /// The ids of the connections that would receive a message on `topic`. A connection that would receive it twice is
    /// listed twice.
    fn receivers(interests: &Interests, topic: &str) -> Vec<usize> {
        let matching = interests.matching(topic);
        let connections = matching.iter().flat_map(|interest| interests.connections(*interest));
        let mut all: Vec<_> = connections.map(|connection| connection.0).collect();
        all.sort_unstable();
        all
    }

    fn is_empty(interests: &Interests) -> bool {
        let Interests { patterns, interests, by_patterns, subscribers, .. } = interests;
        patterns.is_empty() && interests.is_empty() && by_patterns.is_empty() && subscribers.is_empty()
    }

    /// A connection gets one copy of a message, however many of its patterns match.
    #[test]
    fn message_reaches_each_connection_once() {
        let mut interests = Interests::default();
        for pattern in ["*", "a", "a*", "?b", "!system*"] {
            interests.subscribe(ONE, pattern).unwrap();
        }
        interests.subscribe(TWO, "a*").unwrap();
        assert_eq!(receivers(&interests, "ab"), [1, 2]);
        assert_eq!(receivers(&interests, "a"), [1]);
        assert_eq!(receivers(&interests, "!system/x"), [1]);
    }

    /// Subscribing twice needs unsubscribing twice. Unsubscribing an unknown pattern has
    /// no effect, and patterns with a common prefix are independent.
    #[test]
    fn two_subscriptions_need_two_unsubscriptions() {
        let mut interests = Interests::default();
        interests.subscribe(ONE, "a").unwrap();
        interests.subscribe(ONE, "a").unwrap();
        interests.subscribe(ONE, "ab").unwrap();
        interests.subscribe(TWO, "a").unwrap();
        interests.unsubscribe(ONE, "a");
        interests.unsubscribe(ONE, "unknown");
        assert_eq!(receivers(&interests, "a"), [1, 2]);
        interests.unsubscribe(ONE, "a");
        assert_eq!((receivers(&interests, "a"), receivers(&interests, "ab")), (vec![2], vec![1]));
        interests.unsubscribe(ONE, "a");
        interests.subscribe(ONE, "a").unwrap();
        assert_eq!(receivers(&interests, "a"), [1, 2]);
        interests.unsubscribe(ONE, "a");
        interests.unsubscribe(ONE, "ab");
        interests.unsubscribe(TWO, "a");
        assert!(is_empty(&interests));
    }

    /// Disconnected clients leave no state behind.
    #[test]
    fn connections_leave_nothing_behind() {
        let mut interests = Interests::default();
        for number in 0..1_000 {
            let connection = ConnectionId(number);
            interests.subscribe(connection, "common").unwrap();
            interests.subscribe(connection, &format!("own/{number}/*")).unwrap();
        }
        assert_eq!((receivers(&interests, "own/7/x"), receivers(&interests, "common").len()), (vec![7], 1_000));
        for number in 0..1_000 {
            interests.remove(ConnectionId(number));
        }
        assert!(is_empty(&interests));
    }

    #[test]
    fn connections_with_equal_patterns_share_an_interest() {
        let mut interests = Interests::default();
        for (connection, patterns) in [(ONE, ["a", "b"]), (TWO, ["b", "a"])] {
            for pattern in patterns {
                interests.subscribe(connection, pattern).unwrap();
            }
        }
        assert_eq!(interests.matching("a").len(), 1);
        let changes = interests.changes();
        interests.subscribe(ConnectionId(3), "a").unwrap();
        assert_ne!(interests.changes(), changes);
        let changes = interests.changes();
        interests.subscribe(ConnectionId(4), "a").unwrap();
        assert_eq!(interests.changes(), changes, "the interests are the same");
    }

    #[test]
    fn patterns_of_a_connection_are_limited() {
        let mut interests = Interests::default();
        for number in 0..PATTERNS_MAX {
            interests.subscribe(ONE, &number.to_string()).unwrap();
        }
        let refused = Err(Fault::TooManyPatterns { patterns_max: PATTERNS_MAX });
        assert_eq!(interests.subscribe(ONE, "more"), refused);
        assert_eq!(interests.subscribe(ONE, "7"), Ok(()));
        assert_eq!(interests.subscribe(TWO, "more"), Ok(()));
    }
}
