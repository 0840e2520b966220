//! Sends messages to other nodes, which pass them on to their own clients. Here, such a node is called a *relay*. It
//! counts as one reader, and wants every message that any of its clients wants.
//!
//! Like a subscription, a relay has a position in the feed, and pulls one block after the other. It also has a next
//! offset in each vbucket. When it requests a further vbucket from an older offset, its feed position moves back. The
//! next offsets then keep it from receiving the messages of its other vbuckets again.
//!
//! From each block, a relay receives every message that one of its clients wants, once. If these are all messages of
//! the block, the relay receives the block's own bytes.

use std::collections::VecDeque;

use broky_proto::data_v1::News;
use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::relay::Span;
use broky_proto::v1::{self, GapReason};
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::Fields;
use bytes::Bytes;
use slab::Slab;

use crate::asked::Asked;
use crate::blocks::{Block, BlockSeq, Slot};
use crate::feed::{Feed, gap};
use crate::interest::{InterestId, InterestKey, Interests};
use crate::matching::{Found, Matches, frame_pieces, pieces_of};
use crate::news::has_news;
use crate::stats::DeliveryStats;
use crate::view::{History, Kind};
use crate::work::Work;

/// The memory of one entry of [`Asked`].
const NAME_BYTES: usize = 48;

/// Identifies a *relay*: another node that reads messages from this node, for its own subscribers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RelayId(usize);

/// The next frame for a *relay*: another node that reads here for its own subscribers.
#[derive(Clone, Debug)]
pub enum Relayed {
    /// Messages, framed as a delivery. They are all the messages in `spans` that the relay wants.
    Block {
        /// A gRPC prefix, and an encoded `Delivery` that contains only messages.
        framed: Bytes,
        /// Number of messages.
        messages: u32,
        /// Whether any key in the block begins with `!system`.
        has_system: bool,
        /// Whether any message in the block has a time to live.
        has_ttl: bool,
        /// The offsets that this frame covers.
        spans: Vec<Span>,
    },
    /// Confirms a new interest: from now on, the relay receives the matching messages. The first field is the relay's
    /// id for the interest. The second lists offsets to skip, as in [`Relayed::Passed`].
    Wanted(u64, Vec<Span>),
    /// This node has no memory for the relay's interest with this id.
    Refused(u64),
    /// Tells the relay to skip these offsets, because they hold no message that the relay wants. The second field says
    /// whether consumer groups at the relay need new cursors for the offsets since the previous such frame.
    Passed(Vec<Span>, News),
    /// Confirms the relay's request for a vbucket: from now on, the relay receives the vbucket's messages.
    Watching {
        /// The vbucket.
        vbucket: VBucketId,
        /// The id that the relay chose when it requested the vbucket.
        watch: u64,
        /// The vbucket's current lineage and epoch.
        history: History,
        /// The first offset that the relay receives.
        next: Offset,
        /// Offsets that the relay requested, but that are lost or evicted.
        gaps: Vec<v1::Gap>,
    },
    /// The relay receives no more messages of this vbucket until it requests the vbucket again. The second field is the
    /// id (`watch`) of the relay's last request.
    Left(VBucketId, u64),
}

#[derive(Clone, Copy, Debug)]
struct Watched {
    watch: u64,
    /// The first offset that the relay has not read.
    next: Offset,
    /// For each offset below this one, the relay got either the message or a notice that the offset was skipped.
    reported: Offset,
}

#[derive(Debug)]
struct Relay {
    asked: Asked,
    watched: VBucketMap<Option<Watched>>,
    /// False when the relay knows all skipped offsets.
    has_unreported: bool,
    /// The block that the relay reads next.
    next: BlockSeq,
    /// The value of `Blocks::evictions` when the relay last looked for missed offsets.
    evictions: u64,
    control: VecDeque<Relayed>,
    is_waiting: bool,
    /// Whether the relay has advanced past news ([`crate::news`]) since its last [`Relayed::Passed`].
    has_news: bool,
}

/// All relays: other nodes that read messages here for their own clients.
#[derive(Debug, Default)]
pub(crate) struct Relays {
    table: Slab<Relay>,
    /// Relays that waited for a new block or a notice, and now have something to read.
    woken: Vec<RelayId>,
    /// The interests of closed relays, until [`Relays::release_closed`] has released them.
    closed: Vec<Asked>,
    /// The memory of the interests of all relays.
    pub(crate) interest_bytes: usize,
}

impl Relays {
    pub(crate) fn has_closed(&self) -> bool {
        !self.closed.is_empty()
    }

    /// Releases interests of closed relays, for one step.
    pub(crate) fn release_closed(&mut self, interests: &mut Interests, work: &mut Work) {
        while !work.is_enough()
            && let Some(asked) = self.closed.last_mut()
        {
            let Some(interest) = asked.pop() else {
                self.closed.pop();
                continue;
            };
            work.count_patterns(interests.at(interest).key.patterns.len());
            self.release(interest, interests);
        }
    }

    fn release(&mut self, id: InterestId, interests: &mut Interests) {
        let interest = interests.at_mut(id);
        interest.relays -= 1;
        self.interest_bytes -= NAME_BYTES + if interest.relays == 0 { interest.key.heap_bytes() } else { 0 };
        interests.release(id);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Wakes the waiting relays that may want messages of a committed block, which is entry `seq` of the feed.
    ///
    /// Moves the other waiting relays past the block. Otherwise the eviction of the block would cause a gap for them,
    /// although they wanted none of its messages.
    ///
    /// `matches` is `None` for a block that was not matched. Each relay then matches the block itself.
    pub(crate) fn note_block(&mut self, seq: BlockSeq, block: &Block, matches: Option<&Matches>) {
        for (at, relay) in self.table.iter_mut().filter(|(_, relay)| relay.is_waiting) {
            if !block.runs.iter().any(|run| relay.watched.at(run.vbucket).is_some()) {
                relay.step_over(seq);
            } else if matches.is_some_and(|matches| !relay.asks_for(matches)) && relay.step_over(seq) {
                relay.advance_past(block, false);
            } else {
                relay.is_waiting = false;
                self.woken.push(RelayId(at));
            }
        }
    }

    /// Stops relaying a vbucket, because this node can no longer serve it. All relays that read it receive
    /// [`Relayed::Left`].
    pub(crate) fn leave(&mut self, vbucket: VBucketId) {
        for (at, relay) in &mut self.table {
            if let Some(watched) = relay.watched.at_mut(vbucket).take() {
                relay.control.push_back(Relayed::Left(vbucket, watched.watch));
                relay.is_waiting = false;
                self.woken.push(RelayId(at));
            }
        }
    }

    fn wake(&mut self, RelayId(at): RelayId) {
        if let Some(relay) = self.table.get_mut(at).filter(|relay| relay.is_waiting) {
            relay.is_waiting = false;
            self.woken.push(RelayId(at));
        }
    }
}

/// Adds, changes and polls relays: other nodes that read messages here. Borrows only the necessary components of
/// [`crate::Delivery`].
#[derive(Debug)]
pub struct RelayHandler<'a> {
    pub(crate) relays: &'a mut Relays,
    pub(crate) feed: &'a Feed,
    pub(crate) interests: &'a mut Interests,
    pub(crate) stats: &'a mut DeliveryStats,
}

impl RelayHandler<'_> {
    /// Adds another node as a reader.
    pub fn open(&mut self) -> RelayId {
        RelayId(self.relays.table.insert(Relay {
            asked: Asked::default(),
            has_unreported: false,
            watched: self.feed.per_vbucket(|_| None),
            next: self.feed.tail(),
            evictions: 0,
            control: VecDeque::new(),
            is_waiting: false,
            has_news: false,
        }))
    }

    /// Removes a relay (another node that reads here) and its interests. Many interests need
    /// [more steps](crate::Delivery::step).
    pub fn close(&mut self, RelayId(at): RelayId) {
        let Some(relay) = self.relays.table.try_remove(at) else { return };
        self.relays.closed.push(relay.asked);
        self.relays.release_closed(self.interests, &mut Work::default());
    }

    /// Returns the relays that have become ready since the last call. The caller must poll each of them.
    pub fn take_woken(&mut self) -> Vec<RelayId> {
        std::mem::take(&mut self.relays.woken)
    }

    /// Adds an interest (patterns and key_partitions) to a relay. `name` is the number that the relay chose for the
    /// interest. An earlier interest with the same number is replaced.
    pub fn add_interest(&mut self, id: RelayId, name: u64, key: InterestKey) {
        self.remove_interest(id, name);
        let Some(relay) = self.relays.table.get_mut(id.0) else { return };
        let interest = self.interests.acquire(key, self.feed.tail());
        let added = self.interests.at_mut(interest);
        added.relays += 1;
        self.relays.interest_bytes += NAME_BYTES + if added.relays == 1 { added.key.heap_bytes() } else { 0 };
        relay.asked.insert(name, interest, added.since);
        let passed = relay.pass();
        relay.control.push_back(Relayed::Wanted(name, passed));
        self.relays.wake(id);
    }

    /// Whether the interests of all relays fit into `room_bytes` with this one. One that another relay has always fits, so that
    /// a subscriber can change its node.
    #[must_use]
    pub fn has_room_for(&self, key: &InterestKey, room_bytes: usize) -> bool {
        self.relays.interest_bytes + NAME_BYTES + key.heap_bytes() <= room_bytes || self.interests.is_relayed(key)
    }

    /// Tells a relay that this node has no memory for its interest with this number.
    pub fn refuse_interest(&mut self, id: RelayId, name: u64) {
        if let Some(relay) = self.relays.table.get_mut(id.0) {
            relay.queue(id, Relayed::Refused(name), &mut self.relays.woken);
        }
    }

    /// Removes the interest with this number from a relay.
    pub fn remove_interest(&mut self, id: RelayId, name: u64) {
        let Some(relay) = self.relays.table.get_mut(id.0) else { return };
        if let Some(interest) = relay.asked.remove(name) {
            self.relays.release(interest, self.interests);
        }
    }

    /// Starts to relay a vbucket at `from`. Without `from`, starts after the last committed message. `watch` is the
    /// relay's id for this request, and the answer repeats this id.
    ///
    /// If the vbucket is not in sync here, or `from` is too far ahead of this node, the relay receives
    /// [`Relayed::Left`]. The relay must then read from the current leader.
    pub fn watch(&mut self, id: RelayId, vbucket: VBucketId, watch: u64, from: Option<(Lineage, Offset)>) {
        let Some(relay) = self.relays.table.get_mut(id.0) else { return };
        let view = self.feed.view(vbucket);
        let mut gaps = Vec::new();
        let next = match from {
            _ if !view.is_ready() || view.is_relayed() => None,
            Some(from) => self.feed.resume(vbucket, from, relay.asked.patterns(self.interests), &mut gaps).ok(),
            None => Some(view.seen().end()),
        };
        self.stats.count_gaps(&gaps);
        let answer = match next {
            None => Relayed::Left(vbucket, watch),
            Some(next) => {
                *relay.watched.at_mut(vbucket) = Some(Watched { watch, next, reported: next });
                if next < view.log().start() {
                    relay.skip_evicted(vbucket, view.log().start());
                }
                if let Some(first) = self.feed.search_from(vbucket, next) {
                    relay.next = relay.next.min(first);
                }
                Relayed::Watching { vbucket, watch, history: view.history(), next, gaps }
            }
        };
        relay.control.push_back(answer);
        self.relays.wake(id);
    }

    /// Stops sending a vbucket to a relay (another node that reads here), because the relay asked for this.
    pub fn unwatch(&mut self, id: RelayId, vbucket: VBucketId) {
        if let Some(relay) = self.relays.table.get_mut(id.0) {
            *relay.watched.at_mut(vbucket) = None;
        }
    }

    /// Tells each relay which offsets were skipped because no message matched. So a relay's positions advance even
    /// while it receives no messages.
    pub fn pass(&mut self) {
        for (at, relay) in &mut self.relays.table {
            let passed = relay.pass();
            if relay.has_news || !passed.is_empty() {
                let frame = relay.report(passed, News::Some);
                relay.queue(RelayId(at), frame, &mut self.relays.woken);
            }
        }
    }

    /// Like [`RelayHandler::pass`], but only for the relays that have advanced past news. They get `news`. Urgent news goes to
    /// all relays.
    pub fn pass_news(&mut self, news: News) {
        for (at, relay) in self.relays.table.iter_mut().filter(|(_, relay)| relay.has_news || news == News::Urgent) {
            relay.has_news = true;
            let passed = relay.pass();
            let frame = relay.report(passed, news);
            relay.queue(RelayId(at), frame, &mut self.relays.woken);
        }
    }

    /// Returns the next frame for a relay, or `None` if the relay has read everything. When there is more to read,
    /// [`RelayHandler::take_woken`] returns the relay's id.
    pub fn poll(&mut self, id: RelayId) -> Option<Relayed> {
        let relay = self.relays.table.get_mut(id.0)?;
        let next = relay.control.pop_front();
        let next = next.or_else(|| relay.read_on(self.feed, self.interests, self.stats));
        relay.is_waiting |= next.is_none();
        next
    }
}

impl Found {
    /// The messages as a framed delivery, and their number.
    fn framed(&self, block: &Block) -> (Bytes, u32) {
        match self {
            Self::All => (block.framed.clone(), block.messages),
            #[expect(clippy::cast_possible_truncation, reason = "a block holds fewer than u32::MAX messages")]
            Self::Some(pieces) => (frame_pieces(block, pieces), pieces.len() as u32),
        }
    }
}

/// Whether a relay still lacks all offsets of a block, or only some of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wanted {
    All,
    Part,
}

impl Relay {
    /// Queues a frame, and adds the relay to `woken` if it waits.
    fn queue(&mut self, id: RelayId, frame: Relayed, woken: &mut Vec<RelayId>) {
        self.control.push_back(frame);
        if std::mem::take(&mut self.is_waiting) {
            woken.push(id);
        }
    }

    /// The frame for the skipped offsets `passed`. It carries `news` if the relay has unreported news.
    fn report(&mut self, passed: Vec<Span>, news: News) -> Relayed {
        if !std::mem::take(&mut self.has_news) {
            return Relayed::Passed(passed, News::None);
        }
        Relayed::Passed(passed, news)
    }

    /// Whether a message of a block matches one of the relay's interests.
    fn asks_for(&self, matches: &Matches) -> bool {
        matches.interests().any(|interest| self.asked.contains(interest))
    }

    /// Moves the relay's position past the feed's entry `seq`. Returns false and changes nothing if the relay has not
    /// read all earlier entries.
    fn step_over(&mut self, seq: BlockSeq) -> bool {
        let next = &mut self.next;
        let is_next = *next == seq;
        if is_next {
            *next = seq.next();
        }
        is_next
    }

    /// Reads the feed up to the next block with a message for this relay.
    fn read_on(&mut self, feed: &Feed, interests: &Interests, stats: &mut DeliveryStats) -> Option<Relayed> {
        self.overtake(feed, interests, stats);
        if let Some(control) = self.control.pop_front() {
            return Some(control);
        }
        let source = &feed.blocks;
        let mut work = Work::default();
        loop {
            self.next = source.at_or_after(self.next);
            let seq = self.next;
            let slot = source.slot(seq)?;
            if work.is_enough() {
                // Interrupt this long scan, so that other readers do not wait. The frame reports the skipped offsets.
                let passed = self.pass();
                return Some(self.report(passed, News::Some));
            }
            work.count_entries(1);
            work.count_runs(slot.block.runs.len());
            self.next = seq.next();
            if slot.kind == Kind::Relayed {
                continue;
            }
            if let Some(frame) = self.pass_hole(feed, seq) {
                stats.gaps += 1;
                return Some(frame);
            }
            let block = &slot.block;
            let Some(wanted) = self.wanted_runs(block) else { continue };
            work.count_messages(block.messages);
            let is_matched = slot.kind == Kind::Log && source.remembers_matches(seq) && seq >= self.asked.since;
            let found = self.found_in(slot, is_matched, wanted, interests);
            let spans = self.advance_past(block, found.is_some());
            if let Some(found) = found {
                let (framed, messages) = found.framed(block);
                stats.relayed_messages += u64::from(messages);
                stats.relayed_bytes += framed.len() as u64;
                let (has_system, has_ttl) = (block.has_system, block.has_ttl);
                return Some(Relayed::Block { framed, messages, has_system, has_ttl, spans });
            }
        }
    }

    /// If the entry `seq` is a hole at the relay's position, moves the position past it, and returns its report.
    fn pass_hole(&mut self, feed: &Feed, seq: BlockSeq) -> Option<Relayed> {
        let (vbucket, hole) = feed.hole(seq)?;
        let view = feed.view(vbucket);
        let watched =
            self.watched.at_mut(vbucket).as_mut().filter(|it| seq >= view.since && hole.contains(&it.next))?;
        let gaps = vec![gap(vbucket, Lineage(0), (watched.next, hole.end), GapReason::Lost)];
        *watched = Watched { next: hole.end, reported: hole.end, ..*watched };
        Some(Relayed::Watching { vbucket, watch: watched.watch, history: view.history(), next: hole.end, gaps })
    }

    /// If the feed evicted messages that the relay had not read and may want, queues a gap for their offsets.
    fn overtake(&mut self, feed: &Feed, interests: &Interests, stats: &mut DeliveryStats) {
        if self.next >= feed.oldest_recent() || self.evictions == feed.blocks.evictions {
            return;
        }
        self.evictions = feed.blocks.evictions;
        for (vbucket, view) in feed.views() {
            let (log, next) = (view.log(), view.log().start());
            let Some(watched) = self.watched.at(vbucket).filter(|it| it.next < next) else { continue };
            if feed.evicted.at(vbucket).excludes(watched.next..next, self.asked.patterns(interests)) {
                self.skip_evicted(vbucket, next);
                continue;
            }
            let Watched { watch, reported, .. } = watched;
            let reason = if reported < log.base { GapReason::Lost } else { GapReason::Slow };
            let gaps = vec![gap(vbucket, log.lineage(), (reported, next), reason)];
            stats.gaps += 1;
            *self.watched.at_mut(vbucket) = Some(Watched { watch, next, reported: next });
            self.control.push_back(Relayed::Watching { vbucket, watch, history: view.history(), next, gaps });
        }
    }

    /// Moves the position in a vbucket to the log's `start`, past evicted messages that the relay does not want.
    fn skip_evicted(&mut self, vbucket: VBucketId, start: Offset) {
        self.watched.at_mut(vbucket).iter_mut().for_each(|watched| watched.next = start);
        self.has_unreported = true;
        self.has_news = true;
    }

    /// Finds the messages of a block that the relay must get. `is_matched` says whether the block's cached match
    /// results cover all interests of the relay. If not, this function matches each message itself.
    fn found_in(&self, slot: &Slot, is_matched: bool, wanted: Wanted, interests: &Interests) -> Option<Found> {
        let found = match slot.matches.as_ref().filter(|_| is_matched) {
            Some(matches) => matches.union(|interest| self.asked.contains(interest), &slot.block),
            None => self.matching_pieces(&slot.block, interests),
        };
        if wanted == Wanted::All {
            return found;
        }
        let mut pieces = match found? {
            Found::All => {
                let mut all = Vec::with_capacity(slot.block.messages as usize);
                all.extend(pieces_of(&slot.block).map(|(piece, _)| piece));
                all
            }
            Found::Some(pieces) => pieces,
        };
        pieces.retain(|piece| piece.scan(&slot.block).is_some_and(|(_, fields)| self.wants(&fields, &slot.block)));
        (!pieces.is_empty()).then_some(Found::Some(pieces))
    }

    /// The messages of a block that any of the relay's interests wants, found by checking each message.
    fn matching_pieces(&self, block: &Block, interests: &Interests) -> Option<Found> {
        if !block.has_system && interests.match_all.iter().any(|interest| self.asked.contains(*interest)) {
            return Some(Found::All);
        }
        let (mut pieces, mut found) = (Vec::new(), Vec::new());
        for (piece, message) in pieces_of(block) {
            let Ok(fields) = Fields::scan(message) else { continue };
            found.clear();
            interests.find(fields.key.of(message), fields.key_partition.of(message), true, &mut found);
            let wants = |interest: &InterestId| interests.at(*interest).wants_partition_of(message, &fields);
            if found.iter().any(|interest| self.asked.contains(*interest) && wants(interest)) {
                pieces.push(piece);
            }
        }
        (!pieces.is_empty()).then_some(Found::Some(pieces))
    }

    /// Whether the relay still needs the whole block, a part of it, or nothing (`None`).
    ///
    /// A block has a range of offsets for each of its vbuckets. The relay needs a range only if it requested the
    /// vbucket, and the range contains its next offset. This excludes ranges that the relay has read, and leftovers
    /// from an earlier copy of the vbucket on this node.
    fn wanted_runs(&self, block: &Block) -> Option<Wanted> {
        let needs = |vbucket, first: Offset, end: Offset| {
            self.watched.at(vbucket).map(|watched| (first <= watched.next && watched.next < end, first == watched.next))
        };
        let (mut some, mut all) = (false, true);
        for run in block.runs.iter() {
            let (is_wanted, is_whole) = needs(run.vbucket, run.first, run.end()).unwrap_or_default();
            some |= is_wanted;
            all &= is_wanted && is_whole;
        }
        some.then_some(if all { Wanted::All } else { Wanted::Part })
    }

    fn wants(&self, fields: &Fields, block: &Block) -> bool {
        // Skip a message with an invalid vbucket number instead of panicking. The block may come from a faulty node.
        let Ok(vbucket) = u16::try_from(fields.vbucket).map(VBucketId) else { return false };
        let Some(Some(watched)) = self.watched.get(vbucket) else { return false };
        let run = block.runs.iter().find(|run| run.vbucket == vbucket);
        run.is_some_and(|run| run.first <= watched.next) && fields.offset >= watched.next.0
    }

    /// Moves the relay's positions past a block.
    ///
    /// Set `is_reported` when the relay gets a frame for this block. The result then lists the offsets that the frame
    /// must report, including earlier offsets that were skipped without a report. Otherwise the result is empty.
    fn advance_past(&mut self, block: &Block, is_reported: bool) -> Vec<Span> {
        self.has_news = self.has_news || has_news(block);
        self.has_unreported |= !is_reported;
        let mut spans = Vec::new();
        for run in block.runs.iter() {
            let watched = self.watched.at_mut(run.vbucket).as_mut();
            let Some(watched) = watched.filter(|it| run.first <= it.next && it.next < run.end()) else { continue };
            watched.next = run.end();
            if is_reported {
                spans.push(Span { vbucket: run.vbucket, first: watched.reported, end: watched.next });
                watched.reported = watched.next;
            }
        }
        spans
    }

    /// Returns the offsets that were skipped for this relay and not yet reported to it. Marks them as reported, so the
    /// caller must send them.
    fn pass(&mut self) -> Vec<Span> {
        let mut spans = Vec::new();
        if !std::mem::take(&mut self.has_unreported) {
            return spans;
        }
        for (vbucket, watched) in (0..).map(VBucketId).zip(self.watched.values_mut()) {
            let Some(watched) = watched.as_mut().filter(|watched| watched.reported < watched.next) else { continue };
            spans.push(Span { vbucket, first: watched.reported, end: watched.next });
            watched.reported = watched.next;
        }
        spans
    }
}
