//! Opening a subscription: validation, start position and confirmation.

use std::borrow::Cow;

use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{self, ErrorCode, start::Start};
use bytes::Bytes;

use super::Delivery;
use crate::blocks::BlockSeq;
use crate::feed::vbucket_of;
use crate::fill::{Filling, Range};
use crate::interest::{InterestKey, at_most};
use crate::latest::Latest;
use crate::readers::CURSORS_EVERY_HEARTBEATS;
use crate::start::{Begin, Readiness, values_end};
use crate::subscription::{Resuming, Subscription, SubscriptionId};

impl Delivery {
    /// Opens a subscription. The first frame confirms the subscription, and carries its start offset in each vbucket of this shard.
    /// The subscription waits for this frame until the shard can serve every vbucket that may hold matching messages
    /// ([`Delivery::has_begun`]).
    ///
    /// # Errors
    /// The node rejects the request, and opens no subscription. The refusal says why.
    ///
    /// If the subscription has to wait, this call returns `Ok` without checking the start position. If that position
    /// later proves invalid, [`Delivery::poll`] returns the refusal.
    pub fn open(&mut self, open: &v1::Open) -> Result<SubscriptionId, Refusal> {
        self.open_behind(open, Vec::new())
    }

    /// Opens a subscription that also waits until readers see the offsets `unseen`.
    pub(super) fn open_behind(
        &mut self,
        open: &v1::Open,
        unseen: Vec<(VBucketId, Offset)>,
    ) -> Result<SubscriptionId, Refusal> {
        at_most("subscriptions of this node", self.readers.len() + 1, SUBSCRIPTIONS_MAX)?;
        let key = InterestKey::of(open)?;
        let id = self.insert(key, open, true);
        let subscription = self.readers.at_mut(id);
        let interest = self.interests.at(subscription.interest);
        if let Some(refusal) = interest.refusal.as_deref().cloned() {
            self.close(id);
            return Err(refusal);
        }
        if !unseen.is_empty() || !Readiness::of(interest, &mut self.feed).is_enough_for(interest, &self.feed) {
            subscription.opening = Some(Box::new(open.clone()));
            let interest = subscription.interest;
            self.readers.waiting.insert((interest, id));
            self.readers.behind.extend((!unseen.is_empty()).then_some((id, unseen)));
        } else if let Err(refusal) = self.begin(id, open) {
            self.close(id);
            return Err(refusal);
        }
        Ok(id)
    }

    /// Like [`Delivery::open`], for a consumer group. The group gets its cursors in rounds
    /// ([`Delivery::step_round`]). If the group starts in the past, it also gets them when it has caught up.
    ///
    /// # Errors
    /// See [`Delivery::open`].
    pub fn open_source(&mut self, open: &v1::Open) -> Result<SubscriptionId, Refusal> {
        let id = self.open(open)?;
        self.sources.insert(id);
        let subscription = self.readers.at_mut(id);
        let start = open.start.as_ref().and_then(|start| start.start.as_ref());
        subscription.is_source = true;
        self.interests.at_mut(subscription.interest).has_source = true;
        subscription.heartbeats.is_due = !matches!(start, None | Some(Start::Live(_)));
        Ok(id)
    }

    /// Opens a subscription that sends past messages to another node, for a subscriber at that node. The subscription
    /// ends after the offsets in `ranges`. The first frame carries gaps and start positions. Messages follow, then
    /// [`crate::Poll::Done`]. Ignores the ranges of other shards.
    ///
    /// # Errors
    /// A vbucket is not in sync at this node, or a requested position is ahead of the log.
    pub fn open_part(&mut self, key: InterestKey, ranges: &[(VBucketId, Range)]) -> Result<SubscriptionId, Refusal> {
        let mut from = self.feed.per_vbucket(|_| Offset(u64::MAX));
        let mut to = self.feed.per_vbucket(|_| Offset::ZERO);
        let (mut gaps, mut cursors) = (Vec::new(), Vec::new());
        for (vbucket, range) in ranges.iter().filter(|(vbucket, _)| self.feed.carries(*vbucket)) {
            let view = self.feed.view(*vbucket);
            let end = range.messages_end();
            // While this node's log ends before the subscriber's position, some retained values may be missing.
            let lacks_values = range.is_latest && view.seen().end() < end;
            if !view.is_ready() || !view.is_whole() || view.is_relayed() || lacks_values {
                let reason = format!("vbucket {vbucket} is not in sync at this node");
                return Err(Refusal::new(ErrorCode::NotReady, reason));
            }
            let first = match range.from {
                None => view.log().start(),
                Some(from) => self.feed.resume(*vbucket, (range.lineage, from), key.patterns.iter(), &mut gaps)?,
            };
            let first = first.min(end);
            cursors.push(view.cursor(*vbucket, first));
            (*from.at_mut(*vbucket), *to.at_mut(*vbucket)) = (first, end);
        }
        for gap in &mut gaps {
            // End the gap at the end of the requested range. The requesting node gets all later offsets, and their
            // gaps, on its relay stream.
            gap.to = gap.to.min(to.at(vbucket_of(gap)).0);
        }
        let id = self.insert(key, &v1::Open::default(), false);
        if ranges.iter().any(|(_, range)| range.is_latest) {
            let mut below = self.feed.per_vbucket(|_| Offset::ZERO);
            ranges.iter().filter(|(_, it)| it.is_latest).for_each(|(vbucket, it)| *below.at_mut(*vbucket) = it.to);
            self.readers.at_mut(id).filling = Filling::new(&[], &[], Some(Latest::new(below)));
        }
        let mut begin = Begin::at(&self.feed, from);
        begin.end_at(&self.feed, to);
        let first = frame::encode(&v1::Delivery { gaps, cursors, ..v1::Delivery::default() });
        self.start(id, begin.next, begin.resuming, Some(first));
        Ok(id)
    }

    /// Whether readers see each vbucket of this shard in this node's own log. Visits only the vbuckets that have changed.
    pub fn has_all_logs(&mut self) -> bool {
        self.feed.live_start().iter().all(|stretch| stretch.is_complete && !stretch.has_relayed)
    }

    fn insert(&mut self, key: InterestKey, open: &v1::Open, is_local: bool) -> SubscriptionId {
        let interest = self.interests.subscribe(key, self.feed.tail());
        if is_local {
            self.interests.add_reader(interest);
        }
        self.readers.insert(Subscription::new(interest, open, is_local, self.feed.blocks.bytes_total))
    }

    pub(super) fn begin(&mut self, id: SubscriptionId, open: &v1::Open) -> Result<(), Refusal> {
        let start = open.start.as_ref().and_then(|start| start.start.as_ref());
        if matches!(start, None | Some(Start::Live(_))) && open.until.is_empty() {
            self.begin_live(id);
            return Ok(());
        }
        let mut resumed = Cow::default();
        let mut begin = match start {
            None | Some(Start::Live(_)) => Begin::live(&self.feed),
            Some(Start::Earliest(_)) => Begin::earliest(&self.feed),
            Some(Start::Latest(latest)) if latest.all_keys && !open.until.is_empty() => {
                return Err(Refusal::new(ErrorCode::Malformed, "`all_keys` and `until` exclude each other"));
            }
            Some(Start::Latest(latest)) => Begin::latest(&self.feed, *latest),
            Some(Start::Resume(resume)) => {
                self.info.check_cluster(resume)?;
                resumed = cursors_of(resume)?;
                Begin::resume(&self.feed, &resumed, self.interests.at(self.readers.at_mut(id).interest))?
            }
        };
        if !open.until.is_empty() {
            // Read only the vbuckets that `until` names. All others get the end offset zero.
            let mut to = self.feed.per_vbucket(|_| Offset::ZERO);
            for cursor in &open.until {
                *to.at_mut(self.feed.vbucket(cursor.vbucket)?) = Offset(cursor.offset);
            }
            begin.end_at(&self.feed, to);
        }
        let Begin { next, mut resuming, mut gaps, from, mut elsewhere } = begin;
        let subscription = self.readers.at_mut(id);
        let interest = self.interests.at(subscription.interest);
        // Drop gaps in vbuckets that cannot hold messages for this subscription. Such gaps occur when the client took
        // its resume position from a subscription that read more vbuckets.
        gaps.retain(|gap| interest.may_want_vbucket(vbucket_of(gap)));
        subscription.progress.missed_messages += self.stats.count_gaps(&gaps);
        elsewhere.retain(|(vbucket, _)| interest.may_want_vbucket(*vbucket));
        // `elsewhere` lists the ranges of past messages that other nodes must send. The reader takes only the offsets
        // after these ranges from the local feed.
        for (vbucket, range) in &elsewhere {
            if let Some(resuming) = &mut resuming {
                let from = resuming.from.at_mut(*vbucket);
                *from = range.to.max(*from);
            }
        }
        let mut cursors = self.feed.cursors(interest, |vbucket, _| *from.at(vbucket));
        let latest = if let Some(Start::Latest(latest)) = start { Some(*latest) } else { None };
        let latest = latest.map(|latest| {
            let mut below = self.feed.per_vbucket(|view| values_end(latest, view.seen().end()));
            elsewhere.iter().for_each(|(vbucket, _)| *below.at_mut(*vbucket) = Offset::ZERO);
            Latest::new(below)
        });
        subscription.filling = Filling::new(&elsewhere, &cursors, latest);
        if open.client_id != 0 && !resumed.is_empty() {
            omit_known(&mut cursors, &resumed);
            // The position can be old. Without early cursors, a second failover could find it evicted.
            subscription.heartbeats.cursors_at_bytes = 0;
            subscription.heartbeats.since_cursors = CURSORS_EVERY_HEARTBEATS;
        }
        let confirmation = subscription.is_confirmed().then(|| self.info.confirmation(gaps, cursors));
        if !elsewhere.is_empty() {
            self.fills.push((id, elsewhere));
        }
        self.start(id, next, resuming, confirmation);
        Ok(())
    }

    /// Begins the most common subscription without work for each vbucket.
    fn begin_live(&mut self, id: SubscriptionId) {
        let interest = self.interests.at(self.readers.at_mut(id).interest);
        let confirmation = match interest.vbuckets {
            Some(_) => self.info.confirmation(Vec::new(), self.feed.cursors(interest, |_, view| view.seen().end())),
            None => self.info.live_confirmation(self.feed.live_start()),
        };
        self.start(id, self.feed.tail(), None, Some(confirmation));
    }

    /// Sets the start position of a subscription. If the position is at the end of the feed, the reader waits there for
    /// the next matching message.
    fn start(&mut self, id: SubscriptionId, next: BlockSeq, resuming: Option<Box<Resuming>>, first: Option<Bytes>) {
        if resuming.is_some() || self.readers.at_mut(id).filling.is_some() {
            self.readers.catching_up.insert(id);
        }
        let subscription = self.readers.at_mut(id);
        subscription.heartbeats.checkpoint = self.checkpoint.number;
        subscription.resuming = resuming;
        subscription.confirmation = first;
        if next == self.feed.tail() {
            subscription.join_live(id, self.interests.at_mut(subscription.interest));
        } else {
            subscription.set_behind(next, 0);
            self.feed.blocks.note_behind(next);
            self.readers.lagging.insert(id);
        }
    }
}

fn cursors_of(resume: &v1::Resume) -> Result<Cow<'_, [v1::Cursor]>, Refusal> {
    let Some(packed) = &resume.packed else { return Ok(Cow::Borrowed(&resume.cursors)) };
    let cursors = packed.unpack().filter(|_| resume.cursors.is_empty());
    cursors
        .map(Cow::Owned)
        .ok_or_else(|| Refusal::new(ErrorCode::Malformed, "`packed` is damaged, or comes with `cursors`"))
}

/// Removes the cursors that the client has named itself. A new epoch alone changes no position.
fn omit_known(cursors: &mut Vec<v1::Cursor>, known: &[v1::Cursor]) {
    let mut known = known.iter().peekable();
    cursors.retain(|cursor| {
        while known.next_if(|it| it.vbucket < cursor.vbucket).is_some() {}
        // Offset 0 stands for a vbucket in which the client has no position.
        cursor.offset == 0 || known.peek().is_none_or(|it| **it != v1::Cursor { epoch: it.epoch, ..*cursor })
    });
}

/// Maximum number of subscriptions per shard.
const SUBSCRIPTIONS_MAX: usize = 1 << 20;
