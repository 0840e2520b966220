//! Picks the lane for a message. A *lane* is a stream to one node, with a [`Window`] of unsettled messages. The router
//! does no I/O.
//!
//! Vbuckets (partitions) with the same leader and the same followers form a *group*, and share one lane. Vbuckets that
//! are about to change leaders form a group of their own, and so do those without a leader.
//!
//! One lane per node would not be enough, because a node answers a request only when all its messages are settled. A
//! vbucket that waits for a dead follower would then delay the healthy vbuckets in the same request.
//!
//! A message in the wrong lane still arrives, only later: every node forwards messages to their leader. Before the
//! first cluster map, or with only one node, all messages take one lane without any lookup.
//!
//! **Invariant:** all unsettled messages of one vbucket are in one lane ([`routes`]), which keeps them in order. The
//! exception is the forced move of a busy vbucket ([`changeover`]). The new lane then holds back the vbucket's messages
//! until the old lane has settled the earlier ones.
//!
//! A lane that takes over a vbucket continues in a higher producer epoch than the old lane, because nodes reject lower
//! epochs.

mod changeover;
mod routes;

use std::sync::Arc;

use broky_proto::id::{ProducerEpoch, ProducerId, Token, VBucketId};
use broky_proto::planted::Bug;
use bytes::Bytes;
use tokio::time::Instant;

use self::changeover::Changeover;
use self::routes::{Pin, Routes};
use super::answer::FlushSummary;
use super::numbering::Numbering;
use super::options::ProducerOptions;
use super::ticket::Outcomes;
use super::window::Window;
use crate::encode::Encoder;
use crate::topology::Topology;

/// Index of a lane (stream to a node). A new lane may get the index of a removed lane.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Slot(u16);

impl Slot {
    pub(super) const FIRST: Self = Self(0);

    pub(super) fn at(self) -> usize {
        usize::from(self.0)
    }
}

/// A position in the batches of one lane. [`Router::is_settled`] tells whether all messages before this position have
/// an outcome. See [`Window::mark`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mark {
    lane: Slot,
    serial: u64,
    mark: u64,
}

#[derive(Debug)]
struct Lane {
    window: Window,
    /// Serial number of this lane. It distinguishes this lane from earlier lanes with the same [`Slot`].
    serial: u64,
    /// The address of the node that this lane should connect to. `None` allows any node.
    target: Option<Arc<str>>,
    /// The number of the replica set whose vbuckets this lane carries ([`Topology::group`]). The producer has one lane
    /// per leader and replica set. Unused while `target` is `None`.
    group: u32,
    /// Address of the node that serves the current stream.
    connected: Option<Arc<str>>,
    is_live: bool,
    /// Whether the lane's node has left the cluster. The lane then ends once every message in it has an outcome.
    is_leaving: bool,
    /// Whether this lane carries the vbuckets without a leader. It never becomes the lane to a leader.
    is_for_leaderless: bool,
    /// The number of the first batch that this lane opened after the latest [`changeover`] began. The changeover moves
    /// a vbucket out of this lane only if all its unsettled messages are in batches below this number.
    split_mark: u64,
    /// The lanes that still have unsettled messages of vbuckets that moved to this lane. Each entry names such a lane,
    /// and the position after these messages. This lane holds back its newest batches until these messages are settled,
    /// so that each vbucket keeps its order.
    waits_for: Vec<Mark>,
}

impl Lane {
    /// Whether the vbucket with this pin may have unsettled messages here, or in a lane that this lane waits for. The
    /// second case remains when the application has failed the held batches.
    fn holds(&self, pin: Pin) -> bool {
        let may_have_moved_here = pin.mark > self.split_mark && !self.waits_for.is_empty();
        may_have_moved_here || !self.window.is_settled(pin.mark)
    }
}

/// The lanes (streams to nodes) of a producer, and the choice between them.
#[derive(Debug)]
pub struct Router {
    options: ProducerOptions,
    numbering: Numbering,
    /// All lanes, indexed by [`Slot`]. A removed lane keeps its entry until a new lane replaces it.
    lanes: Vec<Lane>,
    /// The lane that all messages take while `routes` is `None`: before the first cluster map, or with a single node.
    home: Slot,
    routes: Option<Routes>,
    /// Bytes of all unsettled messages of the producer.
    charge: usize,
    /// The outcome counts of all removed lanes, added together. `Router::summary` adds the counts of the existing
    /// lanes.
    settled: FlushSummary,
    lanes_ever: u64,
    /// No removed lane has used a producer epoch higher than this one. A lane that takes over a vbucket from a removed
    /// lane must use at least this epoch, because nodes reject lower epochs.
    past_epoch: ProducerEpoch,
    /// Lanes (streams to nodes) that still need a driver task.
    unattended: Vec<Slot>,
    is_closing: bool,
    changeover: Changeover,
}

impl Router {
    /// Creates a router with one lane, which may connect to any node.
    pub fn new(options: ProducerOptions, producer: ProducerId) -> Self {
        let mut router = Self {
            options,
            numbering: Numbering::new(producer),
            lanes: Vec::new(),
            home: Slot::FIRST,
            routes: None,
            charge: 0,
            settled: FlushSummary::default(),
            lanes_ever: 0,
            past_epoch: ProducerEpoch(0),
            unattended: Vec::new(),
            is_closing: false,
            changeover: Changeover::default(),
        };
        router.home = router.open_lane(None);
        router
    }

    /// Whether a message of `field_len` bytes fits within `in_flight_bytes_max`, together with the unsettled messages.
    /// Always true when all messages are settled, so that even a message larger than the limit can be sent.
    #[inline]
    pub(crate) fn has_room(&self, field_len: usize) -> bool {
        self.charge == 0 || self.charge + field_len <= self.options.in_flight_bytes_max
    }

    /// Picks the lane (stream to a node) for a message, and calls [`Window::append`] there. Returns the lane, the
    /// result of `handle`, and whether a full batch was closed.
    #[inline]
    pub(crate) fn append<T>(
        &mut self,
        message: &Encoder<'_>,
        now: impl FnOnce() -> Instant,
        handle: impl FnOnce(&Arc<Outcomes>, u32) -> T,
    ) -> (Slot, T, bool) {
        let (slot, vbucket) = if self.routes.is_none() { (self.home, None) } else { self.route(message.token()) };
        self.charge += message.field_len();
        let (handle, is_closed) = self.lane_mut(slot).window.append(message, now, handle);
        if let Some(vbucket) = vbucket {
            self.set_pin(vbucket, slot);
        }
        (slot, handle, is_closed)
    }

    /// Returns the lane and the vbucket for a message with the hash `token`. After appending the message, the caller
    /// must record both with [`Router::set_pin`].
    ///
    /// Before the first cluster map, or with a single node, all messages take the same lane. The returned vbucket is
    /// then `None`.
    #[inline(never)]
    fn route(&mut self, token: Token) -> (Slot, Option<VBucketId>) {
        let Some(routes) = &self.routes else { return (self.home, None) };
        let (vbucket, pin) = routes.pin(token);
        let destination = routes.destination(token);
        match (pin.lane, destination.and_then(|destination| routes.lane(destination))) {
            (Some(lane), Some(right)) if lane == right => (lane, Some(vbucket)),
            (_, right) => {
                let lane = self.change_lane(pin, destination, right);
                if pin.lane != Some(lane) {
                    self.go_on_from(pin.lane, lane);
                }
                (lane, Some(vbucket))
            }
        }
    }

    /// Call this when a vbucket moves from lane `former` to lane `to`. Ensures that `to` continues with at least the
    /// producer epoch of `former`, because nodes reject lower epochs. `former` is `None` if the router has removed that
    /// lane.
    fn go_on_from(&mut self, former: Option<Slot>, to: Slot) {
        let epoch = former.map_or(self.past_epoch, |former| self.lane(former).window.epoch());
        self.lane_mut(to).window.go_on_from(epoch);
    }

    /// Records that the vbucket's latest message went to this lane (stream to a node).
    fn set_pin(&mut self, vbucket: VBucketId, slot: Slot) {
        let mark = self.lane(slot).window.mark();
        if let Some(routes) = &mut self.routes {
            *routes.pins.at_mut(vbucket) = Pin { lane: Some(slot), mark };
        }
    }

    /// Picks the lane for a vbucket's next message, when the vbucket may need another lane, for example after a leader
    /// change.
    ///
    /// - `pin` names the lane of the vbucket's previous message, if any.
    /// - `destination` is the index of the current leader in `Routes::destinations`, if there is a leader.
    /// - `right` is the lane to that leader, if such a lane exists.
    fn change_lane(&mut self, pin: Pin, destination: Option<usize>, right: Option<Slot>) -> Slot {
        let pinned = pin.lane.filter(|lane| self.lane(*lane).holds(pin) && !Bug::OvertakeOldLane.is_planted());
        let Some(destination) = destination else {
            // The vbucket has no leader in this producer's map. If it has unsettled messages, keep their lane, to
            // preserve the order. Otherwise any node will do, because each forwards once it knows the new leader.
            return pinned.unwrap_or_else(|| self.leaderless_lane());
        };
        let Some(former) = pinned else { return right.unwrap_or_else(|| self.open_destination(destination)) };
        self.change_over(former, pin, destination, right).unwrap_or(former)
    }

    /// Applies a newer cluster map.
    pub fn handle_map(&mut self, map: &Topology, now: Instant) {
        if self.routes.is_none() {
            if map.addresses().len() <= 1 {
                return;
            }
            let pin = Pin { lane: Some(self.home), mark: self.lane(self.home).window.mark() };
            self.routes = Some(Routes::new(map.vbucket_count(), pin));
        }
        if self.routes.as_ref().is_some_and(|routes| map.vbucket_count().len() < routes.count.len()) {
            for slot in self.live().collect::<Vec<_>>() {
                self.act(slot, |window| window.give_up_all("the cluster was founded anew, with fewer vbuckets"));
                self.past_epoch = self.past_epoch.max(self.lane(slot).window.epoch());
            }
        }
        if let Some(routes) = &mut self.routes {
            let lanes = &self.lanes;
            routes.handle_map(map, |address, group| {
                let leads_there =
                    |lane: &Lane| lane.is_live && lane.group == group && lane.target.as_deref() == Some(address);
                lanes.iter().position(leads_there).and_then(|at| u16::try_from(at).ok()).map(Slot)
            });
            for lane in &mut self.lanes {
                lane.is_leaving = lane.target.as_ref().is_some_and(|target| !routes.has_node(target));
            }
        }
        for slot in self.live().collect::<Vec<_>>() {
            self.adopt(slot);
        }
        self.changeover.postpone(now);
        self.simplify();
    }

    /// Records that a lane now has a stream to the node at this address.
    pub fn handle_connect(&mut self, slot: Slot, address: &Arc<str>) {
        let lane = self.lane_mut(slot);
        lane.connected = Some(Arc::clone(address));
        lane.window.handle_connect();
        self.adopt(slot);
    }

    /// Reuses a lane that has no target node, such as the lane opened before the first cluster map. If the connected
    /// node leads a group of vbuckets that has no lane yet, this lane becomes that group's lane. That saves opening
    /// another stream.
    fn adopt(&mut self, slot: Slot) {
        let Some(routes) = &mut self.routes else { return };
        let is_free = |lane: &&mut Lane| lane.is_live && lane.target.is_none() && !lane.is_for_leaderless;
        let Some(lane) = self.lanes.get_mut(slot.at()).filter(is_free) else { return };
        let Some(address) = &lane.connected else { return };
        let destination = routes
            .destinations
            .iter_mut()
            .find(|destination| destination.address == *address && destination.lane.is_none());
        if let Some(destination) = destination {
            destination.lane = Some(slot);
            lane.target = Some(Arc::clone(address));
            lane.group = destination.group;
        }
    }

    /// Calls `act` with the window of a lane. If `act` settles messages, subtracts their size from the producer's bytes
    /// in flight.
    pub fn act<T>(&mut self, slot: Slot, act: impl FnOnce(&mut Window) -> T) -> T {
        let window = &mut self.lane_mut(slot).window;
        let done = act(window);
        self.charge -= self.lane_mut(slot).window.take_released();
        done
    }

    /// The next request to send on the stream of a lane, with its gRPC prefix.
    pub fn next_request(&mut self, slot: Slot) -> Option<Bytes> {
        self.lanes.get_mut(slot.at())?.window.next_request(&mut self.numbering)
    }

    /// The window of a lane: its unsettled messages.
    #[inline]
    pub fn window(&self, slot: Slot) -> &Window {
        &self.lane(slot).window
    }

    /// The address of the node that a lane should connect to. `None` allows any node.
    pub fn target(&self, slot: Slot) -> Option<Arc<str>> {
        let destinations = &self.routes.as_ref()?.destinations;
        let leads = |address: &&Arc<str>| destinations.iter().any(|destination| destination.address == **address);
        let lane = self.lane(slot);
        let target = lane.target.as_ref()?;
        // A node that has lost all its vbuckets would only forward the messages, and it may be too slow for that.
        let leader = [target].into_iter().chain(&lane.connected).find(leads).cloned();
        leader.or_else(|| self.way_out(slot, target, 0)).or_else(|| lane.target.clone())
    }

    /// Picks another node for a lane after its stream to the address `avoid` has failed. The candidates are the leaders
    /// of the vbuckets that have unsettled messages in the lane's oldest batch. `turn` selects one, round robin.
    pub fn way_out(&self, slot: Slot, avoid: &str, turn: usize) -> Option<Arc<str>> {
        let routes = self.routes.as_ref()?;
        let tokens = self.lane(slot).window.oldest_tokens();
        let destinations = tokens.into_iter().filter_map(|token| routes.destinations.get(routes.destination(token)?));
        let mut leaders: Vec<&Arc<str>> =
            destinations.map(|destination| &destination.address).filter(|address| ***address != *avoid).collect();
        leaders.sort_unstable();
        leaders.dedup();
        let at = turn.checked_rem(leaders.len())?;
        leaders.get(at).map(|address| Arc::clone(address))
    }

    /// Whether a lane is connected to the address of a leader. `None` without a stream, or without known leaders.
    pub fn is_at_leader(&self, slot: Slot) -> Option<bool> {
        let routes = self.routes.as_ref().filter(|routes| !routes.destinations.is_empty())?;
        let connected = self.lane(slot).connected.as_ref()?;
        Some(routes.destinations.iter().any(|destination| destination.address == *connected))
    }

    /// Sends every open batch at the next opportunity. Returns the end position of each lane (stream to a node). All
    /// messages pushed so far have an outcome once [`Router::is_settled`] returns true for each position.
    pub(crate) fn send_open(&mut self) -> Vec<Mark> {
        let live: Vec<Slot> = self.live().collect();
        let mark = |slot: Slot| {
            let lane = self.lane_mut(slot);
            Mark { lane: slot, serial: lane.serial, mark: lane.window.send_open() }
        };
        live.into_iter().map(mark).collect()
    }

    /// Whether every message before this position in a lane has an outcome.
    pub(crate) fn is_settled(&self, mark: &Mark) -> bool {
        let lane = self.lane(mark.lane);
        !lane.is_live || lane.serial != mark.serial || lane.window.is_settled(mark.mark)
    }

    /// The number of messages with each outcome, in all lanes that the producer has had.
    pub fn summary(&self) -> FlushSummary {
        let mut summary = self.settled;
        self.lanes.iter().filter(|lane| lane.is_live).for_each(|lane| summary.merge(&lane.window.summary()));
        summary
    }

    /// Marks the producer as closed. Each lane (stream to a node) then ends once its messages have an outcome.
    pub(crate) fn close(&mut self) {
        self.is_closing = true;
    }

    #[inline]
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Whether a lane (stream to a node) has nothing left to send and gets no more messages.
    #[inline]
    pub fn is_over(&self, slot: Slot) -> bool {
        let lane = self.lane(slot);
        (self.is_closing || lane.is_leaving) && lane.window.is_empty()
    }

    /// Whether a lane (stream to a node) has no unsettled message, and is not the only lane. Then the lane can be
    /// removed.
    pub fn is_spare(&self, slot: Slot) -> bool {
        let lane = self.lane(slot);
        lane.window.is_empty() && lane.waits_for.is_empty() && self.live().nth(1).is_some()
    }

    /// Returns the lanes (streams to nodes) that have no driver task. The caller must start a driver for each of them.
    pub fn take_unattended(&mut self) -> Vec<Slot> {
        std::mem::take(&mut self.unattended)
    }

    pub(crate) fn has_unattended(&self) -> bool {
        !self.unattended.is_empty()
    }

    /// All lanes (streams to nodes) that were not removed.
    pub(crate) fn live(&self) -> impl Iterator<Item = Slot> {
        (0_u16..).zip(&self.lanes).filter(|(_, lane)| lane.is_live).map(|(at, _)| Slot(at))
    }

    /// Removes a lane (stream to a node).
    ///
    /// # Panics
    /// When the lane has an unsettled message.
    pub fn remove(&mut self, slot: Slot) {
        let options = self.options.clone();
        let lane = self.lane_mut(slot);
        assert!(lane.window.is_empty(), "a lane ends empty");
        assert!(lane.is_live, "a lane ends once");
        lane.is_live = false;
        let (summary, epoch) = (lane.window.summary(), lane.window.epoch());
        lane.window = Window::new(options);
        lane.waits_for.clear();
        self.settled.merge(&summary);
        self.past_epoch = self.past_epoch.max(epoch);
        if let Some(routes) = &mut self.routes {
            routes.forget_lane(slot);
        }
        self.simplify();
    }

    /// Stops routing by vbucket when only one node and one lane remain. All messages then take that lane.
    fn simplify(&mut self) {
        let mut live = self.live();
        if let (Some(only), None) = (live.next(), live.next())
            && self.routes.as_ref().is_some_and(Routes::is_trivial)
        {
            drop(live);
            self.home = only;
            self.go_on_from(None, only);
            self.lane_mut(only).target = None;
            self.lane_mut(only).is_leaving = false;
            self.lane_mut(only).is_for_leaderless = false;
            self.routes = None;
        }
    }

    /// Asserts the invariants that hold between two calls.
    pub fn check_invariants(&self) {
        self.lanes.iter().for_each(|lane| lane.window.check_invariants());
        let charge: usize = self.lanes.iter().map(|lane| lane.window.charge()).sum();
        assert_eq!(self.charge, charge, "bytes of unsettled messages");
        assert!(self.is_closing || self.routes.is_some() || self.lane(self.home).is_live, "there is a lane to push to");
        for pin in self.routes.iter().flat_map(|routes| routes.pins.values()) {
            assert!(pin.lane.is_none_or(|lane| self.lane(lane).is_live), "pinned to a lane that is gone");
        }
    }

    /// Messages without a leader can wait until their timeout. In another lane, they would delay all later messages.
    fn leaderless_lane(&mut self) -> Slot {
        let open = self.live().find(|slot| self.lane(*slot).is_for_leaderless);
        let slot = open.unwrap_or_else(|| self.open_lane(None));
        self.lane_mut(slot).is_for_leaderless = true;
        slot
    }

    fn open_destination(&mut self, destination: usize) -> Slot {
        let known = self.routes.as_ref().and_then(|routes| routes.destinations.get(destination));
        let (address, group) = known.map(|destination| (Arc::clone(&destination.address), destination.group)).unzip();
        let slot = self.open_lane(address);
        self.lane_mut(slot).group = group.unwrap_or_default();
        if let Some(destination) = self.routes.as_mut().and_then(|routes| routes.destinations.get_mut(destination)) {
            destination.lane = Some(slot);
        }
        slot
    }

    fn open_lane(&mut self, target: Option<Arc<str>>) -> Slot {
        let window = Window::new(self.options.clone());
        self.lanes_ever += 1;
        let lane = Lane {
            split_mark: window.mark(),
            window,
            serial: self.lanes_ever,
            target,
            group: 0,
            connected: None,
            is_live: true,
            is_leaving: false,
            is_for_leaderless: false,
            waits_for: Vec::new(),
        };
        let free = self.lanes.iter().position(|lane| !lane.is_live);
        let at = free.unwrap_or(self.lanes.len());
        // The producer has only a few lanes for each node, so the index fits.
        let slot = Slot(u16::try_from(at).unwrap_or(u16::MAX));
        match self.lanes.get_mut(at) {
            Some(place) => *place = lane,
            None => self.lanes.push(lane),
        }
        self.unattended.push(slot);
        slot
    }

    #[inline]
    #[expect(
        clippy::indexing_slicing,
        reason = "slots are given out for lanes that exist, and lanes are never removed"
    )]
    fn lane(&self, slot: Slot) -> &Lane {
        &self.lanes[slot.at()]
    }

    #[inline]
    #[expect(clippy::indexing_slicing, reason = "as in `lane`")]
    fn lane_mut(&mut self, slot: Slot) -> &mut Lane {
        &mut self.lanes[slot.at()]
    }
}

#[cfg(test)]
mod tests;
