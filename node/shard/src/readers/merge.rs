//! Merges the frames of a subscription's parts into one stream, at the subscription's home.
//!
//! The parts take turns. Their vbuckets differ, so their messages need no common order. Two frames concern the whole
//! subscription: the confirmation, and the end of the retained values. Each part sends such a *milestone*, and then
//! waits. When all parts wait, the home sends their milestones as one frame.
//!
//! Shards get a new cluster map at different times. So the reader sees only the home's version of the map.
//!
//! The home owns the credit. It lends the whole credit to one pull at a time, and gets the rest back with the answer.

use std::collections::VecDeque;

use broky_delivery::{Content, Framed, JOINED_BYTES_MAX, Poll, SMALL_BYTES, SubscriptionId};
use broky_proto::error::Refusal;
use broky_proto::frame::{self, PREFIX_LEN};
use broky_proto::id::MapVersion;
use broky_proto::planted::Bug;
use broky_proto::v1::{self, ErrorCode};
use bytes::Bytes;
use prost::Message as _;

use super::confirmation::join_live;
use super::{HomeProgress, memory_pressure};
use crate::ids::{ReaderId, ShardId};
use crate::post::{Demand, FromPart, Item, Load, Opening, Posts, ToPart};

/// The home reports taken frames to their shard after this many bytes, and with each pull and heartbeat: 256 KiB.
const REPORT_BYTES: usize = 256 << 10;

/// One subscription at its home.
#[derive(Debug)]
pub(crate) struct Merge {
    id: ReaderId,
    sources: Vec<Source>,
    /// The index of the source that the next poll reads first.
    turn: usize,
    /// Number of messages that the reader still allows. `None` if the reader set no limit.
    credit: Option<u64>,
    /// The shard whose answer to a pull the transport has not taken completely. This shard has the credit.
    pulled: Option<ShardId>,
    has_begun: bool,
    heartbeats: Heartbeats,
    is_heartbeat_due: bool,
    sent_messages: u64,
    ended: Option<Refusal>,
}

/// One part of the subscription, as the home sees it.
#[derive(Debug)]
struct Source {
    shard: ShardId,
    /// The part's id, if it is at this worker's own shard. Such a part has no queue.
    own: Option<SubscriptionId>,
    queue: VecDeque<FromPart>,
    /// The milestone at which the part waits for the other parts.
    milestone: Option<Bytes>,
    demand: Demand,
    is_done: bool,
    /// Frames that the transport has taken, and that the shard still counts.
    taken: Load,
}

/// The result of [`Merge::poll`].
pub(super) enum Step {
    /// Send a heartbeat without cursors.
    Heartbeat,
    /// Send these framed cursors with a heartbeat.
    Cursors(Bytes),
    Poll(Poll),
}

/// When a subscription gets heartbeats.
#[derive(Debug)]
enum Heartbeats {
    Never,
    Regular,
    /// After the confirmation and after messages, because clients then report their progress. Holds the number of messages
    /// before the latest heartbeat.
    AfterMessages(Option<u64>),
}

impl Merge {
    /// `own` names the part at this worker's shard, if the subscription has one.
    pub(super) fn new(
        id: ReaderId,
        shards: &[ShardId],
        own: Option<(ShardId, SubscriptionId)>,
        opening: &Opening,
    ) -> Self {
        let source = |shard: &ShardId| Source {
            shard: *shard,
            own: own.filter(|(home, _)| home == shard).map(|(_, part)| part),
            queue: VecDeque::new(),
            milestone: None,
            demand: Demand::None,
            is_done: false,
            taken: Load::default(),
        };
        Self {
            id,
            sources: shards.iter().map(source).collect(),
            turn: 0,
            credit: opening.credit(),
            heartbeats: if matches!(opening, Opening::Group(_)) { Heartbeats::Never } else { Heartbeats::Regular },
            pulled: None,
            has_begun: false,
            is_heartbeat_due: false,
            sent_messages: 0,
            ended: None,
        }
    }

    /// Returns the next frame. `version` is that of this worker's cluster map. `poll_own` polls the part at this
    /// worker's shard with a credit.
    pub(super) fn poll(
        &mut self,
        version: MapVersion,
        mut poll_own: impl FnMut(SubscriptionId, Option<u64>) -> Poll<Framed>,
        posts: &mut Posts,
    ) -> Step {
        if let Some(refusal) = &self.ended {
            return Step::Poll(Poll::Ended(refusal.clone()));
        }
        if std::mem::take(&mut self.is_heartbeat_due) {
            return Step::Heartbeat;
        }
        let (mut has_yielded, had_pulled) = (false, self.pulled);
        for at in (self.turn..self.sources.len()).chain(0..self.turn) {
            if self.sources.get(at).is_some_and(Source::is_quiet) {
                continue;
            }
            match self.poll_source(at, &mut poll_own, posts) {
                Poll::Frame(frame) => {
                    self.turn = if at + 1 == self.sources.len() { 0 } else { at + 1 };
                    return match frame.content {
                        Content::Cursors => Step::Cursors(frame.bytes),
                        Content::Milestone | Content::Messages | Content::Other => Step::Poll(Poll::Frame(frame.bytes)),
                    };
                }
                Poll::Ended(refusal) => return Step::Poll(Poll::Ended(self.ended.insert(refusal).clone())),
                Poll::Yield => has_yielded = true,
                Poll::Pending | Poll::Done => {}
            }
        }
        Step::Poll(if let Some(frame) = self.pass_milestone(version) {
            Poll::Frame(frame)
        } else if self.sources.iter().all(|source| source.is_done) {
            Poll::Done
        } else if has_yielded {
            Poll::Yield
        } else if had_pulled.is_some() && self.pulled.is_none() {
            // An answer has ended, so the credit is free for one more round. A yield would put it behind all long work.
            return self.poll(version, poll_own, posts);
        } else {
            Poll::Pending
        })
    }

    fn poll_source(
        &mut self,
        at: usize,
        poll_own: &mut impl FnMut(SubscriptionId, Option<u64>) -> Poll<Framed>,
        posts: &mut Posts,
    ) -> Poll<Framed> {
        let Some(source) = self.sources.get_mut(at) else { unreachable!("there is no source {at}") };
        // After a part's answer, the other parts get the credit first.
        let may_pull = self.pulled.is_none();
        let poll = match source.own {
            Some(_) if source.milestone.is_some() || source.is_done => Poll::Pending,
            Some(part) => poll_own(part, self.credit.map(|credit| if self.pulled.is_some() { 0 } else { credit })),
            None => source.pop(&mut self.pulled),
        };
        if source.taken.bytes >= REPORT_BYTES {
            source.report(self.id, posts);
        }
        match poll {
            Poll::Frame(frame) if frame.content == Content::Milestone => {
                source.milestone = Some(frame.bytes);
                // The end of an answer may follow in the queue.
                self.poll_source(at, poll_own, posts)
            }
            Poll::Frame(frame) => {
                self.sent_messages += u64::from(frame.messages);
                self.credit = self.credit.map(|credit| credit - frame.cost());
                Poll::Frame(frame)
            }
            Poll::Pending => {
                if may_pull && source.wants_pull(self.credit) {
                    source.report(self.id, posts);
                    posts.send(source.shard, Item::ToPart(self.id, ToPart::Pull(self.credit)));
                    (source.demand, self.pulled) = (Demand::None, Some(source.shard));
                }
                Poll::Pending
            }
            Poll::Done => {
                source.is_done = true;
                self.poll_source(at, poll_own, posts)
            }
            Poll::Yield => Poll::Yield,
            Poll::Ended(refusal) => Poll::Ended(refusal),
        }
    }

    /// When all parts wait at a milestone, lets them continue, and returns their milestones as one frame.
    fn pass_milestone(&mut self, version: MapVersion) -> Option<Bytes> {
        if self.sources.iter().any(|source| source.milestone.is_none()) {
            return None;
        }
        self.has_begun = true;
        if let [source @ Source { own: Some(_), .. }] = self.sources.as_mut_slice() {
            return source.milestone.take();
        }
        let parts: Vec<_> = self.sources.iter_mut().filter_map(|source| source.milestone.take()).collect();
        if let Some(joined) = join_live(&parts, version) {
            return Some(joined);
        }
        let mut whole = v1::Delivery::default();
        for frame in parts {
            // A deliberate bug that tests the simulator: the gaps of the earlier parts are dropped.
            if Bug::GapsOfOnePart.is_planted() {
                whole.gaps.clear();
            }
            // Protobuf appends the gaps and cursors. The other fields are equal, except for the map's version.
            let merged = whole.merge(frame.slice(PREFIX_LEN..));
            assert!(merged.is_ok(), "a shard has encoded an invalid milestone: {merged:?}");
        }
        whole.confirmed.iter_mut().for_each(|confirmed| confirmed.map_version = version.0);
        whole.gaps.sort_by_key(|gap| gap.vbucket);
        whole.cursors.sort_unstable_by_key(|cursor| cursor.vbucket);
        Some(frame::encode(&whole))
    }

    /// Takes a result of the part at the shard `from`.
    pub(super) fn handle_part(&mut self, from: ShardId, result: FromPart) {
        if let FromPart::Cut = result {
            self.sources.iter_mut().for_each(|source| source.queue.clear());
            self.ended = Some(memory_pressure());
        } else if self.ended.is_none()
            && let Some(source) = self.sources.iter_mut().find(|source| source.shard == from)
        {
            // A deliberate bug that tests the simulator: a frame overtakes the queued frames of its part.
            match Bug::ReorderPart.is_planted()
                && matches!(&result, FromPart::Frame(it) if it.content == Content::Messages)
            {
                true => source.queue.push_front(result),
                false => source.queue.push_back(result),
            }
        }
    }

    /// Makes a heartbeat due. Returns whether the reader must wake.
    pub(super) fn handle_heartbeat(&mut self, posts: &mut Posts) -> bool {
        self.sources.iter_mut().for_each(|source| source.report(self.id, posts));
        let is_wanted = self.has_begun
            && match &mut self.heartbeats {
                Heartbeats::Never => false,
                Heartbeats::Regular => true,
                Heartbeats::AfterMessages(sent) => sent.replace(self.sent_messages) != Some(self.sent_messages),
            };
        is_wanted && !std::mem::replace(&mut self.is_heartbeat_due, true)
    }

    pub(crate) fn omit_idle_heartbeats(&mut self) {
        self.heartbeats = Heartbeats::AfterMessages(None);
    }

    pub(crate) fn add_credit(&mut self, messages: u64) {
        match &mut self.credit {
            Some(credit) => *credit = credit.saturating_add(messages),
            None => self
                .end(Refusal::new(ErrorCode::ProtocolViolation, "credit was given to a subscription opened without")),
        }
    }

    pub(super) fn end(&mut self, refusal: Refusal) {
        self.ended.get_or_insert(refusal);
    }

    /// Closes the parts at other shards. Returns the part at this worker's shard, which the caller must close.
    pub(crate) fn close_parts(&mut self, posts: &mut Posts) -> Option<SubscriptionId> {
        self.end(Refusal::new(ErrorCode::Unspecified, "the subscription is closed"));
        let own = self.tell_parts(|| ToPart::Close, posts);
        self.sources = Vec::new();
        own
    }

    /// Posts an instruction to the parts at other shards. Returns the part at this worker's shard.
    pub(crate) fn tell_parts(&self, instruction: fn() -> ToPart, posts: &mut Posts) -> Option<SubscriptionId> {
        for source in self.sources.iter().filter(|source| source.own.is_none()) {
            posts.send(source.shard, Item::ToPart(self.id, instruction()));
        }
        self.sources.iter().find_map(|source| source.own)
    }

    pub(super) fn id(&self) -> ReaderId {
        self.id
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub(crate) fn may_have_more(&self) -> bool {
        self.credit == Some(0) || self.pulled.is_some()
    }

    pub(super) fn is_cut(&self) -> bool {
        self.ended.as_ref().is_some_and(|refusal| refusal.code == ErrorCode::MemoryPressure)
    }

    pub(crate) fn sent_messages(&self) -> u64 {
        self.sent_messages
    }

    pub(crate) fn progress(&self) -> HomeProgress {
        let queued = self.sources.iter().flat_map(Source::frames);
        HomeProgress {
            sent_messages: self.sent_messages,
            queued_messages: queued.map(|frame| u64::from(frame.messages)).sum(),
            queued_since: self.sources.iter().filter_map(|source| source.frames().find_map(Framed::stored_at)).min(),
        }
    }
}

impl Source {
    /// Whether a poll of this part would do nothing.
    #[inline]
    fn is_quiet(&self) -> bool {
        let has_news = !self.queue.is_empty() || self.demand != Demand::None;
        self.own.is_none() && !has_news && self.taken.bytes < REPORT_BYTES
    }

    /// Takes the next result from the queue. Frames behind a milestone stay there.
    fn pop(&mut self, pulled: &mut Option<ShardId>) -> Poll<Framed> {
        let is_open = self.milestone.is_none();
        while let Some(result) = self.queue.pop_front_if(|result| is_open || !matches!(result, FromPart::Frame(_))) {
            match result {
                FromPart::Frame(frame) => return Poll::Frame(self.take(frame)),
                FromPart::Ready => self.demand = Demand::Any,
                FromPart::Answered(demand) => (self.demand, *pulled) = (demand, None),
                FromPart::Done => return Poll::Done,
                FromPart::Ended(refusal) => return Poll::Ended(refusal),
                FromPart::Cut => unreachable!("a cut is never queued"),
            }
        }
        Poll::Pending
    }

    /// Counts a frame as taken. Joins a small frame with the small frames behind it, as a shard does for a reader that
    /// is behind.
    fn take(&mut self, mut frame: Framed) -> Framed {
        let is_small = |frame: &Framed| frame.content == Content::Messages && frame.bytes.len() < SMALL_BYTES;
        self.taken.add(&frame);
        let (mut parts, mut len) = (Vec::new(), frame.bytes.len());
        while is_small(&frame)
            && len <= JOINED_BYTES_MAX - SMALL_BYTES
            && let Some(FromPart::Frame(next)) =
                self.queue.pop_front_if(|next| matches!(next, FromPart::Frame(next) if is_small(next)))
        {
            self.taken.add(&next);
            (len, frame.messages) = (len + next.bytes.len(), frame.messages + next.messages);
            parts.push(next.bytes);
        }
        if !parts.is_empty() {
            parts.insert(0, frame.bytes);
            frame.bytes = frame::join(&parts);
        }
        frame
    }

    fn wants_pull(&self, credit: Option<u64>) -> bool {
        let has_use = match self.demand {
            Demand::None => false,
            Demand::Any => true,
            Demand::Credit => credit != Some(0),
        };
        has_use && self.milestone.is_none() && !self.is_done
    }

    /// Reports the taken frames to the part's shard.
    fn report(&mut self, id: ReaderId, posts: &mut Posts) {
        if self.taken.bytes > 0 {
            posts.send(self.shard, Item::ToPart(id, ToPart::Taken(std::mem::take(&mut self.taken))));
        }
    }

    fn frames(&self) -> impl Iterator<Item = &Framed> {
        self.queue.iter().filter_map(|result| if let FromPart::Frame(frame) = result { Some(frame) } else { None })
    }
}
