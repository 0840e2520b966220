//! Forming: how processes find one another, found one cluster, join it, and continue it after a lost majority.
//!
//! - [`seek`]: a process without a cluster looks for one, or founds one.
//! - [`directory`]: a process with a control log checks that `--join` means the same cluster.
//! - [`join`] and [`rejoin`]: a process registers in its generation.
//! - [`oldest`]: no process serves together with a release that is too old.
//! - [`watch`]: a process without a raft leader finds the later generation, or founds it. Any process looks for a [`split`].
//! - [`choice`]: an operator keeps one side of a split.
//! - [`founding`]: the promises that precede a raft group.
//! - [`meet`]: the description that processes exchange for all of this.

pub(crate) mod choice;
mod directory;
mod founding;
pub(crate) mod join;
mod meet;
mod oldest;
mod rejoin;
pub(crate) mod resolve;
mod rivals;
mod seek;
pub(crate) mod split;
pub(crate) mod succession;
mod waiting;
pub(crate) mod watch;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use broky_ring::state::UsedNumbers;

use self::oldest::OlderReleases;
use self::rivals::Rivals;
use self::seek::Search;
use self::split::Split;
use self::succession::Succession;
use crate::config::ControlConfig;
use crate::gossip::Gossip;
use crate::liveness::Monitor;
use crate::local_node::LocalNode;
use crate::peer::Peers;
use crate::raft::groups::Groups;
use crate::raft::types::RaftId;

/// This process's way into a cluster, and from one generation to the next.
pub(crate) struct Forming {
    config: Arc<ControlConfig>,
    node: Arc<LocalNode>,
    peers: Arc<Peers>,
    groups: Arc<Groups>,
    gossip: Arc<Gossip>,
    monitor: Arc<Monitor>,
    search: Search,
    succession: Succession,
    split: Split,
    rivals: Mutex<Rivals>,
    older_releases: OlderReleases,
    /// The highest numbers of the sides that an operator has given up in favour of this one.
    abandoned: Mutex<UsedNumbers>,
    /// The raft id of this process's next raft instance, once it has named one to a raft leader.
    unused_raft_id: Mutex<Option<RaftId>>,
    /// Set while a process that has found a control log has not looked for its replacement yet.
    is_returning: AtomicBool,
}

impl Forming {
    /// Call this after `groups` has opened the data directory.
    pub(crate) fn new(
        config: Arc<ControlConfig>,
        node: Arc<LocalNode>,
        peers: Arc<Peers>,
        groups: Arc<Groups>,
        gossip: Arc<Gossip>,
        monitor: Arc<Monitor>,
    ) -> Self {
        Self {
            search: Search::default(),
            succession: Succession::new(node.watch_map(), config.data_dir.as_deref()),
            split: Split::default(),
            rivals: Mutex::default(),
            older_releases: OlderReleases::default(),
            abandoned: Mutex::default(),
            unused_raft_id: Mutex::default(),
            is_returning: AtomicBool::new(groups.joined().is_some()),
            config,
            node,
            peers,
            groups,
            gossip,
            monitor,
        }
    }

    pub(crate) fn succession(&self) -> &Succession {
        &self.succession
    }
}
