//! Remembers the messages that a member has recently settled (with an ack, a dead letter or a delayed nack). After
//! a rejoin, the member repeats the settlements that the coordinator may not have stored.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use broky_proto::id::{Offset, Token, VBucketId};
use rustc_hash::FxHashMap;

use super::ledger::{Decision, MessageId};

/// How many settled messages a member remembers. The full list takes about 5 MiB. When the group redelivers a message
/// that has left the list, the application gets the message a second time.
const RECENT_MAX: usize = 65_536;
/// The member assumes that a coordinator stores a settlement within this time after receiving it. For a resent
/// settlement, the time counts from the member's rejoin.
///
/// The value covers the 3 s for which a new coordinator may wait for the other members. During that wait it does not
/// read the log, so it cannot store settlements beyond the previously stored position.
const STORED_WITHIN: Duration = Duration::from_secs(5);
/// A nack's delay counts as over when at most this time remains, plus a hundredth of the delay. The clocks of member and
/// coordinator differ slightly, and a needless second nack would use up an attempt.
const DELAY_TOLERANCE: Duration = Duration::from_millis(50);

/// A message that the application has settled. To repeat the settlement after a rejoin, the
/// member first lists the message as a `HeldMessage` in its join request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Settled {
    pub(super) id: MessageId,
    pub(super) token: Token,
    pub(super) attempt: u32,
    pub(super) decision: Decision,
    /// When the application settled the message.
    pub(super) at: Instant,
}

impl Settled {
    /// The decision to send again: a nack has its remaining delay. `None` for a nack whose delay is over.
    pub(super) fn to_repeat(self, now: Instant) -> Option<Decision> {
        let (delay, again): (_, fn(_) -> _) = match self.decision {
            Decision::Ack | Decision::DeadLetter => return Some(self.decision),
            Decision::Nack(delay) => (delay, Decision::Nack),
            Decision::Postpone(delay) => (delay, Decision::Postpone),
        };
        let left = delay.saturating_sub(now.saturating_duration_since(self.at));
        (left > DELAY_TOLERANCE + delay / 100).then(|| again(left))
    }
}

/// The latest messages that a member has settled, in the order of their settlement.
#[derive(Default)]
pub(super) struct Recent {
    all: VecDeque<Settled>,
    /// The highest offset of each vbucket that this member has settled. New messages usually have a higher offset, so
    /// they cannot be in `all` and need no lookup.
    highest: FxHashMap<VBucketId, Offset>,
    /// The latest settlement of each message in `all`, as its position plus `forgotten`. `None` until the first lookup,
    /// which only happens for a message that may be a redelivery (see `highest`).
    index: Option<FxHashMap<MessageId, usize>>,
    /// The number of entries that have left the front of `all`. It may wrap around.
    forgotten: usize,
}

impl Recent {
    /// Remembers a settled message. When there are already [`RECENT_MAX`] messages, forgets the oldest one.
    pub(super) fn insert(&mut self, settled: Settled) {
        if self.all.len() >= RECENT_MAX
            && let Some(oldest) = self.all.pop_front()
        {
            if let Some(index) = self.index.as_mut().filter(|index| index.get(&oldest.id) == Some(&self.forgotten)) {
                index.remove(&oldest.id);
            }
            self.forgotten = self.forgotten.wrapping_add(1);
        }
        if let Some(index) = &mut self.index {
            index.insert(settled.id, self.forgotten.wrapping_add(self.all.len()));
        }
        self.all.push_back(settled);
        let highest = self.highest.entry(settled.id.vbucket).or_default();
        *highest = settled.id.offset.max(*highest);
    }

    /// The latest settlement of the message. `None` if the application did not settle it, or if this list no longer
    /// contains the message.
    pub(super) fn find(&mut self, id: MessageId) -> Option<&mut Settled> {
        if self.highest.get(&id.vbucket).is_none_or(|highest| id.offset > *highest) {
            return None;
        }
        let entries = self.all.iter().enumerate().map(|(at, settled)| (settled.id, self.forgotten.wrapping_add(at)));
        let index = self.index.get_or_insert_with(|| entries.collect());
        self.all.get_mut(index.get(&id)?.wrapping_sub(self.forgotten))
    }

    /// Frees the index, which [`Recent::find`] rebuilds on demand. Call this when the member joins again.
    pub(super) fn drop_index(&mut self) {
        self.index = None;
    }

    /// The messages that were settled at `since` or later, the newest first. When `since` is `None`, all remembered
    /// messages.
    pub(super) fn since(&self, since: Option<Instant>) -> impl Iterator<Item = &Settled> {
        self.all.iter().rev().take_while(move |settled| since.is_none_or(|since| settled.at >= since))
    }
}

/// Decides which settlements a member must resend when it joins again.
///
/// One resend is not enough, because the next coordinator can also die before it stores the settlement. So the member
/// resends a settlement at each join, until it counts as stored. That is the case once a coordinator has received it,
/// and still responds [`STORED_WITHIN`] later.
#[derive(Default)]
pub(super) struct Unstored {
    /// Settlements from before this time are stored. `None` while no settlement is certainly stored.
    since: Option<Instant>,
    /// When the member joined the current coordinator.
    joined_at: Option<Instant>,
    /// When the latest response of the coordinator arrived.
    heard_at: Option<Instant>,
}

impl Unstored {
    /// Records the time of a response from the coordinator. `is_joined` is true for the first response of a stream,
    /// which confirms the join.
    pub(super) fn handle_response(&mut self, now: Instant, is_joined: bool) {
        self.heard_at = Some(now);
        if is_joined {
            self.joined_at = Some(now);
        }
    }

    /// Returns the time before which all settlements are stored. The member must repeat the later ones. `None` means
    /// that the member must repeat all settlements.
    pub(super) fn since(&mut self) -> Option<Instant> {
        let stored = self.heard_at.and_then(|heard_at| heard_at.checked_sub(STORED_WITHIN));
        if stored.is_some() && stored >= self.joined_at {
            self.since = stored;
        }
        self.since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_message_is_forgotten_when_the_memory_is_full() {
        let mut recent = Recent::default();
        let id = |offset: usize| MessageId { vbucket: VBucketId(1), offset: Offset(offset as u64) };
        for offset in 0..RECENT_MAX + 2 {
            let (token, attempt, decision, at) = (Token(0), 1, Decision::Ack, Instant::now());
            recent.insert(Settled { id: id(offset), token, attempt, decision, at });
            assert_eq!(recent.find(id(offset)).map(|settled| settled.id), Some(id(offset)));
        }
        assert_eq!([1, 2].map(|offset| recent.find(id(offset)).is_some()), [false, true]);
        assert_eq!((recent.all.len(), recent.index.map(|index| index.len())), (RECENT_MAX, Some(RECENT_MAX)));
    }

    #[test]
    fn settlement_is_repeated_until_a_coordinator_has_lived_long_enough_to_store_it() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut unstored = Unstored::default();
        let mut live = |from: u64, to: u64| {
            unstored.handle_response(at(from), true);
            unstored.handle_response(at(to), false);
            unstored.since()
        };
        assert_eq!(live(0, 4), None, "no coordinator has lived for 5 s");
        assert_eq!(live(10, 20), Some(at(15)));
        assert_eq!(live(21, 24), Some(at(15)));
        assert_eq!(live(25, 29), Some(at(15)), "the coordinators since then died too early");
        assert_eq!(live(30, 35), Some(at(30)));
    }
}
