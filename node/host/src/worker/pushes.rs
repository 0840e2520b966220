//! The way of a request to its leaders, and the way of their outcomes back.
//!
//! The worker that receives a request divides it among the node's shards. At each shard, the [`Router`] divides the messages
//! among their leaders: this shard, or the same shard of another node. When a former leader rejects messages, the router resends
//! them to the new leader.
//!
//! A request for which the node has no room takes the same way, as far as the routers. They must know the rejected messages.
//! Otherwise the producer's next request would overtake the retry, and the leader would take the retry for a duplicate.

use broky_proto::error::Refusal;
use broky_proto::forward::{self, ForwardError};
use broky_proto::id::{Member, ProducerId};
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::planted::Bug;
use broky_proto::time::{PushTime, Timestamp};
use broky_proto::wire::{Push, scan_push};
use broky_records::Route;
use broky_shard::{
    Handed, Handling, PartId, PartOutcome, PushSteps, Routed, Router, Shard, Target, Ticket, ValueLimit, Waits, Whole,
};
use bytes::Bytes;

use super::{Core, Effects, RequestId, Runtime, change_shard, send_posts};

/// The most room for actions that the router's lists keep. After a failover, they can be long.
const SPARE_ACTIONS_MAX: usize = 256;

/// A request that the driver passes on in [steps](PushSteps). It must pass on all of them, so that each message gets an outcome.
pub struct Steps {
    id: RequestId,
    request: Bytes,
    rest: PushSteps,
    /// Whether this worker's shard has copied all steps so far.
    is_copied: bool,
}

impl Steps {
    /// The next messages for [`Core::push_step`]: see [`PushSteps::take`].
    pub fn take(&mut self, work_max: usize) -> Option<Push> {
        self.rest.take(work_max)
    }
}

/// Scans the request of an owner of records, for [`Core::push_for_owner`].
///
/// # Errors
/// When the request as a whole is invalid.
pub fn scan_for_owner(request: &[u8], route: Route) -> Result<Push, Refusal> {
    let mut push = scan_push(request, MESSAGE_BYTES_HARD_MAX).map_err(|(code, text)| Refusal::new(code, text))?;
    match route {
        Route::Leaders(user) => push.user = user,
        Route::InEpoch { epoch, .. } => push.epochs = vec![epoch; push.entries.len()],
    }
    Ok(push)
}

impl<Caller, Peer> Core<Caller, Peer> {
    /// Passes the messages of a scanned request to their leaders. Rejects them as `Overloaded` when the node has no room.
    #[inline]
    pub fn push(
        &mut self,
        runtime: &mut impl Runtime,
        request: Bytes,
        push: Push,
        caller: Caller,
        out: &mut Effects<Caller, Peer>,
    ) -> RequestId {
        if !runtime.may_wait(request.len()) {
            return self.refuse(runtime, push, caller, out);
        }
        let id = self.requests.begin(runtime, &push, request.len(), caller, &mut out.answers);
        if self.hand_out(runtime, request, push, (Waits::Request(id.0), Handling::Route), out) {
            self.requests.release(runtime, id);
        }
        self.settle(runtime, out);
        id
    }

    /// Like [`Core::push`], but passes on no message yet. Returns no steps for a refused request.
    pub fn begin_steps(
        &mut self,
        runtime: &mut impl Runtime,
        request: Bytes,
        push: Push,
        caller: Caller,
        out: &mut Effects<Caller, Peer>,
    ) -> (RequestId, Option<Steps>) {
        if !runtime.may_wait(request.len()) {
            return (self.refuse(runtime, push, caller, out), None);
        }
        let id = self.requests.begin(runtime, &push, request.len(), caller, &mut out.answers);
        (id, Some(Steps { id, request, rest: PushSteps::new(push), is_copied: true }))
    }

    /// Passes on the step that was last taken from `steps`.
    pub fn push_step(
        &mut self,
        runtime: &mut impl Runtime,
        steps: &mut Steps,
        step: Push,
        out: &mut Effects<Caller, Peer>,
    ) {
        let how = (Waits::Request(steps.id.0), Handling::Route);
        steps.is_copied &= self.hand_out(runtime, steps.request.clone(), step, how, out);
        if steps.is_copied && steps.rest.is_done() {
            self.requests.release(runtime, steps.id);
        }
        self.settle(runtime, out);
    }

    /// Carries out [`broky_records::Action::Push`]. `push` is the result of [`scan_for_owner`].
    pub fn push_for_owner(
        &mut self,
        runtime: &mut impl Runtime,
        route: Route,
        request: Bytes,
        push: Push,
        caller: Caller,
        out: &mut Effects<Caller, Peer>,
    ) -> RequestId {
        let Route::InEpoch { is_limited, .. } = route else { return self.push(runtime, request, push, caller, out) };
        let limit = if is_limited { ValueLimit::Enforced } else { ValueLimit::Ignored };
        // The shard copies the messages at once, so the request does not count as waiting.
        let id = self.requests.begin(runtime, &push, 0, caller, &mut out.answers);
        let ticket = self.ticket(Waits::Request(id.0));
        let time = begin_store(&mut self.shard, runtime, &request, &push, ticket, out);
        self.act(runtime, out, |shard, out| shard.push_with(limit, time, &request, &push, ticket, out));
        id
    }

    /// Stores a part that another node has forwarded. The answer appears in [`Effects::to_forwarders`].
    ///
    /// # Errors
    /// When the message is invalid. Nothing is stored, and the driver should close the link.
    pub fn handle_forwarded(
        &mut self,
        runtime: &mut impl Runtime,
        message: Bytes,
        from: Peer,
        out: &mut Effects<Caller, Peer>,
    ) -> Result<(), ForwardError> {
        let (number, request, push) = forward::decode(message)?;
        let key = self.forwarded.begin(number, &push, from);
        self.hand_out(runtime, request, push, (Waits::Forwarded(key), Handling::Store), out);
        self.settle(runtime, out);
        Ok(())
    }

    /// Takes a leader's answer to a part in [`Effects::forwards`], and returns the id of that part.
    ///
    /// # Errors
    /// When the message is invalid. The driver should close the link.
    pub fn handle_forward_outcome(
        &mut self,
        runtime: &mut impl Runtime,
        message: Bytes,
        out: &mut Effects<Caller, Peer>,
    ) -> Result<PartId, ForwardError> {
        let (id, outcome) = PartOutcome::of_forwarded(forward::decode_outcome(message)?);
        self.reroute(runtime, out, |router, now, routed| router.handle_outcome(now, id, outcome, routed));
        Ok(id)
    }

    /// Handles the end of the link on which the driver forwards to `member`.
    ///
    /// Without `may_have_sent`, no frame has left this node, so the router resends all parts. Otherwise it resends only messages
    /// with a producer id, and the others get the outcome `unknown`.
    pub fn handle_forward_end(
        &mut self,
        runtime: &mut impl Runtime,
        member: Member,
        may_have_sent: bool,
        out: &mut Effects<Caller, Peer>,
    ) {
        let unsent = if may_have_sent { Vec::new() } else { self.router.unanswered_at(member) };
        self.reroute(runtime, out, |router, now, routed| router.handle_link_down(now, member, &unsent, routed));
    }

    /// Resends waiting messages, and fails those that have reached their deadline.
    pub fn handle_timeout(&mut self, runtime: &mut impl Runtime, out: &mut Effects<Caller, Peer>) {
        self.reroute(runtime, out, Router::handle_timeout);
    }

    /// See [`Router::forget_failures`].
    pub fn forget_failures(&mut self, producer: ProducerId) {
        self.router.forget_failures(producer);
    }

    #[cold]
    fn refuse(
        &mut self,
        runtime: &mut impl Runtime,
        push: Push,
        caller: Caller,
        out: &mut Effects<Caller, Peer>,
    ) -> RequestId {
        let id = self.requests.begin(runtime, &push, 0, caller, &mut out.answers);
        self.hand_out(runtime, Bytes::new(), push, (Waits::Request(id.0), Handling::Refuse), out);
        self.settle(runtime, out);
        id
    }

    /// Divides a request among the shards of this node. Returns whether this worker's shard has copied all messages, so that
    /// nothing holds the request's bytes any more.
    #[inline]
    fn hand_out(
        &mut self,
        runtime: &mut impl Runtime,
        request: Bytes,
        push: Push,
        (waits, handling): (Waits, Handling),
        out: &mut Effects<Caller, Peer>,
    ) -> bool {
        if self.shard.owns_all(&push) {
            return self.take_handed(runtime, Handed { ticket: self.ticket(waits), handling, request, push }, out);
        }
        let own = self.shard.hand_out(request, push, (waits, handling), &mut out.shard);
        send_posts(&mut self.shard, runtime, &mut out.shard);
        if let Some(own) = own {
            self.take_handed(runtime, own, out);
        }
        false
    }

    /// Takes the messages of a request that belong to this worker's shard. Returns whether the shard has copied them all.
    pub(super) fn take_handed(
        &mut self,
        runtime: &mut impl Runtime,
        Handed { ticket, handling, request, push }: Handed,
        out: &mut Effects<Caller, Peer>,
    ) -> bool {
        match handling {
            Handling::Route => self.router.push(|| runtime.now(), ticket, request, push, &mut self.spare.routed),
            Handling::Refuse => {
                let producer = push.producer;
                self.router.refuse(ticket, push, "too many pushes wait for their outcome", &mut self.spare.routed);
                if Bug::OvertakeRefused.is_planted() {
                    self.router.forget_failures(producer);
                }
                out.has_refused = true;
            }
            Handling::Store => {
                store(&mut self.shard, runtime, &request, &push, ticket, out);
                return true;
            }
        }
        self.follow_router(runtime, out)
    }

    /// Handles the outcome of messages that this worker has passed to a shard.
    #[inline]
    pub(super) fn reply(
        &mut self,
        runtime: &mut impl Runtime,
        waits: Waits,
        outcome: PartOutcome,
        out: &mut Effects<Caller, Peer>,
    ) {
        match waits {
            Waits::Request(key) => self.requests.handle_outcome(runtime, RequestId(key), outcome, &mut out.answers),
            Waits::Forwarded(key) => out.to_forwarders.extend(self.forwarded.handle_outcome(key, outcome)),
            Waits::Part(id) => {
                self.router.handle_outcome(runtime.now(), id, outcome, &mut self.spare.routed);
                self.follow_router(runtime, out);
            }
        }
    }

    /// Passes an event to the router, and finishes the work that follows from it.
    pub(super) fn reroute(
        &mut self,
        runtime: &mut impl Runtime,
        out: &mut Effects<Caller, Peer>,
        event: impl FnOnce(&mut Router, Timestamp, &mut Routed),
    ) {
        event(&mut self.router, runtime.now(), &mut self.spare.routed);
        self.follow_router(runtime, out);
        self.settle(runtime, out);
    }

    /// Carries out the router's actions. Returns whether it has passed on a whole request, and so keeps no part of it.
    fn follow_router(&mut self, runtime: &mut impl Runtime, out: &mut Effects<Caller, Peer>) -> bool {
        if !self.spare.routed.outcomes.is_empty() {
            self.report_outcomes(runtime, out);
        }
        if !self.spare.routed.parts.is_empty() {
            self.send_parts(runtime, out);
        }
        out.is_rerouting |= self.router.next_timeout().is_some();
        let Some(Whole { ticket, bytes, push }) = &self.spare.routed.whole else { return false };
        store(&mut self.shard, runtime, bytes, push, *ticket, out);
        self.spare.routed.whole = None;
        true
    }

    fn report_outcomes(&mut self, runtime: &mut impl Runtime, out: &mut Effects<Caller, Peer>) {
        let outcomes = &mut self.spare.routed.outcomes;
        for reply in outcomes.drain(..) {
            let Waits::Request(key) = reply.ticket.waits else { unreachable!("only requests are routed") };
            if reply.ticket.home == self.shard.config().shard {
                self.requests.handle_outcome(runtime, RequestId(key), reply.outcome, &mut out.answers);
            } else {
                // The next pass posts the reply to its home.
                out.shard.replies.push(reply);
                out.is_unsettled = true;
            }
        }
        outcomes.shrink_to(SPARE_ACTIONS_MAX);
    }

    fn send_parts(&mut self, runtime: &mut impl Runtime, out: &mut Effects<Caller, Peer>) {
        let home = self.shard.config().shard;
        let parts = &mut self.spare.routed.parts;
        for part in parts.drain(..) {
            match part.to {
                Target::Local => {
                    let ticket = Ticket { home, waits: Waits::Part(part.id) };
                    store(&mut self.shard, runtime, &part.request, &part.push, ticket, out);
                }
                Target::Node(member) => out.forwards.push((member, part)),
            }
        }
        parts.shrink_to(SPARE_ACTIONS_MAX);
    }

    fn ticket(&self, waits: Waits) -> Ticket {
        Ticket { home: self.shard.config().shard, waits }
    }
}

fn store<Caller, Peer>(
    shard: &mut Shard,
    runtime: &mut impl Runtime,
    request: &Bytes,
    push: &Push,
    ticket: Ticket,
    out: &mut Effects<Caller, Peer>,
) {
    let time = begin_store(shard, runtime, request, push, ticket, out);
    change_shard(shard, runtime, out, |shard, out| shard.push(time, request, push, ticket, out));
}

/// Returns the time for the messages of `push`. Reads each clock only when the shard needs it.
#[inline]
fn begin_store<Caller, Peer>(
    shard: &mut Shard,
    runtime: &mut impl Runtime,
    request: &Bytes,
    push: &Push,
    ticket: Ticket,
    out: &mut Effects<Caller, Peer>,
) -> PushTime {
    runtime.watch_store(request, push, ticket);
    out.has_stored = true;
    if shard.has_followers() {
        shard.handle_time(runtime.now());
    }
    let needs_cluster_time = push.has_ttl || push.has_retained || push.has_terms || push.is_read;
    let cluster_ns = if needs_cluster_time { runtime.cluster_ns() } else { 0 };
    PushTime { unix_ns: runtime.unix_ns(), cluster_ns }
}
