//! Cluster events, such as the death of a node or a change of leaders. The status page shows them, and programs can
//! subscribe to them as messages.
//!
//! Every node derives the events from the differences between successive cluster maps, and keeps the latest events. One
//! node also publishes them as messages: the leader of the vbucket that these messages belong to.
//!
//! That leader may die before it publishes an event, and the event may even be its own death. So every node keeps the
//! events that the leader may not have published yet, and a new leader publishes them. When two nodes publish the same
//! event, the two messages have the same event id.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use broky_proto::id::{Epoch, Member, Token};
use broky_proto::system::EVENTS;
use broky_proto::v1::{Message, PushRequest};
use broky_ring::map::{ClusterMap, Liveness};
use prost::Message as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::unix_seconds;
use crate::admin::Admin;
use crate::worker::ToWorker;

/// All events have this key_partition. So they go to one vbucket, which keeps them in order.
const KEY_PARTITION: &[u8] = EVENTS.as_bytes();
/// The journal merges the leader changes of this time. The status page joins events that are up to 10 s apart, so it
/// shows a longer move as one line too.
const MOVE_SECONDS: f64 = 8.0;

/// An event of the cluster or of one node.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct Event {
    /// Identifies the event. When an event is published twice, both messages have the same id.
    id: String,
    /// When the event was noticed, in seconds since the Unix epoch.
    pub(crate) time: f64,
    /// The name of the node that the event is about. For a subscriber that missed messages, it is the subscriber's
    /// node.
    node: String,
    #[serde(flatten)]
    kind: Kind,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub(crate) enum Kind {
    /// A process registered: a new node, or one that was started again.
    NodeJoined,
    /// The node was declared dead.
    NodeDied,
    /// A node that was declared dead is alive again.
    NodeReturned,
    /// The node keeps stalling, so commits no longer wait for it.
    NodeSetAside,
    /// A node that was set aside takes its full part again.
    NodeReinstated,
    /// An operator drains the node: its replicas are being moved to other nodes.
    NodeDraining,
    /// An operator removed the node from the cluster.
    NodeForgotten,
    /// The node now leads vbuckets that it did not lead before.
    LeaderChanged { vbuckets: usize },
    /// Vbuckets that the node led have no leader now.
    LeaderLost { vbuckets: usize },
    /// A subscriber of the node missed messages, and got a gap notice instead.
    SubscriberMissed { subscriber: String, messages: u64 },
    /// The node removes a follower from the ISR of vbuckets that it leads.
    FollowerLeft { follower: String, reason: String, vbuckets: usize },
    /// Vbuckets that the node leads had no complete copy. `vbuckets` continue from their best copy, with these messages
    /// and values. `empty_vbuckets` had no copy at all.
    Recovered { vbuckets: u64, empty_vbuckets: u64, messages: u64, values: u64 },
}

impl Kind {
    fn name(&self) -> &'static str {
        match self {
            Self::NodeJoined => "node-joined",
            Self::NodeDied => "node-died",
            Self::NodeReturned => "node-returned",
            Self::NodeSetAside => "node-set-aside",
            Self::NodeReinstated => "node-reinstated",
            Self::NodeDraining => "node-draining",
            Self::NodeForgotten => "node-forgotten",
            Self::LeaderChanged { .. } => "leader-changed",
            Self::LeaderLost { .. } => "leader-lost",
            Self::SubscriberMissed { .. } => "subscriber-missed",
            Self::FollowerLeft { .. } => "follower-left",
            Self::Recovered { .. } => "recovered",
        }
    }
}

impl Event {
    pub(crate) fn new(node: &str, kind: Kind) -> Self {
        let time = unix_seconds();
        Self { id: format!("{node}/{time}"), time, node: node.to_owned(), kind }
    }

    /// Whether every node derives this event from the cluster map. If not, only the node where the event happened knows
    /// it.
    pub(crate) fn is_of_cluster(&self) -> bool {
        !matches!(self.kind, Kind::SubscriberMissed { .. } | Kind::FollowerLeft { .. } | Kind::Recovered { .. })
    }

    /// Whether a node reports this event in `NodeOverview::events`, and not in `more_events`.
    pub(crate) fn is_miss(&self) -> bool {
        matches!(self.kind, Kind::SubscriberMissed { .. })
    }

    /// Adds this event to an earlier one of the same move, node and kind, and returns true if there is one. A move changes
    /// leaders in many small steps, whose events would otherwise displace all others. `events` is oldest first.
    pub(super) fn merge_into(&self, events: &mut VecDeque<Self>) -> bool {
        let is_of_move = |event: &&mut Self| {
            matches!(event.kind, Kind::LeaderChanged { .. } | Kind::LeaderLost { .. })
                && self.time - event.time <= MOVE_SECONDS
        };
        for earlier in events.iter_mut().rev().take_while(is_of_move).filter(|event| event.node == self.node) {
            if let (Kind::LeaderChanged { vbuckets: sum }, Kind::LeaderChanged { vbuckets })
            | (Kind::LeaderLost { vbuckets: sum }, Kind::LeaderLost { vbuckets }) = (&mut earlier.kind, &self.kind)
            {
                *sum += vbuckets;
                return true;
            }
        }
        false
    }

    /// The push request that publishes the event as a message. Its producer id is a hash of the event's id, and its
    /// sequence number is 1. When several nodes publish the same event, the leader sees these pushes as retries of one
    /// producer, and stores only one.
    fn to_push(&self) -> PushRequest {
        let mut hasher = DefaultHasher::new();
        self.id.hash(&mut hasher);
        let message = Message {
            key: format!("{EVENTS}/{}", self.kind.name()).into(),
            key_partition: KEY_PARTITION.into(),
            payload: serde_json::to_vec(self).unwrap_or_default().into(),
            ..Message::default()
        };
        // `max(1)` avoids the producer id 0, which turns deduplication off.
        PushRequest {
            messages: vec![message],
            producer_id: hasher.finish().max(1),
            sequence: 1,
            ..PushRequest::default()
        }
    }
}

/// Reads a list of events, and skips the kinds that only a newer release knows.
pub(crate) fn known_events<'de, D: Deserializer<'de>>(list: D) -> Result<Vec<Event>, D::Error> {
    let all = Vec::<serde_json::Value>::deserialize(list)?;
    Ok(all.into_iter().filter_map(|event| serde_json::from_value(event).ok()).collect())
}

impl Admin {
    /// Notes and publishes that this node removes a follower from ISRs.
    pub(crate) fn announce_follower_left(&self, follower: String, reason: &str, vbuckets: usize) {
        self.announce(Kind::FollowerLeft { follower, reason: reason.to_owned(), vbuckets });
    }

    /// Notes and publishes an event that only this node knows.
    pub(super) fn announce(&self, kind: Kind) {
        let event = Event::new(&self.name, kind);
        publish(self, &event);
        self.journal.note(event);
    }
}

/// The events that explain the differences between the cluster map `old` and the newer map `new`.
pub(crate) fn between(old: &ClusterMap, new: &ClusterMap) -> Vec<Event> {
    let mut events = Vec::new();
    let time = unix_seconds();
    // An event's id must be the same on all nodes, so that duplicates can be detected. So the `version` in the id comes
    // from the change itself: a node's incarnation or version, or a leader epoch. The map's own version would differ: a
    // node that skips map 7 first sees its changes in map 8.
    let mut add = |node: &str, version: u64, kind: Kind| {
        let id = format!("{}/{node}/{version}", kind.name());
        events.push(Event { id, time, node: node.to_owned(), kind });
    };
    for (id, node) in new.nodes() {
        let before = old.node(id);
        let mut add = |kind| {
            let version = if kind == Kind::NodeJoined { node.incarnation.0 } else { node.version.0 };
            add(&node.name, version, kind);
        };
        let is_alive = node.liveness == Liveness::Alive;
        match before {
            None => add(Kind::NodeJoined),
            Some(before) if before.incarnation != node.incarnation => add(Kind::NodeJoined),
            Some(before) if before.liveness == Liveness::Alive && !is_alive => add(Kind::NodeDied),
            Some(before) if before.liveness != Liveness::Alive && is_alive => add(Kind::NodeReturned),
            Some(_) => {}
        }
        if node.is_draining && !before.is_some_and(|before| before.is_draining) {
            add(Kind::NodeDraining);
        }
        let member = Some(Member { node: id, incarnation: node.incarnation });
        match (old.aside() == member, new.aside() == member) {
            (false, true) => add(Kind::NodeSetAside),
            (true, false) if is_alive => add(Kind::NodeReinstated),
            _ => {}
        }
    }
    for (_, node) in old.nodes().filter(|(id, _)| new.node(*id).is_none()) {
        add(&node.name, node.version.0, Kind::NodeForgotten);
    }
    // Count the leader changes per process. The key `(true, process)` is for vbuckets that the process now leads.
    // `(false, process)` is for vbuckets that it led and that now have no leader. The value is the number of these
    // vbuckets and their highest epoch.
    let mut changed: BTreeMap<(bool, Member), (usize, Epoch)> = BTreeMap::new();
    for ((_, before), (_, now)) in old.vbuckets().zip(new.vbuckets()) {
        let change = match (before.leader, now.leader) {
            (before, Some(leader)) if before.is_none_or(|before| before.node != leader.node) => (true, leader),
            (Some(before), None) => (false, before),
            _ => continue,
        };
        let (vbuckets, epoch) = changed.entry(change).or_default();
        *vbuckets += 1;
        *epoch = now.epoch.max(*epoch);
    }
    for ((is_led, leader), (vbuckets, epoch)) in changed {
        let node = new.node(leader.node).or_else(|| old.node(leader.node));
        let kind = if is_led { Kind::LeaderChanged { vbuckets } } else { Kind::LeaderLost { vbuckets } };
        add(node.map_or("?", |node| &node.name), epoch.0, kind);
    }
    events
}

/// Publishes an event as a message.
fn publish(admin: &Admin, event: &Event) {
    if admin.config.publishes_events
        && let Some(inbox) = admin.workers.inboxes().first()
    {
        // The send fails only when the node stops. The event is not published then.
        let _ = inbox.send(ToWorker::Publish(event.to_push().encode_to_vec().into()));
    }
}

/// Events that this node keeps in case their publisher dies before it publishes them. The publisher is the leader of
/// the vbucket that stores all events. If this node becomes that leader, it publishes the kept events.
#[derive(Default)]
struct Unpublished {
    /// Oldest first.
    events: VecDeque<Event>,
}

/// How long a node keeps an event that another node should publish. This is long enough to notice that the other node
/// has died, and to publish the event in its place.
const PUBLISHED_WITHIN_SECONDS: f64 = 10.0;
/// How many unpublished events a node keeps. When there are more, it drops the oldest.
const UNPUBLISHED_MAX: usize = 1_000;

impl Unpublished {
    /// Adds the events of a new cluster map. Returns the events that this node must publish.
    ///
    /// `leader` is the current leader of the vbucket that stores all events. `me` is this process.
    fn take(&mut self, events: Vec<Event>, leader: Option<Member>, me: Option<Member>) -> VecDeque<Event> {
        self.events.extend(events);
        match leader {
            Some(_) if leader == me => return std::mem::take(&mut self.events),
            Some(_) => {
                let now = unix_seconds();
                self.events.retain(|event| now - event.time < PUBLISHED_WITHIN_SECONDS);
            }
            None => {}
        }
        self.events.drain(..self.events.len().saturating_sub(UNPUBLISHED_MAX));
        VecDeque::new()
    }
}

/// Derives the events from each change of the cluster map. Ends when the control plane ends.
pub(crate) async fn keep_watching(admin: std::sync::Arc<Admin>) {
    let mut maps = admin.control.map();
    let mut known = maps.borrow_and_update().clone();
    let mut unpublished = Unpublished::default();
    while maps.changed().await.is_ok() {
        let newest = maps.borrow_and_update().clone();
        // Derive no events when the previous map has no vbuckets yet. Compared with such an initial map, every node
        // would appear to have just joined.
        let events = if known.vbuckets().next().is_some() { between(&known, &newest) } else { Vec::new() };
        events.iter().for_each(|event| admin.journal.note(event.clone()));
        let count = newest.vbucket_count();
        let vbucket = count.and_then(|count| newest.vbucket(count.vbucket_of(Token::of(KEY_PARTITION, b""))));
        let leader = vbucket.and_then(|vbucket| vbucket.leader);
        for event in unpublished.take(events, leader, admin.control.me()) {
            publish(&admin, &event);
        }
        known = newest;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::num::NonZeroU16;

    use broky_proto::id::{ClusterId, Incarnation, NodeId, VBucketCount};
    use broky_ring::command::Command;
    use broky_ring::member::{Addresses, BootId, Copies, LogIndex, Zone};
    use broky_ring::state::ClusterState;

    use super::*;

    #[test]
    fn event_has_the_same_id_when_a_node_skips_maps() {
        let mut state = ClusterState::new();
        let register = |name: &str| Command::Register {
            name: name.to_owned(),
            boot: BootId([name.as_bytes()[0]; 16]),
            addresses: Addresses::default(),
            zone: Zone(name.to_owned()),
        };
        let found = Command::Found {
            cluster: ClusterId([7; 16]),
            vbuckets: VBucketCount::DEFAULT,
            shards: NonZeroU16::MIN,
            copies: Copies::DEFAULT,
            expect: 2,
        };
        let mut maps = vec![state.map().clone()];
        let mut apply = |command| {
            state.apply(LogIndex(maps.len() as u64), command);
            maps.push(state.map().clone());
        };
        [found, register("a"), register("b")].into_iter().for_each(&mut apply);
        apply(Command::Drain { node: NodeId(1), force: true });
        let ids = |events: Vec<Event>| {
            let of_nodes = events.into_iter().filter(|event| event.kind.name().starts_with("node-"));
            of_nodes.map(|event| event.id).collect::<BTreeSet<_>>()
        };
        let one_by_one = ids(maps.windows(2).flat_map(|maps| between(&maps[0], &maps[1])).collect());
        assert_eq!(one_by_one.len(), 3, "{one_by_one:?}");
        assert_eq!(ids(between(&maps[0], &maps[maps.len() - 1])), one_by_one);
    }

    #[test]
    fn steps_of_a_move_do_not_displace_other_events() {
        let journal = crate::admin::Journal::default();
        let step = |node| journal.note(Event::new(node, Kind::LeaderChanged { vbuckets: 2 }));
        step("a");
        journal.note(Event::new("c", Kind::NodeDied));
        ["a", "b"].repeat(100).into_iter().for_each(step);
        let kinds: Vec<_> = journal.cluster.lock().unwrap().iter().map(|event| event.kind.clone()).collect();
        let changed = |vbuckets| Kind::LeaderChanged { vbuckets };
        assert_eq!(kinds, [changed(2), Kind::NodeDied, changed(200), changed(200)]);
    }

    #[test]
    fn report_with_an_unknown_kind_of_event_is_readable() {
        let known = Event::new("a", Kind::NodeDied);
        let unknown = serde_json::json!({"event": "unheard-of", "id": "1", "time": 1.0, "node": "a"});
        let report = serde_json::json!({"more_events": [unknown, known]});
        let report: crate::admin::json::NodeOverview = serde_json::from_value(report).unwrap();
        assert_eq!(report.more_events.into_iter().map(|event| event.kind).collect::<Vec<_>>(), [known.kind]);
    }

    #[test]
    fn new_leader_publishes_the_events_that_the_former_one_may_not_have_published() {
        let [me, other] = [1, 2].map(|node| Some(Member { node: NodeId(node), incarnation: Incarnation(1) }));
        let event = |node: &str| Event::new(node, Kind::NodeDied);
        let mut old = event("old");
        old.time -= PUBLISHED_WITHIN_SECONDS;
        let mut unpublished = Unpublished::default();
        assert!(unpublished.take(vec![old, event("a")], other, me).is_empty());
        assert!(unpublished.take(vec![event("b")], None, me).is_empty());
        let names = |events: VecDeque<Event>| events.into_iter().map(|event| event.node).collect::<Vec<_>>();
        assert_eq!(names(unpublished.take(vec![event("c")], me, me)), ["a", "b", "c"]);
        assert_eq!(names(unpublished.take(vec![event("d")], me, me)), ["d"]);
        for _ in 0..=UNPUBLISHED_MAX {
            assert!(unpublished.take(vec![event("e")], None, me).is_empty());
        }
        assert_eq!(unpublished.take(Vec::new(), me, me).len(), UNPUBLISHED_MAX);
    }
}
