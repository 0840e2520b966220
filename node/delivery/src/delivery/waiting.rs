//! Begins the subscriptions that wait for vbuckets, or for the leaders' answers to their interests.
//!
//! After a failover, all subscribers of a dead node can wait for the same vbucket. So a *review* visits them in steps.

use std::ops::RangeInclusive;

use broky_proto::error::Refusal;
use broky_proto::v1::start::Start;

use super::Delivery;
use crate::interest::{InterestId, WantId};
use crate::start::Readiness;
use crate::subscription::SubscriptionId;
use crate::work::Work;

type Waiting = (InterestId, SubscriptionId);

const FIRST: Waiting = (InterestId(0), SubscriptionId::MIN);
const LAST: Waiting = (InterestId(u32::MAX), SubscriptionId::MAX);
/// The work of beginning a subscription, in entries. A step begins eight.
const BEGIN_ENTRIES: usize = Work::STEP_ENTRIES / 8;
/// When this many subscriptions wait, resumes begin only in steps. Each takes ten times as long as a live start.
const CROWD_MIN: usize = 8;

impl Delivery {
    /// Records that all leaders that relay vbuckets to this shard have confirmed the interest `want`. Starts the
    /// subscriptions that waited for this.
    pub fn confirm_want(&mut self, want: WantId, wake: &mut Vec<SubscriptionId>) {
        let Some(interest) = self.interests.of_want(want) else { return };
        self.interests.at_mut(interest).is_confirmed = true;
        let is_in_crowd = self.readers.waiting.len() >= CROWD_MIN && self.is_resumed(interest);
        self.readers.is_review_due |=
            is_in_crowd || self.begin_ready(all_with(interest), &mut Work::default(), wake).is_some();
    }

    /// Like [`Delivery::confirm_want`] for many interests, whose subscriptions start in steps.
    pub fn confirm_wants(&mut self, wants: &[WantId], wake: &mut Vec<SubscriptionId>) {
        for want in wants {
            if let Some(interest) = self.interests.of_want(*want) {
                self.interests.at_mut(interest).is_confirmed = true;
            }
        }
        self.begin_waiting(wake);
    }

    /// Whether a full leader may refuse an interest. It may not refuse a consumer group, which would then miss jobs.
    #[must_use]
    pub fn may_refuse_want(&self, want: WantId) -> bool {
        self.interests.of_want(want).is_some_and(|interest| !self.interests.at(interest).has_source)
    }

    /// Ends the subscriptions with an interest that a leader has refused. That includes those that have begun in this node's
    /// logs, because they would miss messages after a switch to that leader.
    pub fn refuse_want(&mut self, want: WantId, refusal: Refusal, wake: &mut Vec<SubscriptionId>) {
        let Some(id) = self.interests.of_want(want) else { return };
        let interest = self.interests.at_mut(id);
        interest.refusal = Some(Box::new(refusal));
        self.readers.leave_live(interest.take_live(), self.feed.tail(), wake);
        wake.extend(self.readers.waiting.extract_if(all_with(id), |_| true).map(|(_, reader)| reader));
    }

    /// Starts each waiting subscription if this node can now serve all vbuckets of that subscription.
    pub(super) fn begin_waiting(&mut self, wake: &mut Vec<SubscriptionId>) {
        self.readers.is_review_due = !self.readers.waiting.is_empty();
        if self.readers.review.is_none() {
            self.review_waiting(&mut Work::default(), wake);
        }
    }

    /// Continues the review for one step, or begins one that is due.
    pub(super) fn review_waiting(&mut self, work: &mut Work, wake: &mut Vec<SubscriptionId>) {
        let readers = &mut self.readers;
        if let Some(next) = readers.review.or_else(|| std::mem::take(&mut readers.is_review_due).then_some(FIRST)) {
            self.readers.review = self.begin_ready(next..=LAST, work, wake);
        }
    }

    /// Whether the first waiting subscription with an interest is a resume.
    fn is_resumed(&self, interest: InterestId) -> bool {
        let first = self.readers.waiting.range(all_with(interest)).next();
        let start = first.and_then(|(_, id)| self.readers.get(*id)?.opening.as_ref()?.start.as_ref()?.start.as_ref());
        matches!(start, Some(Start::Resume(_)))
    }

    /// Returns the entry at which the step has ended early.
    fn begin_ready(
        &mut self,
        range: RangeInclusive<Waiting>,
        work: &mut Work,
        wake: &mut Vec<SubscriptionId>,
    ) -> Option<Waiting> {
        let mut waiting = self.readers.waiting.range(range).copied().peekable();
        waiting.peek()?;
        let readiness = Readiness::new(&mut self.feed);
        let mut ready = Vec::new();
        while let Some((interest, id)) = waiting.next_if(|_| !work.is_enough()) {
            work.count_entries(1);
            if !self.readers.behind.contains_key(&id)
                && readiness.is_enough_for(self.interests.at(interest), &self.feed)
            {
                work.count_entries(BEGIN_ENTRIES);
                ready.push((interest, id));
            }
        }
        let next = waiting.next();
        for (interest, id) in ready {
            self.readers.waiting.remove(&(interest, id));
            let Some(open) = self.readers.at_mut(id).opening.take() else {
                unreachable!("{id:?} waits without a request to open it");
            };
            if let Err(refusal) = self.begin(id, &open) {
                self.end(id, refusal);
            }
            wake.push(id);
        }
        next
    }
}

fn all_with(interest: InterestId) -> RangeInclusive<Waiting> {
    (interest, SubscriptionId::MIN)..=(interest, SubscriptionId::MAX)
}
