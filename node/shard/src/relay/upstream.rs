//! Receives messages that other nodes relay to this node. A vbucket needs a relay when clients of this node subscribe
//! to it, but this node has no in-sync copy.
//!
//! Each shard arranges the relays for the vbuckets that it owns. It sends two kinds of requests to their leaders:
//!
//! 1. The [*interests*](super::wants): the patterns and key_partitions of all subscriptions at this node. Leaders relay only matching
//!    messages.
//! 2. A *watch* for each vbucket: the request to start relaying that vbucket.
//!
//! The shard keeps relayed messages in memory for its readers, but does not append them to a replica's log.
//!
//! The shard repeatedly compares its watches with the cluster map and the interests. When a vbucket gets a new leader,
//! the shard asks that leader to continue after the last relayed offset. So readers do not notice a failover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_delivery::{ArenaId, Block, Delivery, History, InterestKey, Run, Want, WantId};
use broky_proto::data_v1::{
    self, Left, News, Passed, RelayedBlock, Spans, Unwatch, Wanted, Watch, WatchVBucket, Watching, to_owner,
};
use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Lineage, Member, Offset, VBucketCount, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::relay::{Span, encode_to_owner};
use broky_proto::replicate::{PeerError, vbucket as vbucket_of};
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, Gap};
use broky_proto::vbucket_map::VBucketMap;
use bytes::Bytes;

use super::histories::Histories;
use super::wants::{Changed, NewWant, Wants};
use crate::cluster_view::ClusterView;
use crate::config::ShardConfig;
use crate::ids::UpstreamId;
use crate::logs::block::{Part, part_of};
use crate::memory::arena::Arenas;
use crate::outbox::Outbox;

/// When no node relays a needed vbucket for this long, the shard ends the subscriptions to that vbucket. Their clients
/// then try another node.
const PATIENCE: Duration = Duration::from_secs(10);

/// The state of a *watch*: a request to a vbucket's leader to relay its messages to this shard. The fields are the link
/// to the leader and the id of the watch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Source {
    None,
    /// The shard has asked the leader to relay the vbucket, and waits for the answer.
    Asked(UpstreamId, u64),
    Attached(UpstreamId, u64),
}

impl Source {
    fn link(self) -> Option<UpstreamId> {
        match self {
            Self::None => None,
            Self::Asked(link, _) | Self::Attached(link, _) => Some(link),
        }
    }

    /// Whether a leader's answer belongs to the current request to relay the vbucket, and not to an earlier one.
    fn is(self, id: UpstreamId, watch: u64) -> bool {
        match self {
            Self::None => false,
            Self::Asked(link, name) | Self::Attached(link, name) => (link, name) == (id, watch),
        }
    }

    fn is_attached_to(self, id: UpstreamId) -> bool {
        matches!(self, Self::Attached(link, _) if link == id)
    }
}

/// The vbuckets that other nodes relay to this shard, and the interests of this node's subscriptions.
#[derive(Debug)]
pub(crate) struct Upstreams {
    links: BTreeMap<UpstreamId, Member>,
    wants: Wants,
    /// The id of the latest watch.
    next_name: u64,
    sources: VBucketMap<Source>,
    /// Per vbucket: the first tick at which readers have waited for it. Readers wait while no node relays the vbucket
    /// and this node has no in-sync copy. `None` while no reader waits.
    missing_since: VBucketMap<Option<Timestamp>>,
    /// Whether a subscription waits for a vbucket that this node can neither read locally nor from its leader.
    pub(crate) lacks_vbuckets: bool,
    pub(crate) histories: Histories,
}

impl Upstreams {
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        Self {
            links: BTreeMap::new(),
            wants: Wants::new(vbuckets),
            next_name: 0,
            sources: VBucketMap::new(vbuckets, |_| Source::None),
            missing_since: VBucketMap::new(vbuckets, |_| None),
            lacks_vbuckets: false,
            histories: Histories::default(),
        }
    }

    /// Whether this shard's vbuckets have subscribers at this node.
    pub(crate) fn is_read(&self) -> bool {
        !self.wants.is_empty()
    }

    /// Whether there is no link to a node that relays messages.
    pub(crate) fn is_unused(&self) -> bool {
        self.links.is_empty()
    }

    /// Whether a subscription at this node can match messages of the vbucket.
    pub(crate) fn wants(&self, vbucket: VBucketId) -> bool {
        self.wants.has(vbucket)
    }

    pub(crate) fn wanted(&self, config: &ShardConfig, cluster: &ClusterView) -> Vec<Member> {
        let mut members: Vec<Member> =
            config.owned().filter_map(|vbucket| self.wanted_source(vbucket, config.me, cluster)).collect();
        members.sort_unstable();
        members.dedup();
        members.retain(|member| cluster.members.contains(member));
        members
    }

    /// The process that has to relay a vbucket to this shard. `None` when no relay is needed, or no other node leads
    /// the vbucket.
    fn wanted_source(&self, vbucket: VBucketId, me: Member, cluster: &ClusterView) -> Option<Member> {
        if !self.wants(vbucket) || cluster.is_in_sync(vbucket) {
            return None;
        }
        cluster.assignment(vbucket).leader.filter(|leader| *leader != me)
    }
}

/// Receives the vbuckets that other nodes relay to this shard.
pub(crate) struct Relay<'a> {
    pub(crate) config: &'a ShardConfig,
    pub(crate) cluster: &'a ClusterView,
    pub(crate) delivery: &'a mut Delivery,
    pub(crate) upstreams: &'a mut Upstreams,
}

/// The offsets of a relayed block, in the vbuckets that its link relays now.
pub(crate) struct RelayedHeader {
    spans: Vec<Span>,
    runs: Vec<Run>,
    /// Whether the block has no other vbuckets.
    is_all: bool,
}

impl Relay<'_> {
    /// Handles added and removed interests.
    pub(crate) fn handle_wants(&mut self, wants: Vec<Want>, out: &mut Outbox) {
        let mut changed = Changed::default();
        for want in wants {
            match want {
                Want::Begun(id, key) => self.begin_want(id, key, &mut changed, out),
                Want::Ended(id) => self.end_want(id, &mut changed, out),
            }
        }
        let Changed { is_all, vbuckets } = changed;
        out.has_new_wants |= is_all || !vbuckets.is_empty();
        if is_all && !self.is_read_locally() {
            self.rewatch(out);
        } else if !vbuckets.is_empty() {
            self.rewatch_only(vbuckets, out);
        }
    }

    /// Whether the shard has readers, and its own logs serve them all vbuckets.
    fn is_read_locally(&mut self) -> bool {
        let upstreams = &self.upstreams;
        upstreams.is_read() && upstreams.is_unused() && !upstreams.lacks_vbuckets && self.delivery.has_all_logs()
    }

    fn begin_want(&mut self, id: WantId, key: InterestKey, changed: &mut Changed, out: &mut Outbox) {
        let Upstreams { wants, links, sources, .. } = self.upstreams;
        wants.make_room();
        wants.withdraw(links, out);
        let mut vbuckets = key.vbuckets(self.config.vbuckets);
        let links: BTreeSet<_> = match &mut vbuckets {
            Some(vbuckets) => {
                vbuckets.retain(|vbucket| self.config.owns(*vbucket));
                vbuckets.iter().filter_map(|vbucket| sources.at(*vbucket).link()).collect()
            }
            None => links.keys().copied().collect(),
        };
        if links.is_empty() {
            self.delivery.confirm_want(id, &mut out.woken_parts);
        }
        let may_refuse = self.delivery.may_refuse_want(id);
        wants.begin(NewWant { id, key, vbuckets, may_refuse }, Vec::from_iter(links), changed, out);
    }

    fn end_want(&mut self, id: WantId, changed: &mut Changed, out: &mut Outbox) {
        let upstreams = &mut *self.upstreams;
        upstreams.wants.end(id, changed);
        upstreams.wants.withdraw(&upstreams.links, out);
        if upstreams.wants.is_empty() && upstreams.lacks_vbuckets {
            // Without interests, `rewatch` may skip all vbuckets. The next subscription must not inherit this wait.
            upstreams.missing_since.values_mut().for_each(|since| *since = None);
        }
    }

    /// Withdraws one tick's share of the ended interests.
    pub(crate) fn withdraw_ended(&mut self, out: &mut Outbox) {
        self.upstreams.wants.handle_tick();
        self.upstreams.wants.withdraw(&self.upstreams.links, out);
    }

    pub(crate) fn handle_upstream_open(&mut self, id: UpstreamId, member: Member, out: &mut Outbox) {
        self.upstreams.links.insert(id, member);
        self.upstreams.wants.send_wide(id, out);
        self.rewatch(out);
    }

    pub(crate) fn handle_upstream_closed(&mut self, id: UpstreamId, out: &mut Outbox) {
        if self.upstreams.links.remove(&id).is_none() {
            return;
        }
        for vbucket in self.config.owned().collect::<Vec<_>>() {
            if self.upstreams.sources.at(vbucket).link() == Some(id) {
                self.leave_source(vbucket);
            }
        }
        self.delivery.confirm_wants(&self.upstreams.wants.handle_closed(id), &mut out.woken_parts);
        self.rewatch(out);
    }

    fn leave_source(&mut self, vbucket: VBucketId) {
        if matches!(self.upstreams.sources.at(vbucket), Source::Attached(..)) {
            self.delivery.view_mut(vbucket).pause_relayed();
        }
        *self.upstreams.sources.at_mut(vbucket) = Source::None;
    }

    /// Asks the current leader of each needed vbucket to relay it. Cancels relays from former leaders, and relays that
    /// are no longer needed.
    pub(crate) fn rewatch(&mut self, out: &mut Outbox) {
        self.upstreams.lacks_vbuckets = false;
        if self.upstreams.wants.is_empty() && self.upstreams.links.is_empty() {
            return;
        }
        self.rewatch_only(self.config.owned().collect(), out);
    }

    /// Like [`Relay::rewatch`], for some vbuckets of this shard. It never clears `lacks_vbuckets`; the next tick does.
    fn rewatch_only(&mut self, vbuckets: Vec<VBucketId>, out: &mut Outbox) {
        let links: BTreeMap<Member, UpstreamId> = self.upstreams.links.iter().map(|(id, it)| (*it, *id)).collect();
        let mut watch: BTreeMap<UpstreamId, Watch> = BTreeMap::new();
        let mut unwatch: BTreeMap<UpstreamId, Unwatch> = BTreeMap::new();
        for vbucket in vbuckets {
            let wanted = self.upstreams.wanted_source(vbucket, self.config.me, self.cluster);
            let wanted = wanted.and_then(|member| links.get(&member).copied());
            let present = self.upstreams.sources.at(vbucket).link();
            let number = u32::from(vbucket.0);
            if present != wanted {
                self.leave_source(vbucket);
                if let Some(present) = present.filter(|link| self.upstreams.links.contains_key(link)) {
                    unwatch.entry(present).or_default().vbuckets.push(number);
                }
                if let Some(link) = wanted {
                    self.upstreams.wants.send_narrow(vbucket, link, |it| self.upstreams.links.contains_key(it), out);
                    self.upstreams.next_name += 1;
                    let name = self.upstreams.next_name;
                    *self.upstreams.sources.at_mut(vbucket) = Source::Asked(link, name);
                    let view = self.delivery.feed().view(vbucket);
                    // Tests can enable a deliberate bug here, to prove that the simulator detects it. With the bug,
                    // this node does not tell the new leader at which offset to continue. The leader then relays only
                    // new messages, and readers can miss earlier ones.
                    let is_forgotten = Bug::RelayWithoutPosition.is_planted();
                    let has_position = view.is_relayed() && !is_forgotten;
                    let (lineage, offset) = (view.seen().lineage().0, view.seen().end().0);
                    let entry = WatchVBucket { vbucket: number, watch: name, has_position, lineage, offset };
                    watch.entry(link).or_default().vbuckets.push(entry);
                }
            }
            self.note_missing(vbucket);
        }
        for (link, frame) in unwatch {
            out.to_upstreams.push((link, encode_to_owner(to_owner::Frame::Unwatch(frame)).into()));
        }
        for (link, frame) in watch {
            out.to_upstreams.push((link, encode_to_owner(to_owner::Frame::Watch(frame)).into()));
        }
    }

    /// Ends the relay of a vbucket that no reader wants any more, and records whether readers wait for the vbucket.
    fn note_missing(&mut self, vbucket: VBucketId) {
        if !self.upstreams.wants(vbucket) && self.delivery.feed().view(vbucket).is_relayed() {
            self.delivery.view_mut(vbucket).end_relayed();
        }
        if self.is_missing(vbucket) {
            self.upstreams.lacks_vbuckets = true;
        } else {
            *self.upstreams.missing_since.at_mut(vbucket) = None;
        }
    }

    fn is_missing(&self, vbucket: VBucketId) -> bool {
        self.upstreams.wants(vbucket) && !self.delivery.feed().view(vbucket).is_ready()
    }

    /// Ends the subscriptions that have waited for a vbucket for [`PATIENCE`].
    ///
    /// Call this only in a tick. At other times the shard's clock can be far behind, for example in a new or paused
    /// process. A wait that began at such a time would end at the next tick.
    pub(crate) fn end_overdue_readers(&mut self, now: Timestamp, out: &mut Outbox) {
        if !self.upstreams.lacks_vbuckets {
            return;
        }
        let mut overdue = Vec::new();
        for vbucket in self.config.owned().filter(|vbucket| self.is_missing(*vbucket)).collect::<Vec<_>>() {
            let since = self.upstreams.missing_since.at_mut(vbucket).get_or_insert(now);
            if now.since(*since) >= PATIENCE {
                *since = now;
                overdue.push(vbucket);
            }
        }
        self.delivery.end_readers_of(&overdue, &mut out.woken_parts);
    }

    /// Handles a leader's answer to an interest.
    pub(crate) fn handle_wanted(&mut self, id: UpstreamId, wanted: Wanted, out: &mut Outbox) -> Result<(), PeerError> {
        self.skip_spans(self.attached_spans(id, &wanted.passed.unwrap_or_default())?.0);
        let want = WantId(wanted.interest);
        if wanted.is_refused {
            let reason = "the subscriptions of the cluster fill their room in a node's --memory: raise it, or name the \
                          key_partitions of each subscription";
            self.delivery.refuse_want(want, Refusal::new(ErrorCode::Overloaded, reason), &mut out.woken_parts);
        } else if self.upstreams.wants.handle_answer(want, id) {
            self.delivery.confirm_want(want, &mut out.woken_parts);
        }
        Ok(())
    }

    /// The sender has stopped relaying a vbucket. At the next tick, this shard requests the vbucket again from the leader
    /// in the newest map.
    pub(crate) fn handle_left(&mut self, id: UpstreamId, left: &Left) -> Result<(), PeerError> {
        let vbucket = vbucket_of(left.vbucket, self.config.vbuckets)?;
        if self.upstreams.sources.at(vbucket).is(id, left.watch) {
            self.leave_source(vbucket);
        }
        Ok(())
    }

    pub(crate) fn handle_watching(
        &mut self,
        id: UpstreamId,
        watching: Watching,
        out: &mut Outbox,
    ) -> Result<(), PeerError> {
        let vbucket = vbucket_of(watching.vbucket, self.config.vbuckets)?;
        if !self.upstreams.sources.at(vbucket).is(id, watching.watch) {
            return Ok(());
        }
        *self.upstreams.sources.at_mut(vbucket) = Source::Attached(id, watching.watch);
        let gap = |it: data_v1::RelayedGap| Gap {
            vbucket: watching.vbucket,
            lineage: it.lineage,
            from: it.from,
            to: it.to,
            reason: it.reason,
        };
        let gaps: Vec<Gap> = watching.gaps.into_iter().map(gap).collect();
        let (lineage, epoch) = (Lineage(watching.lineage), Epoch(watching.epoch));
        let history = History { lineage, epoch, base: Offset(watching.base) };
        let next = Offset(watching.next);
        self.delivery.begin_relayed(vbucket, history, next, gaps, &mut out.woken_parts);
        Ok(())
    }

    /// Decodes the offset ranges in `spans`, and keeps those of vbuckets that link `id` currently relays. The returned
    /// `bool` is true if all ranges were kept. Fails if a kept range does not begin at its vbucket's next offset.
    fn attached_spans(&self, id: UpstreamId, spans: &Spans) -> Result<(Vec<Span>, bool), PeerError> {
        let mut spans = spans.all(self.config.vbuckets)?;
        let all = spans.len();
        spans.retain(|span| self.upstreams.sources.at(span.vbucket).is_attached_to(id));
        for Span { vbucket, first, .. } in &spans {
            let end = self.delivery.feed().view(*vbucket).seen().end();
            if *first != end {
                return Err(PeerError::Malformed(format!("vbucket {vbucket} goes on at {first}, not at {end}")));
            }
        }
        let is_all = spans.len() == all;
        Ok((spans, is_all))
    }

    /// Skips the offsets that the leader has filtered out. Returns whether they hold news for consumer groups.
    pub(crate) fn handle_passed(&mut self, id: UpstreamId, passed: Passed) -> Result<News, PeerError> {
        let news = passed.news();
        let (spans, _) = self.attached_spans(id, &passed.spans.unwrap_or_default())?;
        self.skip_spans(spans);
        Ok(news)
    }

    /// Advances the relayed vbuckets to the ends of `spans`. No reader at this node wants a message in these ranges.
    pub(crate) fn skip_spans(&mut self, spans: Vec<Span>) {
        for Span { vbucket, end, .. } in spans {
            self.delivery.view_mut(vbucket).pass_relayed_to(end);
        }
    }

    /// Checks a block. Returns `None` when its link relays none of its vbuckets now.
    pub(crate) fn handle_header(
        &mut self,
        id: UpstreamId,
        block: &RelayedBlock,
    ) -> Result<Option<RelayedHeader>, PeerError> {
        block.check()?;
        let (spans, is_all) = self.attached_spans(id, block.spans.as_ref().unwrap_or(&Spans::default()))?;
        if spans.is_empty() {
            return Ok(None);
        }
        let mut runs = Vec::with_capacity(spans.len());
        for Span { vbucket, first, end } in &spans {
            // `Run::count` is a `u32`. But `first..end` can be longer, because it includes the offsets that the leader
            // filtered out. In that case, keep the last `u32::MAX` offsets, and let readers skip the earlier ones.
            let first = Offset(first.0.max(end.0.saturating_sub(u64::from(u32::MAX))));
            #[expect(clippy::cast_possible_truncation, reason = "just made to fit")]
            let count = (end.0 - first.0) as u32;
            if first > self.delivery.feed().view(*vbucket).seen().end() {
                self.delivery.view_mut(*vbucket).pass_relayed_to(first);
            }
            runs.push(Run { vbucket: *vbucket, count, first });
        }
        Ok(Some(RelayedHeader { spans, runs, is_all }))
    }
}

impl RelayedHeader {
    /// The block for the feed. `framed` is this shard's copy of the messages, and lies in `arena`. When no message remains,
    /// returns the offsets that the caller must skip.
    pub(crate) fn block_of(
        self,
        block: &RelayedBlock,
        (arena, framed): (ArenaId, Bytes),
        arenas: &mut Arenas,
    ) -> Result<Block, Vec<Span>> {
        let Self { spans, runs, is_all } = self;
        let whole = Block {
            framed,
            runs: runs.into(),
            messages: block.count,
            has_system: block.has_system,
            // Relayed messages do not update this node's retained values. Only a replica of the vbucket stores those.
            has_retained: false,
            has_ttl: block.has_ttl,
            arena,
        };
        if is_all {
            return Ok(whole);
        }
        let part = part_of(&whole, |vbucket, _| spans.iter().any(|span| span.vbucket == vbucket));
        arenas.note_gone(arena);
        part.map(|Part { block, .. }| Block { runs: whole.runs, ..block }).ok_or(spans)
    }
}
