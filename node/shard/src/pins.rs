//! Pins keep the messages of a group with `reject` in the log, until that group has settled or saved them.
//!
//! Each replica matches its committed blocks with the [gates](crate::gates), and notes the offsets that each group wants. The node
//! then asks for the group's *floors*: the offsets below which its committed records need the log no more. Only a floor removes a
//! pin, so pins outlast a coordinator. Blocks from before a gate are matched when the eviction reaches them.
//!
//! A log has no holes, so a pin *holds* all later messages of its vbucket too, whatever their key. When pins hold too much, leaders
//! reject the pushes that would add to it. The records of groups always pass, because they raise the floors.
//!
//! **Invariant:** the eviction takes no pinned message, unless pins overfill the node. See [`Pins::abandon`].

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_delivery::{Block, BlockSeq, Entry, Feed, Kind, Selector};
use broky_proto::id::{Offset, VBucketCount, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::planted::Bug;
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{stored_messages, stored_position};
use rustc_hash::FxHashMap;

use crate::budget::{PinUsage, three_quarters};
use crate::gates::Gate;
use crate::logs::block::{entries_of, scan};
use crate::outcome::reason::Reason;

/// One question names at most so many groups of a shard, because a coordinator answers it in one step.
const ASKED_GROUPS_MAX: usize = 32;
/// It takes no further group when it names so many vbuckets.
const ASKED_VBUCKETS_MAX: usize = 4_096;
/// When the pinned jobs have reached their limit, a group may still have this part of it. So stuck groups stop no other one.
const SMALL_GROUP_DIVISOR: usize = 32;
/// The same for the bytes that a vbucket holds.
const SMALL_VBUCKET_DIVISOR: usize = 64;
/// About the memory of a [`Pin`], with its entries in `Starts::all`.
const PIN_BYTES: usize = 256;

/// Some offsets for each group: the ends of its pins, or its floors.
pub type GroupOffsets = BTreeMap<String, Vec<(VBucketId, Offset)>>;

/// How soon a node needs floors.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Urgency {
    /// Within some seconds.
    #[default]
    Low,
    /// At once.
    High,
    /// At once, and the groups must save their jobs early. Otherwise pushes will wait.
    Highest,
}

/// The pins of one shard.
#[derive(Debug)]
pub(crate) struct Pins {
    /// In the order of the selector.
    groups: Vec<Pinner>,
    selector: Selector,
    starts: Starts,
    /// The blocks before this one may not have been matched with all gates.
    unmatched_before: BlockSeq,
    next_id: u64,
    /// The group with which the next question begins.
    next_asked: usize,
    /// The number of entries in all [`Pinner::pins`].
    len: usize,
    /// The sum of [`Pinner::job_bytes`].
    job_bytes: usize,
    /// The pins of the whole node, and their limits, at the latest [`Pins::weigh`].
    node: PinUsage,
    max: PinUsage,
    /// Whether the shard has asked for floors since its latest question.
    has_called: bool,
    /// Whether [`Pins::abandon`] has given up a pin. The caller resets it.
    pub(crate) has_abandoned: bool,
    /// Whether the process is new, and may lack gates. It then evicts nothing, unless it exceeds its limit by far.
    pub(crate) awaits_gates: bool,
}

/// The pins of one group.
#[derive(Debug)]
struct Pinner {
    id: u64,
    gate: Arc<Gate>,
    pins: FxHashMap<VBucketId, Pin>,
    job_bytes: usize,
}

/// The pinned offsets of one group in one vbucket. Under load, a floor never passes the newest message. So new messages begin
/// another span after a question.
#[derive(Default, Debug)]
struct Pin {
    floor: Offset,
    asked: Option<Span>,
    newer: Option<Span>,
}

#[derive(Clone, Copy, Debug)]
struct Span {
    first: Offset,
    end: Offset,
    /// The size of its messages that the group wants, as a backlog counts it.
    job_bytes: usize,
}

/// The first offsets of all spans.
#[derive(Debug)]
struct Starts {
    /// By vbucket, offset and [`Pinner::id`].
    all: BTreeMap<(VBucketId, Offset, u64), Start>,
    held: VBucketMap<Held>,
    held_bytes: usize,
    /// The number of vbuckets with [`Held::is_blocked`].
    blocked: usize,
    /// The vbuckets whose [`Held`] is outdated.
    changed: Vec<VBucketId>,
}

#[derive(Debug)]
struct Start {
    /// The vbucket's [`added_bytes`](broky_delivery::Holding::added_bytes) before the span. 0 when that is unknown.
    added_bytes: usize,
    reason: Reason,
}

/// The part of a vbucket from its first pinned offset on.
#[derive(Clone, Copy, Default, Debug)]
struct Held {
    first: Option<Offset>,
    bytes: usize,
    /// Whether the eviction has reached `first`, so that it can take nothing from the vbucket.
    is_blocked: bool,
}

impl Pins {
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        let held = VBucketMap::new(vbuckets, |_| Held::default());
        Self {
            groups: Vec::new(),
            selector: Selector::new([]),
            starts: Starts { all: BTreeMap::new(), held, held_bytes: 0, blocked: 0, changed: Vec::new() },
            unmatched_before: BlockSeq(0),
            next_id: 0,
            next_asked: 0,
            len: 0,
            job_bytes: 0,
            node: PinUsage::default(),
            max: PinUsage::default(),
            has_called: false,
            has_abandoned: false,
            awaits_gates: false,
        }
    }

    #[inline]
    pub(crate) fn has_gates(&self) -> bool {
        !self.groups.is_empty()
    }

    #[inline]
    pub(crate) fn heap_bytes(&self) -> usize {
        self.len * PIN_BYTES
    }

    pub(crate) fn usage(&self) -> PinUsage {
        PinUsage { held_bytes: self.starts.held_bytes, job_bytes: self.job_bytes }
    }

    /// Replaces the gates. A group keeps its pins while it has any gate.
    pub(crate) fn set_gates(&mut self, gates: &[Arc<Gate>], feed: &Feed) {
        let mut before: BTreeMap<_, _> = self.groups.drain(..).map(|it| (it.gate.group().to_owned(), it)).collect();
        for gate in gates {
            let known = before.remove(gate.group());
            if known.as_ref().is_none_or(|known| !known.gate.wants_the_same(gate)) {
                self.unmatched_before = feed.tail();
            }
            self.next_id += 1;
            let new = || Pinner { id: self.next_id, gate: gate.clone(), pins: FxHashMap::default(), job_bytes: 0 };
            self.groups.push(Pinner { gate: gate.clone(), ..known.unwrap_or_else(new) });
        }
        for mut gone in before.into_values() {
            self.job_bytes -= gone.job_bytes;
            self.len -= gone.pins.len();
            for (vbucket, mut pin) in gone.pins.drain() {
                pin.raise_floor(Offset(u64::MAX), (vbucket, gone.id), &mut self.starts);
            }
        }
        self.selector = Selector::new(gates.iter().map(|gate| gate.interest()));
        self.starts.recount(feed);
    }

    /// Pins the wanted messages of a committed block. Call [`Pins::recount`] when the block is in the feed.
    pub(crate) fn note_block(&mut self, kind: Kind, block: &Block, entries: &[Entry], feed: &Feed) {
        // Most hidden blocks are copies of old messages.
        self.pin_wanted(block, entries, kind == Kind::Log, |vbucket| feed.holding(vbucket).added_bytes());
        if !self.starts.all.is_empty() {
            self.starts.note_changes(block);
        }
    }

    /// Measures the vbuckets that have changed.
    pub(crate) fn recount(&mut self, feed: &Feed) {
        self.starts.recount(feed);
    }

    /// The vbuckets that the eviction must leave in a block, ascending. Call [`Pins::recount`] after the eviction.
    #[inline]
    pub(crate) fn kept_in(&mut self, seq: BlockSeq, feed: &Feed) -> Vec<VBucketId> {
        let Some(block) = feed.block(seq).filter(|_| self.has_gates()) else { return Vec::new() };
        if seq < self.unmatched_before {
            self.pin_wanted(block, &entries_of(block), false, |_| 0);
            self.starts.recount(feed);
        }
        if self.starts.all.is_empty() {
            return Vec::new();
        }
        self.starts.note_changes(block);
        let mut kept = Vec::new();
        for run in block.runs.iter() {
            let held = self.starts.held.at_mut(run.vbucket);
            if held.first.is_none_or(|first| run.end() <= first) {
                continue;
            }
            kept.push(run.vbucket);
            if !held.is_blocked && feed.holding(run.vbucket).oldest_spared().is_none_or(|oldest| oldest == seq) {
                held.is_blocked = true;
                self.starts.blocked += 1;
            }
        }
        kept.sort_unstable();
        kept
    }

    /// Whether the eviction has found that it can take nothing from a vbucket.
    #[inline]
    pub(crate) fn is_blocked(&self, vbucket: VBucketId) -> bool {
        self.starts.blocked > 0 && self.starts.held.at(vbucket).is_blocked
    }

    /// The number of such vbuckets.
    pub(crate) fn blocked(&self) -> usize {
        self.starts.blocked
    }

    /// Sets the pins of the whole node, and their limits. Returns whether the caller must ask for floors.
    pub(crate) fn weigh(&mut self, node: PinUsage, max: PinUsage) -> bool {
        self.node = node;
        self.max = max;
        self.urgency() > Urgency::Low && !std::mem::replace(&mut self.has_called, true)
    }

    /// Whether [`Pins::rejects`] can reject a message that no gate wants.
    #[inline]
    pub(crate) fn is_crowded(&self) -> bool {
        self.has_gates() && self.node.held_bytes > self.max.held_bytes / 3 * 2
    }

    /// Why a message must wait. `gates` are the numbers of the gates that want it.
    pub(crate) fn rejects(&self, vbucket: VBucketId, gates: impl Iterator<Item = usize>) -> Option<&Reason> {
        let is_full = self.node.held_bytes > self.max.held_bytes;
        let bytes_max = if is_full { 0 } else { self.max.held_bytes / SMALL_VBUCKET_DIVISOR };
        if self.is_crowded() && self.starts.held.at(vbucket).bytes > bytes_max {
            return self.starts.first(vbucket).map(|(_, start)| &start.reason);
        }
        let has_many_jobs = |group: &Pinner| {
            self.node.job_bytes > self.max.job_bytes && group.job_bytes > self.max.job_bytes / SMALL_GROUP_DIVISOR
        };
        let mut groups = gates.filter_map(|at| self.groups.get(at));
        groups.find(|group| is_full || has_many_jobs(group)).map(|group| &group.gate.unread)
    }

    /// The floors that would remove the oldest pins of the next groups, and how soon to ask again.
    pub(crate) fn ask(&mut self) -> (GroupOffsets, Urgency) {
        self.has_called = false;
        let mut asked = GroupOffsets::new();
        let mut vbuckets = 0;
        for group in self.groups.iter_mut().skip(self.next_asked) {
            if asked.len() >= ASKED_GROUPS_MAX || vbuckets >= ASKED_VBUCKETS_MAX {
                return (asked, self.urgency().max(Urgency::High));
            }
            self.next_asked += 1;
            let end_of = |(vbucket, pin): (&VBucketId, &mut Pin)| {
                pin.asked = pin.asked.or_else(|| pin.newer.take());
                Some((*vbucket, pin.asked?.end))
            };
            let ends: Vec<_> = group.pins.iter_mut().filter_map(end_of).collect();
            vbuckets += ends.len();
            if !ends.is_empty() {
                asked.insert(group.gate.group().to_owned(), ends);
            }
        }
        self.next_asked = 0;
        (asked, self.urgency())
    }

    /// Removes the pins below these floors.
    pub(crate) fn handle_floors(&mut self, floors: &GroupOffsets, feed: &Feed) {
        let has_unmatched = feed.oldest() < self.unmatched_before;
        for group in &mut self.groups {
            for (vbucket, floor) in floors.get(group.gate.group()).into_iter().flatten() {
                let Some(pin) = group.pins.get_mut(vbucket) else { continue };
                let bytes = pin.raise_floor(*floor, (*vbucket, group.id), &mut self.starts);
                group.job_bytes -= bytes;
                self.job_bytes -= bytes;
                // Without its floor, each further block of old messages would pin the vbucket again.
                let awaits_old_blocks = has_unmatched || feed.view(*vbucket).log().end() < *floor;
                if pin.asked.or(pin.newer).is_none() && !awaits_old_blocks {
                    group.pins.remove(vbucket);
                    self.len -= 1;
                }
            }
        }
        self.starts.recount(feed);
    }

    /// The last resort of a node that its pins overfill: gives up the pins of one vbucket. Returns false when it has none to give up.
    ///
    /// A follower cannot reject blocks, and a leader does not reject records. The node prefers a vbucket that it only follows,
    /// because the leader keeps its pins.
    pub(crate) fn abandon(&mut self, feed: &Feed, is_led: impl Fn(VBucketId) -> bool) -> bool {
        let blocked = self.starts.held.iter().filter(|(_, held)| held.is_blocked);
        let gain = |(vbucket, held): &(VBucketId, &Held)| if is_led(*vbucket) { held.bytes / 4 } else { held.bytes };
        let Some((vbucket, _)) = blocked.max_by_key(gain) else { return false };
        let floor = vec![(vbucket, feed.view(vbucket).log().end())];
        let floors = self.groups.iter().map(|group| (group.gate.group().to_owned(), floor.clone())).collect();
        self.handle_floors(&floors, feed);
        self.has_abandoned = true;
        !self.is_blocked(vbucket)
    }

    fn urgency(&self) -> Urgency {
        let Self { node, max, .. } = self;
        if self.starts.all.is_empty() {
            Urgency::Low
        } else if node.held_bytes > max.held_bytes / 2 || node.job_bytes > three_quarters(max.job_bytes) {
            Urgency::Highest
        } else if node.held_bytes > max.held_bytes / 4 || node.job_bytes > max.job_bytes / 4 || self.blocked() > 0 {
            Urgency::High
        } else {
            Urgency::Low
        }
    }

    /// Only a new block brings jobs for the backlogs, and only an old one can be history.
    #[expect(clippy::indexing_slicing, reason = "the entries are of this block, and the selector numbers these groups")]
    fn pin_wanted(&mut self, block: &Block, entries: &[Entry], is_new: bool, added: impl Fn(VBucketId) -> usize) {
        if Bug::EvictPinned.is_planted() {
            return;
        }
        for entry in entries {
            for at in self.selector.find_stored(block, entry) {
                let group = &mut self.groups[*at];
                let stored = &block.framed[entry.start as usize..][..entry.len as usize];
                let is_of_block = |(vbucket, _): &(VBucketId, Offset)| self.starts.held.get(*vbucket).is_some();
                let Some((vbucket, offset)) = stored_position(stored).filter(is_of_block) else { continue };
                if !is_new && group.gate.history_until.is_some_and(|until| stored_at(stored) < until) {
                    continue;
                }
                let pin = group.pins.entry(vbucket).or_insert_with(|| {
                    self.len += 1;
                    Pin::default()
                });
                if offset < pin.floor {
                    continue;
                }
                let is_asked = pin.asked.is_some_and(|span| offset < span.end);
                let span = if is_asked { &mut pin.asked } else { &mut pin.newer };
                if span.is_none_or(|span| offset < span.first) {
                    if let Some(span) = span {
                        self.starts.all.remove(&(vbucket, span.first, group.id));
                    }
                    let start = Start { added_bytes: added(vbucket), reason: group.gate.unread.clone() };
                    self.starts.all.insert((vbucket, offset, group.id), start);
                    self.starts.changed.push(vbucket);
                }
                let span = span.get_or_insert(Span { first: offset, end: offset, job_bytes: 0 });
                let job_bytes = if is_new { stored.len() + BACKLOG_OVERHEAD_BYTES } else { 0 };
                span.first = span.first.min(offset);
                span.end = span.end.max(offset.plus(1));
                span.job_bytes += job_bytes;
                group.job_bytes += job_bytes;
                self.job_bytes += job_bytes;
            }
        }
    }
}

impl Pin {
    /// Removes the offsets below `floor`. Returns the [`Span::job_bytes`] of the spans that have ended.
    fn raise_floor(&mut self, floor: Offset, (vbucket, id): (VBucketId, u64), starts: &mut Starts) -> usize {
        self.floor = self.floor.max(floor);
        let mut job_bytes = 0;
        for place in [&mut self.asked, &mut self.newer] {
            let Some(span) = place.as_mut().filter(|span| span.first < floor) else { continue };
            let Some(start) = starts.all.remove(&(vbucket, span.first, id)) else {
                unreachable!("the span at offset {} of vbucket {vbucket} has no start", span.first)
            };
            starts.changed.push(vbucket);
            if floor < span.end {
                span.first = floor;
                starts.all.insert((vbucket, floor, id), start);
            } else {
                job_bytes += span.job_bytes;
                *place = None;
            }
        }
        job_bytes
    }
}

impl Starts {
    fn first(&self, vbucket: VBucketId) -> Option<(Offset, &Start)> {
        let ((of, offset, _), start) = self.all.range((vbucket, Offset::ZERO, 0)..).next()?;
        (*of == vbucket).then_some((*offset, start))
    }

    /// Notes the pinned vbuckets of a block that enters or leaves the feed.
    fn note_changes(&mut self, block: &Block) {
        let vbuckets = block.runs.iter().map(|run| run.vbucket);
        self.changed.extend(vbuckets.filter(|vbucket| self.held.at(*vbucket).first.is_some()));
    }

    fn recount(&mut self, feed: &Feed) {
        while let Some(vbucket) = self.changed.pop() {
            let before = *self.held.at(vbucket);
            let holding = feed.holding(vbucket);
            let held = self.first(vbucket).map_or_else(Held::default, |(first, start)| Held {
                first: Some(first),
                bytes: (holding.added_bytes() - start.added_bytes).min(holding.bytes()),
                is_blocked: before.is_blocked && before.first == Some(first),
            });
            self.held_bytes = self.held_bytes - before.bytes + held.bytes;
            self.blocked -= usize::from(before.is_blocked && !held.is_blocked);
            *self.held.at_mut(vbucket) = held;
        }
    }
}

/// When a message was stored, in Unix nanoseconds. `stored` begins with its tag and length.
fn stored_at(stored: &[u8]) -> i64 {
    stored_messages(stored).flatten().next().map_or(i64::MAX, |(_, message)| scan(message).ts_broker)
}
