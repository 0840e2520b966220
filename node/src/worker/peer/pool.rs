//! Keeps connections to other nodes open for further calls: those to the coordinators of groups, and those of relays and histories.
//!
//! A new connection costs several times as much as a call. It also holds a port for a minute after its end, so a connection for each
//! call would use up a machine's ports at some hundred calls a second.
//!
//! The hard case is a connection that a cut or a slow upload blocks. A call then waits briefly, and dials a new one, which can take a
//! detour. Members do not use the pool, so that their acknowledgements never wait behind the uploads of other clients.
//! A relay or a history can carry much, so it gets a connection only while no other stream uses that.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atomic_refcell::AtomicRefCell;
use broky_proto::id::Member;
use broky_shard::ShardId;

use super::outbound::Connection;
use super::{Method, STREAMS_MAX};
use crate::threads::spawn;

/// The most calls on one connection. The peer may still count some streams that this side has just reset.
const CALLS_MAX: usize = STREAMS_MAX as usize * 3 / 4;
/// The most kept connections for the relays or histories of one callee. Each takes a place at that node's port, or at a detour.
const EXCLUSIVE_MAX: usize = 8;
/// A connection ends after one such period without a call. Until then it sends pings, which wake both nodes.
const IDLE_PERIOD: Duration = Duration::from_secs(3);

/// The connections of one worker to each worker of another process. Each is owned by its streams, and by the task [`keep`].
#[derive(Default)]
pub(super) struct Pool(AtomicRefCell<BTreeMap<Callee, Vec<Weak<Connection>>>>);

pub(super) type Callee = (Member, ShardId, Method);

impl Pool {
    /// The oldest working connection with room for a call. So the newer ones become idle after a burst.
    pub(super) fn find(&self, callee @ (.., method): Callee) -> Option<Arc<Connection>> {
        let calls_max = if method == Method::Consume { CALLS_MAX } else { 1 };
        let all = self.0.borrow();
        let with_room = all.get(&callee)?.iter().filter(|connection| connection.strong_count() <= calls_max);
        with_room.filter_map(Weak::upgrade).find(|connection| connection.takes_streams())
    }

    /// Gives no further calls to the present connections. When one is blocked, the others usually are too.
    pub(super) fn retire(&self, callee: Callee) {
        self.0.borrow_mut().remove(&callee);
    }

    pub(super) fn add(&self, callee @ (.., method): Callee, connection: &Arc<Connection>) {
        let mut all = self.0.borrow_mut();
        all.retain(|_, connections| {
            connections.retain(|connection| connection.strong_count() > 0);
            !connections.is_empty()
        });
        let kept = all.entry(callee).or_default();
        if method == Method::Consume || kept.len() < EXCLUSIVE_MAX {
            kept.push(Arc::downgrade(connection));
            spawn(keep(connection.clone()));
        }
    }
}

/// Owns a connection while it works and has calls.
async fn keep(connection: Arc<Connection>) {
    let mut latest_serial = None;
    while connection.takes_streams() {
        let is_unused = latest_serial.replace(connection.latest_serial()) == Some(connection.latest_serial());
        if is_unused && Arc::strong_count(&connection) == 1 {
            return;
        }
        tokio::time::sleep(IDLE_PERIOD).await;
    }
}
