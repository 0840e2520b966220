//! The one door through which clients reach a worker, whatever their protocol.
//!
//! A gateway gets a [`Connection`](super::Connection) from its worker, and a [`Session`] for the user of each call. It
//! translates bytes, and holds no rule. The session applies all guards:
//!
//! | call | guards |
//! |---|---|
//! | [`Session::push`], [`Session::push_one`] | push permissions, the user's rate limit, the bounds of requests in flight |
//! | [`Session::subscribe`] | subscribe permissions, the size of requests, the time limits for the start |
//! | [`Session::value`] | subscribe permissions, the size of the key, the time limit of a read |
//! | [`Session::join`], [`Session::jobs`], [`Session::change`] | permissions for the patterns, the group and its dead letters, the bounds of the call's queues |
//! | [`Session::await_reply`] | the room for the reply, the time limit for the start of the inbox |
//! | [`Session::copies`] | subscribe permissions, the permissions for the group, the size of a page |
//! | [`Session::mqtt`] | permissions for each packet, the user's rate limit, the bounds of the crate `mqtt` |
//! | [`Session::arrival`] | the bounds of partly received requests; a gateway must report what it buffers |
//! | [`Session::account`] | the limits of all other memory; a gateway must charge what it keeps |
//!
//! Each call ends when its signed token expires ([`CallEnd`]), or when the node [cannot serve](super::service) it.
//!
//! A session *pulls* requests from its gateway. While a guard says to wait, the session does not pull, and the
//! transport's flow control stops the client.
//!
//! **Invariant:** the type `Worker` is private to the module `worker`, so a gateway cannot bypass the session.

mod arrival;
mod ask;
mod chaos;
mod copies;
mod end;
mod join;
mod leave;
mod mqtt;
mod pace;
mod push;
mod read;
mod reply;
mod silent;
mod single;
mod subscribe;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use broky_proto::error::Refusal;
use broky_proto::id::VBucketCount;
use broky_proto::v1::TopologyResponse;
use broky_ring::level::Level;
use bytes::Bytes;
use futures_util::Stream;
use tokio::sync::watch;

pub(crate) use self::arrival::Arrival;
pub(super) use self::chaos::note_push;
pub(crate) use self::copies::CopiesAsked;
pub(crate) use self::end::CallEnd;
pub(crate) use self::join::Membership;
pub(crate) use self::leave::Leave;
pub(crate) use self::mqtt::MqttCall;
pub(crate) use self::push::PushCall;
pub(crate) use self::single::PushTurn;
pub(crate) use self::subscribe::SubscribeCall;
use super::connection::ConnectionId;
use super::{Gauge, Turn, Worker};
use crate::access::{CountedConnection, User};
use crate::memory::account::{Account, Charge};

/// The encoded requests of one call, as a gateway receives them. An error ends the call.
pub(crate) trait Requests: Stream<Item = Result<Bytes, Refusal>> + Unpin + Send + 'static {}

impl<S: Stream<Item = Result<Bytes, Refusal>> + Unpin + Send + 'static> Requests for S {}

/// An identified user on one connection of a worker.
#[derive(Clone)]
pub(crate) struct Session {
    worker: Arc<Worker>,
    connection: ConnectionId,
    gauge: Arc<Gauge>,
    user: Arc<User>,
    _held: Arc<Admitted>,
}

/// The share of a call in the limits of its node and of its user.
type Admitted = (Charge, Option<Arc<CountedConnection>>);

impl Session {
    pub(super) fn new(
        worker: Arc<Worker>,
        connection: ConnectionId,
        gauge: Arc<Gauge>,
        user: Arc<User>,
        held: Admitted,
    ) -> Self {
        Self { worker, connection, gauge, user, _held: Arc::new(held) }
    }

    /// The cluster map in the form that clients get. Every user may read it.
    pub(crate) fn topology(&self) -> watch::Receiver<TopologyResponse> {
        self.worker.clients.topology.clone()
    }

    pub(crate) fn user_name(&self) -> &str {
        &self.user.name
    }

    /// A hash of the subject of the user's signed token. Zero for each other user.
    pub(crate) fn subject(&self) -> u64 {
        self.user.signed_subject()
    }

    /// `None` unless a retry may span an upgrade from 0.7.0.
    pub(crate) fn older_retries(&self) -> Option<super::OlderRetries> {
        self.worker.last_older.older_retries(self.worker.peers.borrowed_map().level())
    }

    /// Whether all nodes have this feature level.
    pub(crate) fn has_level(&self, level: Level) -> bool {
        self.worker.peers.borrowed_map().level() >= level
    }

    pub(crate) fn vbuckets(&self) -> VBucketCount {
        self.worker.shard.read().config().vbuckets
    }

    pub(crate) fn account(&self) -> &Arc<Account> {
        &self.worker.clients.account
    }

    /// See [`Decoding::turn_for`](super::decoding::Decoding::turn_for).
    pub(crate) fn turn_for(&self, bytes: Bytes) -> Turn {
        self.worker.clients.decoding.turn_for(bytes)
    }

    /// A number that grows while the pushes advance that wait for the links to followers.
    pub(crate) fn link_advances(&self) -> u64 {
        self.worker.shard.read().config().memory.advances()
    }
}
