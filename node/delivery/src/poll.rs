//! Finds the next delivery of a subscription.
//!
//! Readers pull. Each call returns one framed delivery, and the transport calls again when it has room. For the newest
//! blocks, the reader uses the match results that the feed remembers. For older blocks, or when only a part of a block
//! may be sent, the reader checks each message itself.
//!
//! A reader that keeps up gets one delivery per block: the block's own bytes if it wants all messages. For a reader
//! that is behind, [`frame::join`] merges small deliveries into one frame. That saves the overhead per frame in the
//! transport and the client.

use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::v1::{self, ErrorCode, OnSlow};
use broky_proto::vbucket_map::VBucketMap;
use bytes::Bytes;

use crate::blocks::{ArenaId, BlockSeq, Slot};
use crate::checkpoint::Checkpoint;
use crate::evict::resume_overtaken;
use crate::feed::{Feed, vbucket_of};
use crate::fill::{Filled, Range};
use crate::interest::Interest;
use crate::live::frame_with_cursors;
use crate::matching::{frame_pieces, scan_stored};
use crate::node_info::NodeInfo;
use crate::retained::Retained;
use crate::search::BlockSearch;
use crate::stats::DeliveryStats;
use crate::subscription::{Heartbeats, Position, Resuming, Subscription, SubscriptionId};
use crate::view::Kind;
use crate::work::Work;

/// A framed delivery, with the facts that its carrier needs.
#[derive(Clone, Debug)]
pub struct Framed {
    /// A gRPC prefix, and an encoded `Delivery`.
    pub bytes: Bytes,
    /// The part that the frame plays in its subscription.
    pub content: Content,
    /// Number of messages and retained values, including the `expired` ones.
    pub messages: u32,
    /// Number of messages that [`crate::Delivery::drop_expired`] has removed. They cost no credit.
    pub expired: u64,
    /// The block whose memory `bytes` shares, and its arena. `None` when the frame has its own memory.
    pub block: Option<(BlockSeq, ArenaId)>,
    /// Whether a message may have a time to live.
    pub may_expire: bool,
}

/// The part that a frame plays in its subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Content {
    /// The frame begins a phase of the subscription. It is the confirmation, or it marks the end of the retained values.
    Milestone,
    /// Only messages. [`frame::join`] can merge such frames.
    Messages,
    /// Only the reader's cursors. The caller sends them with a heartbeat.
    Cursors,
    /// Gaps, retained values, or messages from another node.
    Other,
}

impl Framed {
    /// A frame with its own memory.
    pub(crate) fn copied(bytes: Bytes, content: Content, messages: u32) -> Self {
        Self { bytes, content, messages, expired: 0, block: None, may_expire: messages > 0 }
    }

    /// The credit that the frame spends.
    #[must_use]
    pub fn cost(&self) -> u64 {
        u64::from(self.messages) - self.expired
    }

    /// Time when the first message was stored, in Unix nanoseconds. `None` unless the frame holds only messages.
    #[must_use]
    pub fn stored_at(&self) -> Option<i64> {
        let encoded = self.bytes.get(frame::PREFIX_LEN..).filter(|_| self.content == Content::Messages)?;
        scan_stored(encoded).map(|(_, fields)| fields.ts_broker)
    }
}

/// The result of polling a subscription.
#[derive(Debug)]
pub enum Poll<F = Bytes> {
    /// A framed delivery to send. More deliveries may follow at once.
    Frame(F),
    /// There is nothing to send now. The node wakes the reader when there is more to read.
    Pending,
    /// This call found nothing, but more blocks are left to search. Poll other readers first, then this one again.
    Yield,
    /// All requested messages were sent. Close the subscription.
    Done,
    /// The subscription has ended for this reason. Close it.
    Ended(Refusal),
}

/// For a reader that is behind, deliveries below this size are copied into one frame. Sent separately, each would need
/// about this many bytes of overhead in the transport. So the copy uses no more memory than it saves.
pub const SMALL_BYTES: usize = 256;
/// Joined deliveries stay below this size: 16 KiB, the default limit of an HTTP/2 frame.
pub const JOINED_BYTES_MAX: usize = 16 << 10;

/// One subscription, with the state that is necessary to poll it.
pub(crate) struct Reader<'a> {
    pub(crate) id: SubscriptionId,
    pub(crate) subscription: &'a mut Subscription,
    pub(crate) interest: &'a mut Interest,
    pub(crate) feed: &'a mut Feed,
    pub(crate) checkpoint: &'a mut Checkpoint,
    pub(crate) retained: &'a Retained,
    pub(crate) info: &'a NodeInfo,
    /// Requests for history (messages from before a subscription opened). The caller has to send them to other nodes.
    pub(crate) fills: &'a mut Vec<(SubscriptionId, Vec<(VBucketId, Range)>)>,
    pub(crate) stats: &'a mut DeliveryStats,
    pub(crate) work: &'a mut Work,
    /// Whether the next poll can skip blocks by their [digests](crate::digest).
    pub(crate) shares_search: bool,
}

impl Reader<'_> {
    pub(crate) fn poll(&mut self) -> Poll<Framed> {
        let poll = self.find_next();
        self.subscription.transport.is_waiting = matches!(poll, Poll::Pending) && self.subscription.filling.is_none();
        if let Poll::Frame(frame) = &poll {
            self.stats.count_sent(&frame.bytes, frame.messages);
            if frame.block.is_none() {
                self.work.count_copy(frame.bytes.len());
            }
        }
        poll
    }

    fn find_next(&mut self) -> Poll<Framed> {
        if let Some(frame) = self.subscription.confirmation.take() {
            return Poll::Frame(Framed::copied(frame, Content::Milestone, 0));
        }
        if let Some(ended) = &self.subscription.ended {
            return Poll::Ended(ended.clone());
        }
        if let Some(refusal) = self.interest.refusal.as_deref().filter(|_| self.subscription.is_local) {
            return Poll::Ended(refusal.clone());
        }
        if self.subscription.opening.is_some() {
            return Poll::Pending;
        }
        if let Some(frame) = self.cursors() {
            return Poll::Frame(Framed::copied(frame, Content::Cursors, 0));
        }
        match if self.subscription.filling.is_some() { self.poll_fill() } else { Filled::Done } {
            Filled::Frame(frame) => return Poll::Frame(frame),
            Filled::Waits => return Poll::Pending,
            Filled::Yield => return Poll::Yield,
            Filled::Done => {}
        }
        if self.subscription.is_done {
            return Poll::Done;
        }
        match self.poll_feed() {
            Poll::Pending if self.subscription.is_done => Poll::Done,
            Poll::Pending => match self.cursors() {
                Some(frame) => Poll::Frame(Framed::copied(frame, Content::Cursors, 0)),
                None => Poll::Pending,
            },
            poll => poll,
        }
    }

    /// The reader's cursors, when they are due.
    #[inline]
    fn cursors(&mut self) -> Option<Bytes> {
        if self.subscription.heartbeats.is_due { self.due_cursors() } else { None }
    }

    #[inline(never)]
    fn due_cursors(&mut self) -> Option<Bytes> {
        let subscription = &mut *self.subscription;
        // Omit the cursors unless the reader is exactly at the end of the readable messages. The cursors name that end,
        // and the client resumes from them. After a reconnect, a reader that is behind would skip messages. A reader
        // that has already read further at another node would get duplicates.
        subscription.heartbeats.is_due &= subscription.is_source || subscription.heartbeats.has_asked;
        if !(subscription.is_live() || subscription.client != 0 && Bug::EarlyCheckpoint.is_planted())
            || subscription.is_done
            || subscription.resuming.is_some()
            || subscription.filling.is_some()
        {
            return None;
        }
        if subscription.client != 0 && self.interest.vbuckets.is_none() {
            let Subscription { client, heartbeats, .. } = subscription;
            return Some(self.checkpoint.frame_for(*client, heartbeats, self.feed, &self.info.config));
        }
        subscription.heartbeats =
            Heartbeats { cursors_at_bytes: self.feed.blocks.bytes_total, ..Heartbeats::default() };
        let is_shared = subscription.is_source && self.interest.vbuckets.is_none();
        let tail = self.feed.tail();
        if let Some((_, framed)) = self.feed.shared_cursors.as_ref().filter(|(at, _)| is_shared && *at == tail) {
            return Some(framed.clone());
        }
        if self.interest.vbuckets.is_some() {
            let cursors = self.feed.cursors(self.interest, |_, view| view.seen().end());
            return Some(frame::encode(&v1::Delivery { cursors, ..v1::Delivery::default() }));
        }
        let framed = frame_with_cursors(&[], self.feed.live_start());
        if is_shared {
            self.feed.shared_cursors = Some((tail, framed.clone()));
        }
        Some(framed)
    }

    fn poll_feed(&mut self) -> Poll<Framed> {
        match &self.subscription.position {
            Position::Overtaken { from, next, .. } => self.report_overtaken(*next, &from.clone()),
            Position::Behind { next, skip } if self.subscription.may_send() => self.read_on(*next, *skip),
            Position::Unset | Position::Behind { .. } => Poll::Pending,
            Position::Live { .. } => {
                self.subscription.stop_resuming(self.feed.tail(), self.feed);
                Poll::Pending
            }
        }
    }

    /// Searches the feed from block `next` on. Stops at a delivery for the reader, at the end of the feed, or after
    /// the work of one step. `skip` counts the wanted messages of block `next` that the reader has already
    /// received.
    fn read_on(&mut self, mut next: BlockSeq, mut skip: u32) -> Poll<Framed> {
        let first = self.feed.at_or_after(next);
        let tail = self.feed.tail();
        // Digests help only at the start of a block. A reader whose steps all end inside blocks would never get there.
        let ends_with_block = self.shares_search && self.subscription.search.as_ref().is_some_and(|it| it.seq == first);
        loop {
            next = self.feed.at_or_after(next);
            // Each poll enters one block. Otherwise digests could use up all steps of a reader.
            if first < next && next < tail && (self.work.is_enough() || ends_with_block) {
                self.subscription.set_behind(next, skip);
                return Poll::Yield;
            }
            self.subscription.stop_resuming(next, self.feed);
            if next >= tail {
                self.subscription.join_live(self.id, self.interest);
                return Poll::Pending;
            }
            if self.subscription.is_done {
                return Poll::Done;
            }
            let part = match self.read_block(next, skip) {
                Read::Part(part) => part,
                Read::Nothing => {
                    (next, skip) = (next.next(), 0);
                    continue;
                }
                Read::Paused => {
                    self.subscription.set_behind(next, skip);
                    return Poll::Yield;
                }
            };
            self.count_gaps(&part.gaps);
            let held = self.subscription.transport.holds;
            let frame = self.take((next, skip), part);
            let is_small = frame.bytes.len() < SMALL_BYTES && frame.content == Content::Messages;
            return Poll::Frame(if is_small { self.join_small(frame, held) } else { frame });
        }
    }

    /// Moves the reader's position past the messages in `part`, and returns its frame. `seq` and `skip` are the old
    /// position: a block, and how many messages the reader had already received from that block.
    fn take(&mut self, (seq, skip): (BlockSeq, u32), part: Part) -> Framed {
        let Part { framed: bytes, messages, has_rest, is_copy, gaps } = part;
        // A spared block is in no arena that a transport could pin.
        let is_copy = is_copy || seq < self.feed.oldest_recent();
        if has_rest {
            let Some(search) = &mut self.subscription.search else { unreachable!("only a search divides {seq:?}") };
            search.note_sent(messages);
            self.subscription.set_behind(seq, skip + messages);
        } else {
            self.subscription.search = None;
            self.subscription.set_behind(seq.next(), 0);
        }
        self.subscription.spend(messages);
        if !is_copy {
            self.subscription.transport.holds = Some(seq);
        }
        let content = if gaps.is_empty() { Content::Messages } else { Content::Other };
        let Some(Slot { block, .. }) = self.feed.blocks.slot(seq) else { unreachable!("{seq:?} was just read") };
        Framed {
            bytes,
            content,
            messages,
            expired: 0,
            block: (!is_copy).then_some((seq, block.arena)),
            may_expire: block.has_ttl,
        }
    }

    /// Copies the small delivery `first` and the small deliveries after it into one frame. If no small delivery
    /// follows, returns `first`.
    ///
    /// `held` is the value of `transport.holds` from before `first` was read. That field names the block that the
    /// transport may keep in memory.
    fn join_small(&mut self, mut first: Framed, held: Option<BlockSeq>) -> Framed {
        let mut len = first.bytes.len();
        let mut parts = Vec::new();
        while len <= JOINED_BYTES_MAX - SMALL_BYTES
            && let Some(next) = self.read_small()
        {
            if parts.is_empty() {
                parts.push(first.bytes.clone());
            }
            len += next.bytes.len();
            first.messages += next.messages;
            first.may_expire |= next.may_expire;
            parts.push(next.bytes);
        }
        if parts.is_empty() {
            return first;
        }
        // `take` may have recorded that the transport holds one of these blocks. Undo that: the transport gets a copy,
        // which keeps no block in memory.
        self.subscription.transport.holds = held;
        Framed { bytes: frame::join(&parts), block: None, ..first }
    }

    /// Returns the reader's next delivery, and moves the reader's position past it. Returns `None` if there is no
    /// delivery, or if it is not small ([`SMALL_BYTES`]).
    fn read_small(&mut self) -> Option<Framed> {
        let tail = self.feed.tail();
        loop {
            let Position::Behind { next, skip: 0 } = self.subscription.position else { return None };
            let next = self.feed.at_or_after(next);
            if next >= tail || !self.subscription.may_send() || self.work.is_enough() {
                return None;
            }
            self.subscription.stop_resuming(next, self.feed);
            if self.subscription.is_done {
                return None;
            }
            match self.read_block(next, 0) {
                Read::Nothing => self.subscription.set_behind(next.next(), 0),
                Read::Part(part) if part.framed.len() < SMALL_BYTES && part.gaps.is_empty() => {
                    return Some(self.take((next, 0), part));
                }
                Read::Part(_) | Read::Paused => return None,
            }
        }
    }

    /// The delivery that the reader receives from block `seq`. `skip` counts the wanted messages of the block
    /// that the reader has already received.
    fn read_block(&mut self, seq: BlockSeq, skip: u32) -> Read {
        self.work.count_entries(1);
        let (subscription, interest) = (&*self.subscription, &*self.interest);
        let source = &mut self.feed.blocks;
        // Use the block's cached matches only if the interest existed when the block was matched. Otherwise they lack
        // this interest, and the reader would miss messages. `StaleMatches` plants exactly this bug, to test that the
        // simulator finds it.
        let is_since = interest.is_since(seq) || Bug::StaleMatches.is_planted();
        let is_matched = is_since && source.remembers_matches(seq);
        let allowance = subscription.allowance();
        let Some(slot) = source.slot_mut(seq) else { return Read::Nothing };
        let resuming = subscription.resuming.as_deref();
        let wants = resuming.map(|resuming| resuming.wants_at(seq));
        let is_history = wants.is_some_and(|wants| wants.is_history);
        if let Some(hole) = slot.hole() {
            // Readers that were open at the time got the hole from a relay, or when they returned to the log.
            let Some(since) = resuming.and_then(|resuming| resuming.history_at(seq)) else { return Read::Nothing };
            let is_read = seq >= *since.at(vbucket_of(hole)) && !Bug::SkipGap.is_planted();
            return Read::of_gaps(gap_for(hole, interest, resuming).filter(|_| is_read).into_iter().collect());
        }
        if let Some(gaps) = &slot.gaps {
            // This entry of the feed holds gaps instead of messages. Skip it if it was added before the subscription
            // opened. The gaps were meant for the readers of that time. This reader gets older messages from this
            // node's logs, or directly from the leaders.
            //
            // `SkipGap` is a deliberate bug that tests the simulator: readers skip all such entries.
            if is_history || Bug::SkipGap.is_planted() {
                return Read::Nothing;
            }
            let gaps = gaps.iter().filter_map(|gap| gap_for(gap, interest, resuming));
            let is_real = |gap: &v1::Gap| !self.feed.evicted.at(vbucket_of(gap)).refutes(gap, &interest.key.patterns);
            return Read::of_gaps(gaps.filter(is_real).collect());
        }
        if slot.block.messages == 0 || slot.kind == (if is_history { Kind::Relayed } else { Kind::Hidden }) {
            return Read::Nothing;
        }
        let may_be_whole = resuming.is_none() && skip == 0;
        if is_matched && slot.kind != Kind::Hidden {
            let Some(matches) = slot.matches.as_mut() else { return Read::Nothing };
            let Some((at, messages)) = matches.find(subscription.interest) else { return Read::Nothing };
            if may_be_whole && u64::from(messages) <= allowance {
                let is_copy = messages != slot.block.messages;
                let wanted = matches.wanted(at, &slot.block);
                source.note_gathered(wanted.gathered_bytes);
                return Read::Part(Part {
                    framed: wanted.framed,
                    messages,
                    has_rest: false,
                    is_copy,
                    gaps: Vec::new(),
                });
            }
        }
        let is_whole = may_be_whole && interest.is_match_all() && !slot.block.has_system;
        if is_whole && u64::from(slot.block.messages) <= allowance {
            let (framed, messages) = (slot.block.framed.clone(), slot.block.messages);
            return Read::Part(Part { framed, messages, has_rest: false, is_copy: false, gaps: Vec::new() });
        }
        self.search_block(seq, skip)
    }

    /// Like [`Reader::read_block`], by checking each message.
    fn search_block(&mut self, seq: BlockSeq, skip: u32) -> Read {
        let Some(Slot { block, .. }) = self.feed.blocks.slot(seq) else { unreachable!("{seq:?} was just read") };
        let allowed = usize::try_from(self.subscription.allowance()).unwrap_or(usize::MAX);
        let Subscription { search, resuming, .. } = &mut *self.subscription;
        search.take_if(|search| search.seq != seq);
        assert!(skip == 0 || search.is_some(), "{skip} messages of {seq:?} were sent without a search");
        let search = search.get_or_insert_with(|| BlockSearch::new(seq, block));
        let wants = resuming.as_deref().map(|resuming| resuming.wants_at(seq));
        if !search.advance(block, self.interest, wants, allowed, self.work) {
            return Read::Paused;
        }
        let found = search.found();
        let pieces = found.get(..allowed).unwrap_or(found);
        if pieces.is_empty() {
            return Read::Nothing;
        }
        #[expect(clippy::cast_possible_truncation, reason = "a block holds fewer than u32::MAX messages")]
        let messages = pieces.len() as u32;
        let has_rest = found.len() > allowed;
        let is_copy = messages != block.messages;
        Read::Part(Part { framed: frame_pieces(block, pieces), messages, has_rest, is_copy, gaps: Vec::new() })
    }

    /// Handles a reader whose unread messages were evicted: moves the reader to its next block, and reports the missed
    /// offsets as gaps. With [`OnSlow::Disconnect`], the subscription then ends.
    fn report_overtaken(&mut self, next: BlockSeq, from: &VBucketMap<Offset>) -> Poll<Framed> {
        let gaps = self.feed.gaps_since(next, from, self.interest, self.subscription.resuming.as_deref());
        // A gap from another replica would not end the subscription.
        if self.subscription.on_slow != OnSlow::Disconnect && self.fetch_unread_history(from, &gaps) {
            return Poll::Pending;
        }
        resume_overtaken(self.subscription, self.feed, self.interest);
        if gaps.is_empty() {
            return self.poll_feed();
        }
        self.count_gaps(&gaps);
        if self.subscription.on_slow == OnSlow::Disconnect {
            let reason = "the subscriber was slower than the node's memory and asked not to skip";
            self.subscription.ended = Some(Refusal::new(ErrorCode::SlowSubscriber, reason));
            self.stats.slow_ended += 1;
        }
        let frame = frame::encode(&v1::Delivery { gaps, ..v1::Delivery::default() });
        Poll::Frame(Framed::copied(frame, Content::Other, 0))
    }

    /// Adds reported gaps to the shard's statistics, and to the subscription's number of missed messages.
    pub(crate) fn count_gaps(&mut self, gaps: &[v1::Gap]) {
        self.subscription.progress.missed_messages += self.stats.count_gaps(gaps);
    }
}

/// The result of reading one block.
enum Read {
    Part(Part),
    /// The block holds nothing more for the reader.
    Nothing,
    /// The step has ended inside the block.
    Paused,
}

/// A delivery from one block.
struct Part {
    framed: Bytes,
    messages: u32,
    /// Whether the block has more wanted messages.
    has_rest: bool,
    /// Whether `framed` has its own memory instead of the block's.
    is_copy: bool,
    /// The gaps that `framed` reports instead of messages.
    gaps: Vec<v1::Gap>,
}

impl Read {
    fn of_gaps(gaps: Vec<v1::Gap>) -> Self {
        if gaps.is_empty() {
            return Self::Nothing;
        }
        let framed = frame::encode(&v1::Delivery { gaps: gaps.clone(), ..v1::Delivery::default() });
        Self::Part(Part { framed, messages: 0, has_rest: false, is_copy: true, gaps })
    }
}

/// The part of a gap that concerns a reader. `None` if the reader wants no offset of the gap.
fn gap_for(gap: &v1::Gap, interest: &Interest, resuming: Option<&Resuming>) -> Option<v1::Gap> {
    let vbucket = vbucket_of(gap);
    let from = resuming.map_or(gap.from, |resuming| gap.from.max(resuming.start_of(vbucket).0));
    let to = resuming.map_or(gap.to, |resuming| gap.to.min(resuming.end_of(vbucket).0));
    (from < to && interest.may_want_vbucket(vbucket)).then_some(v1::Gap { from, to, ..*gap })
}
