//! The decisions of a node worker. A node and the simulator both run this code.
//!
//! A [`Core`] owns a shard, its router, the requests that wait for an outcome, and the subscriptions of the owners of records.
//! These parts cause work for each other: the router lets the shard store a part, the shard's reply returns to the router, and
//! the router's outcome completes a request. Each method of the core finishes all such work before it returns.
//!
//! The caller, or *driver*, supplies a [`Runtime`], and carries out the [`Effects`] after each call. It keeps the connections
//! and the timers.
//!
//! Every message passes this code, and a release has no link-time optimization. The core is generic, so it is compiled with its
//! driver. It reuses its lists, and reads a clock only when a step needs it.
//!
//! **Invariant:** after each call, the shard's outbox has no post, no reply and no handed message.

mod effects;
mod pushes;
mod requests;
mod sources;

use std::mem;

use broky_delivery::Poll;
use broky_proto::time::PushTime;
use broky_ring::map::ClusterMap;
use broky_shard::{Handed, Outbox, ReaderId, Reply, Routed, Router, Shard};

pub use self::effects::{Answer, Effects, Runtime};
pub use self::pushes::{Steps, scan_for_owner};
use self::requests::Forwarded;
pub use self::requests::{RequestId, Requests};
use self::sources::Sources;
pub use self::sources::{OwnerTicket, SourcePoll};

/// The state of a node worker, without its connections and timers.
///
/// The driver attaches a `Caller` to each request of this node, and a `Peer` to each request that another node has forwarded.
/// The answer returns that value.
pub struct Core<Caller, Peer> {
    /// The shard. A change that needs an [`Outbox`] must go through [`Core::act`].
    pub shard: Shard,
    /// The requests of this worker's clients and owners.
    pub requests: Requests<Caller>,
    router: Router,
    forwarded: Forwarded<Peer>,
    sources: Sources,
    spare: Spare,
}

/// Lists that are empty between two calls, and keep their memory.
#[derive(Default)]
struct Spare {
    routed: Routed,
    replies: Vec<Reply>,
    handed: Vec<Handed>,
    /// The outbox of polls, whose only actions are posts.
    of_polls: Outbox,
}

impl<Caller, Peer> Core<Caller, Peer> {
    /// Creates a core that knows no leader before the first [`Core::handle_map`].
    #[must_use]
    pub fn new(shard: Shard) -> Self {
        Self {
            router: Router::new(shard.config().me, shard.config().vbuckets),
            shard,
            requests: Requests::default(),
            forwarded: Forwarded::default(),
            sources: Sources::default(),
            spare: Spare::default(),
        }
    }

    /// The router, for its timeout and its unanswered parts.
    #[must_use]
    pub fn router(&self) -> &Router {
        &self.router
    }

    /// Calls `change` on the shard, and finishes the work that follows from it.
    #[inline]
    pub fn act<T>(
        &mut self,
        runtime: &mut impl Runtime,
        out: &mut Effects<Caller, Peer>,
        change: impl FnOnce(&mut Shard, &mut Outbox) -> T,
    ) -> T {
        let done = change_shard(&mut self.shard, runtime, out, change);
        self.settle(runtime, out);
        done
    }

    /// Applies a newer cluster map, and sends waiting messages to their new leaders.
    pub fn handle_map(&mut self, runtime: &mut impl Runtime, map: &ClusterMap, out: &mut Effects<Caller, Peer>) {
        // The router first gets the messages that a deposed shard rejects. The map then ends their pause.
        self.act(runtime, out, |shard, out| shard.handle_map(map, out));
        self.reroute(runtime, out, |router, now, routed| router.handle_map(now, map, routed));
    }

    /// Frees and announces expired values, and evicts those that must give way. Returns the time of the next such work, by the
    /// cluster clock. `None` until [`Outbox::has_expiring_values`] is set.
    pub fn expire_values(
        &mut self,
        runtime: &mut impl Runtime,
        time: PushTime,
        out: &mut Effects<Caller, Peer>,
    ) -> Option<i64> {
        self.shard.handle_time(runtime.now());
        self.act(runtime, out, |shard, out| {
            let announcement = shard.announce_expired(time, out);
            let eviction = shard.evict_values(time, out);
            let expiry = shard.expire_values(time.cluster_ns);
            [announcement, eviction, expiry].into_iter().flatten().min()
        })
    }

    /// The next frame of a subscription: see [`Shard::poll_subscription`].
    #[inline]
    pub fn poll_subscription(&mut self, runtime: &mut impl Runtime, id: ReaderId) -> Poll {
        let outbox = &mut self.spare.of_polls;
        let poll = self.shard.poll_subscription(&|| runtime.cluster_ns(), id, outbox);
        if outbox.has_posts() {
            send_posts(&mut self.shard, runtime, outbox);
        }
        debug_assert!(outbox.is_empty(), "a poll has caused {outbox:?}");
        poll
    }

    /// Carries out the shard's actions that concern the core, until they cause no further ones. A part is stored at most once
    /// between two timeouts of the router, which bounds the passes.
    fn settle(&mut self, runtime: &mut impl Runtime, out: &mut Effects<Caller, Peer>) {
        while mem::take(&mut out.is_unsettled) {
            self.pass(runtime, out);
        }
    }

    #[inline]
    fn pass(&mut self, runtime: &mut impl Runtime, out: &mut Effects<Caller, Peer>) {
        // Even an empty outbox needs this step. It also gives the shard the time for evictions, and schedules its chores.
        send_posts(&mut self.shard, runtime, &mut out.shard);
        if !self.sources.is_empty() {
            self.serve_sources(runtime, out);
        }
        if !out.shard.replies.is_empty() {
            let mut replies = mem::replace(&mut out.shard.replies, mem::take(&mut self.spare.replies));
            for Reply { ticket, outcome } in replies.drain(..) {
                self.reply(runtime, ticket.waits, outcome, out);
            }
            self.spare.replies = replies;
        }
        if !out.shard.handed.is_empty() {
            let mut all = mem::replace(&mut out.shard.handed, mem::take(&mut self.spare.handed));
            for handed in all.drain(..) {
                self.take_handed(runtime, handed, out);
            }
            self.spare.handed = all;
        }
    }
}

/// Changes the shard, and leaves its actions to [`Core::settle`].
#[inline]
fn change_shard<T, Caller, Peer>(
    shard: &mut Shard,
    runtime: &mut impl Runtime,
    out: &mut Effects<Caller, Peer>,
    change: impl FnOnce(&mut Shard, &mut Outbox) -> T,
) -> T {
    let earlier_replies = out.shard.replies.len();
    let done = change(shard, &mut out.shard);
    runtime.watch_change(out.shard.replies.iter().skip(earlier_replies));
    out.is_unsettled = true;
    done
}

#[inline]
fn send_posts(shard: &mut Shard, runtime: &mut impl Runtime, outbox: &mut Outbox) {
    let posts = shard.take_posts(&|| runtime.cluster_ns(), outbox);
    for (to, post) in posts {
        runtime.post(to, post);
    }
}
