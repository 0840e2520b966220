//! This shard's parts of subscriptions, and the flow of their frames to other workers.
//!
//! Normally a part posts each frame at once, until a [`WINDOW_BYTES`] of frames waits at the home. So a message needs
//! one hop between threads. The home reports the frames that its transport has taken. While the window is full, unread
//! messages stay in the feed.
//!
//! In three cases, a part only announces that it is ready, and the home *pulls* the frames when its transport has room:
//!
//! - The subscription has a credit. Only the home knows how much of it the other parts have spent.
//! - The posted frames of all parts hold too many copied bytes, which lie outside the memory budget.
//! - The posted frames of the part lie in many arenas. Each small frame can keep a whole arena in memory.
//!
//! After the work of one step, a part continues as a [chore](crate::chores). So a long search needs no round trips to the home.

use std::collections::BTreeMap;
use std::ops::Bound;

use broky_delivery::{ArenaId, BlockSeq, Content, Delivery, Framed, Poll, SubscriptionId, Work};
use broky_proto::error::Refusal;

use super::Readers;
use super::receipts::Receipts;
use crate::chores::{Chore, Chores, Pull};
use crate::config::ShardConfig;
use crate::ids::{ReaderId, ShardId};
use crate::outbox::Outbox;
use crate::post::{Demand, FromPart, Item, Load, Opening, ToPart};

/// A part stops posting when the transport has not taken this many bytes: 1 MiB. The window must outlast one turn of a
/// busy shard, or a fast subscriber would fall behind.
const WINDOW_BYTES: usize = 1 << 20;
/// The answer to a pull ends after this many bytes: 256 KiB.
const PULL_BYTES: usize = 256 << 10;
/// The answer also ends after this many steps, because the other parts wait for the credit.
const PULL_STEPS_MAX: usize = 16;
/// A part stops posting when its posted frames lie in this many arenas.
const ARENAS_MAX: usize = 8;

/// A subscription of a node: its home, and its id there.
pub(crate) type Owner = (ShardId, ReaderId);

#[derive(Debug)]
struct Part {
    id: SubscriptionId,
    owner: Owner,
    has_credit: bool,
    drops_expired: bool,
    /// Whether the part posts nothing before the next pull, because it has announced that it is ready, or has ended.
    is_paused: bool,
    /// Whether a chore continues the part. Until then, the part ignores wake-ups.
    is_deferred: bool,
    /// The posted frames that the transport has not taken.
    posted: Load,
    /// The arenas of the frames that the part has posted since `posted` was last empty.
    arenas: Vec<ArenaId>,
}

/// The parts of subscriptions at this shard.
#[derive(Default, Debug)]
pub(crate) struct Parts {
    /// By [`SubscriptionId::index`].
    table: Vec<Option<Part>>,
    by_owner: BTreeMap<Owner, SubscriptionId>,
    /// The sum of `Part::posted.copied_bytes`.
    copied_bytes: usize,
    receipts: Receipts,
}

impl Parts {
    fn get_mut(&mut self, id: SubscriptionId) -> Option<&mut Part> {
        self.table.get_mut(id.index())?.as_mut().filter(|part| part.id == id)
    }

    pub(crate) fn of(&self, home: ShardId, after: ReaderId) -> impl Iterator<Item = (ReaderId, SubscriptionId)> {
        let later = self.by_owner.range((Bound::Excluded((home, after)), Bound::Unbounded));
        let parts = later.take_while(move |((of, _), _)| *of == home);
        parts.map(|((_, reader), part)| (*reader, *part))
    }

    /// The next frame of a part. `credit` replaces the part's credit, if it is given.
    pub(super) fn poll(
        &mut self,
        delivery: &mut Delivery,
        id: SubscriptionId,
        credit: Option<u64>,
        cluster_ns: &dyn Fn() -> i64,
        work: &mut Work,
    ) -> Poll<Framed> {
        if let Some(credit) = credit {
            delivery.set_credit(id, credit);
        }
        let mut poll = delivery.poll_within(id, work);
        if let Poll::Frame(frame) = &mut poll
            && self.get_mut(id).is_some_and(|part| part.drops_expired)
        {
            if frame.may_expire {
                work.count_messages(frame.messages);
            }
            delivery.drop_expired(id, frame, cluster_ns);
        }
        poll
    }

    /// Posts a result of a part to its home.
    fn post(&mut self, delivery: &mut Delivery, id: SubscriptionId, result: FromPart, out: &mut Outbox) {
        let Some(part) = self.get_mut(id) else { return };
        let ((home, reader), before) = (part.owner, part.posted.copied_bytes);
        match &result {
            FromPart::Frame(frame) => {
                part.posted.add(frame);
                if let Some((seq, arena)) = frame.block.filter(|(_, arena)| !part.arenas.contains(arena)) {
                    if part.arenas.is_empty() {
                        delivery.set_queued(id, Some(seq));
                    }
                    part.arenas.push(arena);
                }
            }
            FromPart::Answered(demand) => part.is_paused = *demand == Demand::Any,
            FromPart::Ready | FromPart::Done | FromPart::Ended(_) | FromPart::Cut => part.is_paused = true,
        }
        let added = part.posted.copied_bytes - before;
        self.copied_bytes += added;
        out.posts.send(home, Item::FromPart(reader, result));
    }
}

/// Opens and closes the parts at this shard, and posts their frames to other workers.
pub(crate) struct Poster<'a> {
    pub(crate) config: &'a ShardConfig,
    pub(crate) delivery: &'a mut Delivery,
    pub(crate) parts: &'a mut Parts,
    pub(crate) chores: &'a mut Chores,
}

impl Readers {
    /// Ends the subscriptions whose transports or queues hold evicted blocks, up to the block `through`.
    pub(crate) fn cut(&mut self, own: ShardId, delivery: &mut Delivery, through: BlockSeq, out: &mut Outbox) {
        for id in delivery.end_holders_of_evicted(through) {
            match self.parts.get_mut(id).map(|part| part.owner) {
                Some((home, reader)) if home == own => self.handle_from_part(home, reader, FromPart::Cut, out),
                Some(_) => self.parts.post(delivery, id, FromPart::Cut, out),
                None => unreachable!("{id:?} is no part of a subscription"),
            }
        }
    }
}

impl Poster<'_> {
    pub(crate) fn open_part(
        &mut self,
        owner: Owner,
        opening: &Opening,
        out: &mut Outbox,
    ) -> Result<SubscriptionId, Refusal> {
        let id = match opening {
            Opening::Client(open, ends) => self.delivery.open_after(open, ends)?,
            Opening::Group(open) => self.delivery.open_source(open)?,
            Opening::History(key, ranges) => self.delivery.open_part(key.clone(), ranges)?,
        };
        let (has_credit, drops_expired) = (opening.credit().is_some(), matches!(opening, Opening::Client(..)));
        let Parts { table, by_owner, .. } = self.parts;
        table.resize_with(table.len().max(id.index() + 1), || None);
        if let Some(place) = table.get_mut(id.index()) {
            *place = Some(Part {
                id,
                owner,
                has_credit,
                drops_expired,
                is_paused: false,
                is_deferred: false,
                posted: Load::default(),
                arenas: Vec::new(),
            });
        }
        by_owner.insert(owner, id);
        if owner.0 != self.config.shard {
            out.woken_parts.push(id);
        }
        Ok(id)
    }

    pub(crate) fn close_part(&mut self, id: SubscriptionId) {
        let Some(part) = self.parts.table.get_mut(id.index()).and_then(Option::take) else {
            unreachable!("{id:?} is closed twice")
        };
        self.parts.by_owner.remove(&part.owner);
        self.parts.copied_bytes -= part.posted.copied_bytes;
        self.delivery.close(id);
    }

    pub(crate) fn handle_to_part(
        &mut self,
        cluster_ns: &dyn Fn() -> i64,
        owner: Owner,
        request: ToPart,
        out: &mut Outbox,
    ) {
        let id = self.parts.by_owner.get(&owner).copied();
        match (request, id) {
            (ToPart::Open(opening), _) => {
                if let Err(refusal) = self.open_part(owner, &opening, out) {
                    out.posts.send(owner.0, Item::FromPart(owner.1, FromPart::Ended(refusal)));
                }
            }
            (ToPart::Taken(load), Some(id)) => {
                let Some(part) = self.parts.get_mut(id) else { unreachable!("{id:?} is closed") };
                part.posted.bytes -= load.bytes;
                part.posted.copied_bytes -= load.copied_bytes;
                if part.posted.bytes == 0 {
                    part.arenas.clear();
                    self.delivery.set_queued(id, None);
                }
                // A part below its window has posted everything already.
                if part.posted.bytes + load.bytes >= WINDOW_BYTES {
                    out.woken_parts.push(id);
                }
                self.parts.copied_bytes -= load.copied_bytes;
            }
            (ToPart::Pull(credit), Some(id)) => {
                let pull = Pull { credit, ..Pull::default() };
                // A crowd of pulls for large values would delay the pushes behind them.
                match self.delivery.is_filling(id) {
                    true => self.defer_part(id, Chore::AnswerPull(id, pull), out),
                    false => self.answer_pull(cluster_ns, id, pull, out),
                }
            }
            (ToPart::Cursors, Some(id)) => self.ask_part_for_cursors(id, out),
            (ToPart::Close, Some(id)) => self.close_part(id),
            // The shard has refused to open the part.
            (ToPart::Taken(_) | ToPart::Pull(_) | ToPart::Cursors | ToPart::Close, None) => {}
        }
    }

    /// Wakes this worker's subscriptions whose parts have something to read. Posts the frames of the other parts.
    pub(crate) fn serve_woken_parts(&mut self, cluster_ns: &dyn Fn() -> i64, out: &mut Outbox) {
        let mut woken = std::mem::take(&mut out.woken_parts);
        let mut has_filled_a_step = false;
        for id in woken.drain(..) {
            match self.parts.get_mut(id).map(|part| (part.owner, part.is_deferred)) {
                Some(((home, reader), _)) if home == self.config.shard => out.wake.push(reader),
                Some((_, true)) | None => {}
                // One confirmation wakes a whole crowd of new subscriptions, and each may read large values.
                Some(_) if has_filled_a_step && self.delivery.is_filling(id) => {
                    self.defer_part(id, Chore::PostFrames(id), out);
                }
                Some(_) => has_filled_a_step |= self.post_frames(cluster_ns, id, out).is_enough(),
            }
        }
        out.woken_parts = woken;
    }

    pub(crate) fn continue_posting(&mut self, cluster_ns: &dyn Fn() -> i64, id: SubscriptionId, out: &mut Outbox) {
        let Some(part) = self.parts.get_mut(id) else { return };
        part.is_deferred = false;
        self.post_frames(cluster_ns, id, out);
    }

    /// Returns the work of this step.
    fn post_frames(&mut self, cluster_ns: &dyn Fn() -> i64, id: SubscriptionId, out: &mut Outbox) -> Work {
        let copied_bytes_max = self.config.memory.copied_bytes_max();
        let may_post = |part: &&mut Part| !part.is_paused && !part.is_deferred && part.posted.bytes < WINDOW_BYTES;
        let mut work = Work::default();
        while let Some(part) = self.parts.get_mut(id).filter(may_post) {
            if part.has_credit || part.arenas.len() >= ARENAS_MAX || self.parts.copied_bytes > copied_bytes_max {
                self.parts.post(self.delivery, id, FromPart::Ready, out);
                break;
            }
            let result = match self.parts.poll(self.delivery, id, None, cluster_ns, &mut work) {
                Poll::Frame(frame) => FromPart::Frame(frame),
                Poll::Pending => break,
                Poll::Yield => {
                    self.defer_part(id, Chore::PostFrames(id), out);
                    break;
                }
                Poll::Done => FromPart::Done,
                Poll::Ended(refusal) => FromPart::Ended(refusal),
            };
            self.parts.post(self.delivery, id, result, out);
        }
        work
    }

    pub(crate) fn answer_pull(
        &mut self,
        cluster_ns: &dyn Fn() -> i64,
        id: SubscriptionId,
        pull: Pull,
        out: &mut Outbox,
    ) {
        // The subscription can close between two steps.
        match self.parts.get_mut(id).map(|part| part.owner.0) {
            None => {}
            Some(_) if !self.delivery.is_filling(id) => self.step_answer(cluster_ns, id, pull, out),
            Some(_) if !self.parts.receipts.has_room() => self.parts.receipts.wait(id, pull),
            Some(home) => {
                let before = self.parts.copied_bytes;
                self.step_answer(cluster_ns, id, pull, out);
                self.parts.receipts.ask(home, self.parts.copied_bytes - before, &mut out.posts);
            }
        }
        self.continue_waiting_pull(out);
    }

    pub(crate) fn handle_receipt(&mut self, bytes: usize, out: &mut Outbox) {
        self.parts.receipts.handle_receipt(bytes);
        self.continue_waiting_pull(out);
    }

    fn continue_waiting_pull(&mut self, out: &mut Outbox) {
        if let Some(chore) = self.parts.receipts.next_chore() {
            self.chores.defer(chore, out);
        }
    }

    fn step_answer(&mut self, cluster_ns: &dyn Fn() -> i64, id: SubscriptionId, mut pull: Pull, out: &mut Outbox) {
        let Some(part) = self.parts.get_mut(id) else { unreachable!("{id:?} is closed") };
        part.is_deferred = false;
        pull.steps += 1;
        let mut work = Work::default();
        let demand = loop {
            match self.parts.poll(self.delivery, id, pull.credit, cluster_ns, &mut work) {
                Poll::Frame(frame) => {
                    pull.posted.add(&frame);
                    pull.credit = pull.credit.map(|credit| credit - frame.cost());
                    // The home reads no frame behind a milestone until the other parts have answered their pulls.
                    let is_last = pull.posted.bytes >= PULL_BYTES || frame.content == Content::Milestone;
                    self.parts.post(self.delivery, id, FromPart::Frame(frame), out);
                    if is_last || self.parts.get_mut(id).is_some_and(|part| part.arenas.len() >= ARENAS_MAX) {
                        break Demand::Any;
                    }
                }
                Poll::Pending if pull.credit == Some(0) && !self.delivery.has_caught_up(id) => break Demand::Credit,
                Poll::Pending => break Demand::None,
                Poll::Yield if pull.steps < PULL_STEPS_MAX => {
                    return self.defer_part(id, Chore::AnswerPull(id, pull), out);
                }
                Poll::Yield => break Demand::Any,
                Poll::Done => {
                    self.parts.post(self.delivery, id, FromPart::Done, out);
                    break Demand::Any;
                }
                Poll::Ended(refusal) => return self.parts.post(self.delivery, id, FromPart::Ended(refusal), out),
            }
        };
        self.parts.post(self.delivery, id, FromPart::Answered(demand), out);
    }

    pub(crate) fn ask_part_for_cursors(&mut self, part: SubscriptionId, out: &mut Outbox) {
        self.delivery.ask_cursors(part);
        out.woken_parts.push(part);
    }

    fn defer_part(&mut self, id: SubscriptionId, chore: Chore, out: &mut Outbox) {
        let Some(part) = self.parts.get_mut(id) else { unreachable!("{id:?} is closed") };
        part.is_deferred = true;
        self.chores.defer(chore, out);
    }
}
