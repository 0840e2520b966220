//! Liveness: heartbeats, and the decision that a process is dead or keeps stalling.

pub(crate) mod blocked_leader;
pub(crate) mod detector;
pub(crate) mod elections;
pub(crate) mod evidence;
pub(crate) mod heard;
pub(crate) mod heartbeat;
pub(crate) mod one_way;
pub(crate) mod pulse;
pub(crate) mod reach;
pub(crate) mod resignation;
pub(crate) mod stalls;
mod unheard;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use broky_proto::id::Member;
use broky_ring::reach::Reach;
use tokio::sync::watch;
use tokio::time::Instant;

use self::evidence::Evidence;
use self::one_way::Tests;
use self::stalls::Stalls;
use crate::config::ControlConfig;
use crate::gossip::Gossip;
use crate::local_node::LocalNode;
use crate::peer::Peers;
use crate::raft::groups::Groups;
use crate::timing;

/// Collects the signs of life of other processes, and acts on them.
pub(crate) struct Monitor {
    config: Arc<ControlConfig>,
    node: Arc<LocalNode>,
    peers: Arc<Peers>,
    groups: Arc<Groups>,
    gossip: Arc<Gossip>,
    evidence: Evidence,
    stalls: Arc<Stalls>,
    /// The reach of this process, while it is cut off.
    cut_off: watch::Sender<Option<Arc<Reach>>>,
    /// Since when the heartbeats of this process have had no answer.
    unanswered: Mutex<Option<Instant>>,
    /// Whether the latest heartbeat of this process had a [prompt](one_way::Fastest) answer.
    was_prompt: AtomicBool,
    tests: Tests,
    /// See [`Self::is_blocked`].
    is_blocked: AtomicBool,
    /// Whether only the empty echoes of this voter reach the raft leader.
    loses_large_echoes: AtomicBool,
}

impl Monitor {
    pub(crate) fn new(
        config: Arc<ControlConfig>,
        node: Arc<LocalNode>,
        peers: Arc<Peers>,
        groups: Arc<Groups>,
        gossip: Arc<Gossip>,
        evidence: Evidence,
    ) -> Self {
        Self {
            config,
            node,
            peers,
            groups,
            gossip,
            evidence,
            stalls: Arc::new(Stalls::new()),
            cut_off: watch::Sender::default(),
            unanswered: Mutex::default(),
            was_prompt: AtomicBool::new(false),
            tests: Tests::default(),
            is_blocked: AtomicBool::new(false),
            loses_large_echoes: AtomicBool::new(false),
        }
    }

    /// Whether this process is a raft leader at which the calls of most voters fail.
    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    pub(crate) fn watch_cut_off(&self) -> watch::Receiver<Option<Arc<Reach>>> {
        self.cut_off.subscribe()
    }

    pub(crate) fn stalls(&self) -> &Stalls {
        &self.stalls
    }

    pub(crate) fn evidence(&self) -> &Evidence {
        &self.evidence
    }

    /// Whether `member` is the raft leader, and has contacted this process within the last two raft heartbeat
    /// intervals.
    pub(crate) fn hears(&self, member: Member) -> bool {
        let Some(group) = self.groups.joined() else { return false };
        let leader = group.leader().and_then(|(_, peer)| self.node.node_called(&peer.name));
        let limit = self.peers.patience().limit_for_all(timing::RAFT_HEARTBEAT * 2);
        let is_fresh = group.leaderless().is_some_and(|time| time < limit);
        is_fresh && leader.is_some_and(|(leader, _)| leader == member)
    }
}
