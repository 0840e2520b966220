//! The interests of this node's subscriptions, and the leaders that know them.
//!
//! A *wide* interest can match messages in every vbucket, and goes to all leaders. A *narrow* one names its key_partitions. It goes
//! only to the leaders of their vbuckets, and only while these are relayed.
//!
//! An interest that has ended costs a leader only memory and needless messages. So when a crowd leaves, each tick withdraws a few of
//! its interests. Withdrawing all at once would keep every leader of the cluster busy at the same moment.
//!
//! **Invariant:** a link has each interest in a vbucket before it gets a watch for that vbucket. An interest that begins later is
//! confirmed only when that link has answered.

use std::collections::{BTreeMap, BTreeSet};

use broky_delivery::{InterestKey, Pattern, PatternKind, WantId};
use broky_proto::data_v1::{Unwant, Want, to_owner};
use broky_proto::id::{Member, VBucketCount, VBucketId};
use broky_proto::relay::encode_to_owner;
use broky_proto::vbucket_map::VBucketMap;
use bytes::Bytes;

use crate::ids::UpstreamId;
use crate::outbox::Outbox;

/// A tick withdraws one of this many ended interests, but at least one.
const WITHDRAWAL_TICKS: usize = 256;

#[derive(Debug)]
pub(super) struct Wants {
    all: BTreeMap<WantId, Known>,
    wide: usize,
    /// The narrow interests, under each of their vbuckets.
    narrow: VBucketMap<BTreeSet<WantId>>,
    /// The links whose answers a new interest awaits.
    pending: BTreeMap<WantId, Vec<UpstreamId>>,
    /// The ended interests that leaders still have, by their [`precision`]. A narrow one has its links.
    ended: BTreeMap<(usize, WantId), Option<Vec<UpstreamId>>>,
    /// How many of them may be withdrawn before the next tick.
    allowance: usize,
}

#[derive(Debug)]
struct Known {
    /// The frame for later links. Their leaders may not refuse the interest, because its subscriptions are running.
    frame: Bytes,
    /// `None` for a wide interest.
    vbuckets: Option<Vec<VBucketId>>,
    /// The links that have a narrow interest. Some may be closed.
    links: Vec<UpstreamId>,
    precision: usize,
}

/// An interest that has begun.
pub(super) struct NewWant {
    pub(super) id: WantId,
    pub(super) key: InterestKey,
    /// The vbuckets of a narrow interest at this shard.
    pub(super) vbuckets: Option<Vec<VBucketId>>,
    pub(super) may_refuse: bool,
}

/// The vbuckets that have got their first interest, or lost their last one. Only these need a review after an opening or closing.
#[derive(Default, Debug)]
pub(super) struct Changed {
    pub(super) is_all: bool,
    pub(super) vbuckets: Vec<VBucketId>,
}

impl Wants {
    pub(super) fn new(vbuckets: VBucketCount) -> Self {
        let narrow = VBucketMap::new(vbuckets, |_| BTreeSet::new());
        Self { all: BTreeMap::new(), wide: 0, narrow, pending: BTreeMap::new(), ended: BTreeMap::new(), allowance: 1 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether an interest can match messages of the vbucket.
    pub(super) fn has(&self, vbucket: VBucketId) -> bool {
        self.wide > 0 || !self.narrow.at(vbucket).is_empty()
    }

    /// Sends an interest on `links`, and awaits their answers.
    pub(super) fn begin(&mut self, want: NewWant, links: Vec<UpstreamId>, changed: &mut Changed, out: &mut Outbox) {
        let NewWant { id, key, vbuckets, may_refuse } = want;
        let encode = |may_refuse| {
            let (patterns, key_partitions) = key.to_parts();
            encode_to_owner(to_owner::Frame::Want(Want { interest: id.0, patterns, key_partitions, may_refuse }))
        };
        if !links.is_empty() {
            let frame = encode(may_refuse);
            out.to_upstreams.extend(links.iter().map(|link| (*link, frame.clone().into())));
            self.pending.insert(id, links.clone());
        }
        for vbucket in vbuckets.iter().flatten() {
            changed.vbuckets.extend((!self.has(*vbucket)).then_some(*vbucket));
            self.narrow.at_mut(*vbucket).insert(id);
        }
        if vbuckets.is_none() {
            changed.is_all |= self.wide == 0;
            self.wide += 1;
        }
        let links = if vbuckets.is_some() { links } else { Vec::new() };
        self.all.insert(id, Known { frame: encode(false), vbuckets, links, precision: precision(&key) });
    }

    /// Ends an interest. The leaders keep it until [`Wants::withdraw`].
    pub(super) fn end(&mut self, id: WantId, changed: &mut Changed) {
        let Some(known) = self.all.remove(&id) else { unreachable!("{id:?} has ended without a beginning") };
        self.pending.remove(&id);
        for vbucket in known.vbuckets.iter().flatten() {
            self.narrow.at_mut(*vbucket).remove(&id);
            changed.vbuckets.extend((!self.has(*vbucket)).then_some(*vbucket));
        }
        if known.vbuckets.is_none() {
            self.wide -= 1;
            changed.is_all |= self.wide == 0;
        }
        let links = known.vbuckets.map(|_| known.links);
        if links.as_ref().is_none_or(|links| !links.is_empty()) {
            self.ended.insert((known.precision, id), links);
        }
    }

    /// Allows the withdrawals of one tick.
    pub(super) fn handle_tick(&mut self) {
        self.allowance = 1 + self.ended.len() / WITHDRAWAL_TICKS;
    }

    /// Allows one more withdrawal, for an interest that begins. So ended interests do not pile up, however fast subscribers change.
    pub(super) fn make_room(&mut self) {
        self.allowance += 1;
    }

    /// Withdraws the allowed number of ended interests from those of the `open` links that have them.
    pub(super) fn withdraw(&mut self, open: &BTreeMap<UpstreamId, Member>, out: &mut Outbox) {
        if open.is_empty() {
            self.ended.clear();
        }
        while self.allowance > 0
            && let Some(((_, id), links)) = self.ended.pop_first()
        {
            self.allowance -= 1;
            let frame = encode_to_owner(to_owner::Frame::Unwant(Unwant { interest: id.0 }));
            let holders = open.keys().filter(|link| links.as_ref().is_none_or(|links| links.contains(link)));
            out.to_upstreams.extend(holders.map(|link| (*link, frame.clone().into())));
        }
    }

    /// Sends the wide interests on a new link.
    pub(super) fn send_wide(&self, link: UpstreamId, out: &mut Outbox) {
        let wide = self.all.values().filter(|known| known.vbuckets.is_none());
        out.to_upstreams.extend(wide.map(|known| (link, known.frame.clone().into())));
    }

    /// Sends the narrow interests in a vbucket that a link lacks.
    pub(super) fn send_narrow(
        &mut self,
        vbucket: VBucketId,
        link: UpstreamId,
        is_open: impl Fn(&UpstreamId) -> bool,
        out: &mut Outbox,
    ) {
        for id in self.narrow.at(vbucket) {
            let Some(known) = self.all.get_mut(id) else { unreachable!("{id:?} has ended") };
            if !known.links.contains(&link) {
                known.links.retain(&is_open);
                known.links.push(link);
                out.to_upstreams.push((link, known.frame.clone().into()));
            }
        }
    }

    /// Notes a leader's answer. Returns whether it was the last one that the interest has awaited.
    pub(super) fn handle_answer(&mut self, id: WantId, link: UpstreamId) -> bool {
        let Some(links) = self.pending.get_mut(&id) else { return false };
        links.retain(|awaited| *awaited != link);
        links.is_empty() && self.pending.remove(&id).is_some()
    }

    /// Returns the interests that have awaited only the answer of a closed link. They count as confirmed, because a replacement
    /// link gets them before any watch.
    pub(super) fn handle_closed(&mut self, link: UpstreamId) -> Vec<WantId> {
        let mut confirmed: Vec<_> = self.pending.keys().copied().collect();
        confirmed.retain(|id| self.handle_answer(*id, link));
        confirmed
    }
}

/// Lower for an interest that probably matches more messages. Such a one is withdrawn first.
fn precision(key: &InterestKey) -> usize {
    let of_pattern =
        |it: &Pattern| if it.kind() == PatternKind::Exact { usize::MAX } else { it.literal_prefix().len() };
    key.parsed_patterns().iter().map(of_pattern).min().unwrap_or_default()
}
