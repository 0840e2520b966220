//! The answers that one connection has not sent yet, and the verdict on a client that keeps them for too long.
//!
//! While answers crowd the account, a worker reviews its connections in *rounds*. It closes those that take almost no bytes.
//! Slow readers may finish, because closing them all would let none of them ever finish. Only when light clients are in danger
//! too, it also closes the readers that need more than one round.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::account::{Account, COVERED_BYTES, Charge, Crowding, Purpose};

/// The pause between two rounds.
pub(crate) const REVIEW_PERIOD: Duration = Duration::from_millis(500);
/// A reader is stalled after so many rounds in which it has taken almost nothing. That outlasts a few lost packets.
const STALLED_ROUNDS: u8 = 4;

/// The unsent answers of one connection.
#[derive(Debug)]
pub(crate) struct Unsent {
    account: Arc<Account>,
    bytes: AtomicUsize,
    /// The bytes that the socket has taken since the latest review.
    written_bytes: AtomicUsize,
    latest: Mutex<Option<Review>>,
}

/// The charge of an answer, which also counts against its connection.
#[derive(Debug)]
pub(crate) struct Debt {
    charge: Charge,
    unsent: Arc<Unsent>,
}

/// The state of a connection with unsent answers in a round.
#[derive(Clone, Copy, Debug)]
struct Review {
    round: u64,
    bytes: usize,
    stalled_rounds: u8,
}

impl Unsent {
    pub(crate) fn new(account: Arc<Account>) -> Arc<Self> {
        Arc::new(Self { account, bytes: 0.into(), written_bytes: 0.into(), latest: Mutex::default() })
    }

    pub(crate) fn account(&self) -> &Account {
        &self.account
    }

    /// Charges an answer that exists already.
    pub(crate) fn owe(self: &Arc<Self>, bytes: usize) -> Debt {
        let charge = self.account.force(Purpose::Answer, bytes);
        self.bytes.fetch_add(charge.bytes(), Relaxed);
        Debt { charge, unsent: self.clone() }
    }

    #[inline]
    pub(crate) fn note_written(&self, bytes: usize) {
        self.written_bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns whether the node must close the connection. Only consecutive rounds are compared.
    pub(crate) fn review(&self, round: u64, crowding: Crowding) -> bool {
        let bytes = self.bytes.load(Relaxed);
        let written_bytes = self.written_bytes.swap(0, Relaxed);
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = latest.take().filter(|previous| previous.round + 1 == round);
        if bytes == 0 {
            return false;
        }
        let stalled = previous.filter(|_| written_bytes < COVERED_BYTES);
        let stalled_rounds = stalled.map_or(0, |previous| previous.stalled_rounds.saturating_add(1));
        *latest = Some(Review { round, bytes, stalled_rounds });
        match crowding {
            Crowding::Mild => stalled_rounds >= STALLED_ROUNDS,
            Crowding::Severe => previous.is_some_and(|previous| written_bytes < previous.bytes),
        }
    }

    /// Reviews answers that belong to no connection of this node. Returns when the node must drop them.
    pub(crate) async fn until_overdue(&self) {
        for round in 0..u64::MAX {
            self.account.until_many_answers().await;
            if self.account.crowding().is_some_and(|crowding| self.review(round, crowding)) {
                return;
            }
            tokio::time::sleep(REVIEW_PERIOD).await;
        }
    }
}

impl Drop for Debt {
    fn drop(&mut self) {
        self.unsent.bytes.fetch_sub(self.charge.bytes(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn unsent() -> Arc<Unsent> {
        Unsent::new(Account::new(0, 80 * MIB, Arc::default()))
    }

    /// The round that closes a connection which always owes 1 MiB, and writes this much in each round.
    fn closing_round(written_bytes: usize, crowding: Crowding) -> Option<u64> {
        let unsent = unsent();
        let _debt = unsent.owe(MIB);
        (0..100).find(|round| {
            unsent.note_written(written_bytes);
            unsent.review(*round, crowding)
        })
    }

    #[test]
    fn slow_readers_are_closed_only_when_light_clients_need_their_memory() {
        let rates = [0, 100, 20_000, MIB];
        assert_eq!(rates.map(|it| closing_round(it, Crowding::Mild)), [Some(4), Some(4), None, None]);
        assert_eq!(rates.map(|it| closing_round(it, Crowding::Severe)), [Some(1), Some(1), Some(1), None]);
    }

    #[test]
    fn new_answer_gets_a_whole_round() {
        let unsent = unsent();
        assert!(!unsent.review(0, Crowding::Severe) && !unsent.review(1, Crowding::Severe), "the connection is idle");
        let _debt = unsent.owe(MIB);
        assert!(!unsent.review(2, Crowding::Severe));
        assert!(!unsent.review(9, Crowding::Severe), "the earlier shortage has ended");
        assert!(unsent.review(10, Crowding::Severe));
    }
}
