//! Outcomes of pushed messages, and the futures that wait for them.
//!
//! All messages of a batch share one [`Outcomes`]. A [`Ticket`] holds only the shared `Outcomes` and the message's
//! index, so a ticket needs no allocation. Usually all messages of a batch have the same outcome, which is stored once.
//! Only a batch with different outcomes stores one outcome per message.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use broky_proto::id::{Epoch, Lineage, Offset, VBucketId};
use broky_proto::v1;

use super::error::PushError;
use crate::sync::lock;

/// Where a message was stored.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Position {
    /// The vbucket (partition) that holds the message.
    pub vbucket: VBucketId,
    /// The lineage (one unbroken history of the vbucket) that the offset belongs to.
    pub lineage: Lineage,
    /// The epoch of the leader that stored the message.
    pub epoch: Epoch,
    /// The offset in the vbucket's log.
    pub offset: Offset,
}

/// Confirms that the broker has stored a message, with the guarantee that the producer's `acks` option selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Receipt {
    /// The message's position, if the producer asked for positions and the broker sent one.
    pub position: Option<Position>,
    /// True if this push was a retry, and the broker had already stored the message. The broker did not store it again.
    pub duplicate: bool,
}

/// Outcome of one message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Settled {
    Committed { duplicate: bool },
    Failed(PushError),
}

/// Outcomes of the messages of one batch.
#[derive(Default, Debug)]
pub(crate) struct Outcomes(Mutex<Inner>);

#[derive(Default, Debug)]
struct Inner {
    /// The fallback outcome: it applies to every message that has no outcome of its own in `each`. Usually this one
    /// value settles the whole batch.
    all: Option<Settled>,
    /// Individual outcomes, by the message's index in the batch. Stays empty when one outcome settles the whole batch;
    /// `all` holds that outcome.
    each: Vec<Option<Settled>>,
    /// Where the broker stored the messages. Each push response adds one list, sorted by message index.
    positions: Vec<Vec<v1::Position>>,
    /// Wakers of the tickets that wait. Each wake-up empties the list.
    wakers: Vec<Waker>,
    /// Number of wake-ups. When this number has changed, a ticket knows that its index in `wakers` is no longer valid.
    wakes: u32,
    /// The number of tickets that need no prompt outcome.
    unhurried: usize,
}

impl Outcomes {
    /// Whether a ticket needs its outcome promptly. The batch itself has the one other reference.
    pub(crate) fn is_awaited(self: &Arc<Self>) -> bool {
        let tickets = Arc::strong_count(self) - 1;
        tickets > 0 && tickets > lock(&self.0).unhurried
    }

    /// Settles every message that has no outcome.
    pub(crate) fn settle_rest(&self, outcome: Settled) {
        lock(&self.0).all = Some(outcome);
    }

    /// Settles the `count` messages from index `first` on, except messages that already have an outcome. `messages` is
    /// the size of the batch. Returns the number of newly settled messages.
    pub(crate) fn settle(&self, first: u32, count: u32, messages: u32, outcome: &Settled) -> u32 {
        let mut inner = lock(&self.0);
        if inner.all.is_some() {
            return 0;
        }
        if inner.each.is_empty() {
            inner.each.resize(messages as usize, None);
        }
        let run = inner.each.iter_mut().skip(first as usize).take(count as usize);
        let mut settled = 0;
        for place in run.filter(|place| place.is_none()) {
            *place = Some(outcome.clone());
            settled += 1;
        }
        settled
    }

    /// Whether the message at this index has an outcome.
    pub(crate) fn is_settled(&self, index: u32) -> bool {
        let inner = lock(&self.0);
        inner.all.is_some() || inner.each.get(index as usize).is_some_and(Option::is_some)
    }

    /// The index of the first message without an outcome, in a batch that has such a message.
    pub(crate) fn first_unsettled(&self) -> u32 {
        let inner = lock(&self.0);
        (0..).zip(&inner.each).find(|(_, outcome)| outcome.is_none()).map_or(0, |(index, _)| index)
    }

    /// Adds the positions from one push response. If two responses have a position for the same message, its ticket
    /// reports the position from the earlier response.
    pub(crate) fn add_positions(&self, mut positions: Vec<v1::Position>) {
        if !positions.is_empty() {
            positions.sort_unstable_by_key(|run| run.first);
            lock(&self.0).positions.push(positions);
        }
    }

    /// Wakes every ticket that waits.
    pub(crate) fn wake(&self) {
        let wakers = {
            let mut inner = lock(&self.0);
            inner.wakes = inner.wakes.wrapping_add(1);
            std::mem::take(&mut inner.wakers)
        };
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Inner {
    fn outcome(&self, index: u32) -> Option<Result<Receipt, PushError>> {
        let own = self.each.get(index as usize).and_then(Option::as_ref);
        Some(match own.or(self.all.as_ref())? {
            Settled::Committed { duplicate } => Ok(Receipt { position: self.position(index), duplicate: *duplicate }),
            Settled::Failed(error) => Err(error.clone()),
        })
    }

    fn position(&self, index: u32) -> Option<Position> {
        let run = self.positions.iter().find_map(|attempt| {
            let after = attempt.partition_point(|run| run.first <= index);
            attempt.get(after.checked_sub(1)?).filter(|run| index - run.first < run.count)
        })?;
        Some(Position {
            vbucket: VBucketId(u16::try_from(run.vbucket).ok()?),
            lineage: Lineage(run.lineage),
            epoch: Epoch(run.epoch),
            offset: Offset(run.offset.checked_add(u64::from(index - run.first))?),
        })
    }
}

/// The future outcome of a pushed message. Dropping the ticket does not cancel the push.
#[must_use = "without awaiting the ticket the message's outcome stays unseen; drop it explicitly if that is meant"]
#[derive(Debug)]
pub struct Ticket {
    outcomes: Arc<Outcomes>,
    index: u32,
    /// Index of this ticket's waker in `Inner::wakers`. Each wake-up empties that list and increments `Inner::wakes`.
    /// So the index is valid only while `waiting_since` equals `Inner::wakes`.
    waiting_at: u32,
    waiting_since: u32,
}

impl Ticket {
    pub(crate) fn new(outcomes: &Arc<Outcomes>, index: u32) -> Self {
        // `u32::MAX` means that the ticket has not added a waker.
        Self { outcomes: Arc::clone(outcomes), index, waiting_at: u32::MAX, waiting_since: u32::MAX }
    }

    /// A ticket that does not keep its message from being a silent push.
    pub(crate) fn unhurried(outcomes: &Arc<Outcomes>, index: u32) -> Self {
        lock(&outcomes.0).unhurried += 1;
        Self::new(outcomes, index)
    }

    /// The outcome, if it is already known.
    #[must_use]
    pub fn outcome(&self) -> Option<Result<Receipt, PushError>> {
        lock(&self.outcomes.0).outcome(self.index)
    }
}

/// A clone waits for the same outcome, independently of the original.
impl Clone for Ticket {
    fn clone(&self) -> Self {
        Self::new(&self.outcomes, self.index)
    }
}

impl Future for Ticket {
    type Output = Result<Receipt, PushError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut inner = lock(&this.outcomes.0);
        if let Some(outcome) = inner.outcome(this.index) {
            return Poll::Ready(outcome);
        }
        let is_registered = this.waiting_since == inner.wakes;
        match inner.wakers.get_mut(this.waiting_at as usize).filter(|_| is_registered) {
            Some(waker) => waker.clone_from(cx.waker()),
            None => {
                this.waiting_since = inner.wakes;
                // The index fits in a `u32`, because the list has at most one waker per ticket of the batch.
                this.waiting_at = u32::try_from(inner.wakers.len()).unwrap_or(u32::MAX);
                inner.wakers.push(cx.waker().clone());
            }
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll(ticket: &mut Ticket) -> Poll<Result<Receipt, PushError>> {
        Pin::new(ticket).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn outcome_of_a_message_overrides_the_outcome_of_its_batch() {
        let outcomes = Arc::new(Outcomes::default());
        let rejected = Settled::Failed(PushError::Closed);
        assert_eq!(outcomes.settle(1, 1, 3, &rejected), 1);
        assert_eq!(outcomes.settle(1, 1, 3, &Settled::Committed { duplicate: true }), 0);
        assert_eq!(Ticket::new(&outcomes, 0).outcome(), None);
        outcomes.settle_rest(Settled::Committed { duplicate: false });
        assert_eq!(Ticket::new(&outcomes, 1).outcome(), Some(Err(PushError::Closed)));
        assert_eq!(Ticket::new(&outcomes, 2).outcome(), Some(Ok(Receipt { position: None, duplicate: false })));
    }

    #[test]
    fn position_counts_within_its_run() {
        let outcomes = Arc::new(Outcomes::default());
        outcomes.add_positions(vec![
            v1::Position { first: 0, count: 2, vbucket: 1, lineage: 1, epoch: 1, offset: 10 },
            v1::Position { first: 2, count: 2, vbucket: 2, lineage: 1, epoch: 1, offset: 70 },
        ]);
        outcomes.settle_rest(Settled::Committed { duplicate: false });
        let receipt = Ticket::new(&outcomes, 3).outcome().unwrap().unwrap();
        assert_eq!(receipt.position.unwrap().offset, Offset(71));
    }

    #[test]
    fn ticket_polled_again_stores_one_waker() {
        let outcomes = Arc::new(Outcomes::default());
        let mut ticket = Ticket::new(&outcomes, 0);
        for _ in 0..10 {
            assert!(poll(&mut ticket).is_pending());
        }
        assert_eq!(lock(&outcomes.0).wakers.len(), 1);
        outcomes.wake();
        assert!(poll(&mut ticket).is_pending());
        assert_eq!(lock(&outcomes.0).wakers.len(), 1);
    }
}
