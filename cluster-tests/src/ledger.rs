//! Records the messages that a subscriber receives, so that a test can compare them with the pushed messages.

use std::collections::BTreeMap;
use std::fmt::Debug;

use broky_client::{Batch, MessageView, Subscription};

use crate::wait::in_time;

/// The messages that a subscriber received, in their order of arrival.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Ledger {
    /// Payloads by key_partition. For a message without a key_partition, the map uses the key.
    pub partitions: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
    /// Payloads by vbucket and offset.
    pub places: BTreeMap<(u16, u64), Vec<u8>>,
    /// Number of messages received.
    pub messages: u64,
    /// Number of messages that gap notices reported as missing.
    pub missed: u64,
}

impl Ledger {
    /// Creates an empty ledger.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a ledger, and reads `total` messages into it. See [`Ledger::read`].
    pub async fn of(subscription: &mut Subscription, total: u64) -> Self {
        let mut ledger = Self::new();
        ledger.read(subscription, total).await;
        ledger
    }

    /// Reads until `total` messages were received or reported as missing.
    ///
    /// # Panics
    /// When a message arrives twice or out of order, or the count exceeds `total`. Also when the subscription ends, or
    /// the wait for a batch times out.
    pub async fn read(&mut self, subscription: &mut Subscription, total: u64) {
        while self.messages + self.missed < total {
            let so_far = format!("{} messages and {} missed of {total}", self.messages, self.missed);
            let batch = in_time(&so_far, subscription.next_batch()).await;
            self.add(&batch.unwrap_or_else(|| panic!("ended after {so_far}")).unwrap());
        }
        assert_eq!(self.messages + self.missed, total, "{} came, {} missed", self.messages, self.missed);
    }

    /// Adds the messages and gap notices of a batch.
    ///
    /// # Panics
    /// When a message arrives twice, or after a later one of its vbucket.
    pub fn add(&mut self, batch: &Batch) {
        self.missed += batch.gaps().map(|gap| gap.to.since(gap.from)).sum::<u64>();
        for message in batch.messages() {
            self.add_message(&message);
        }
    }

    fn add_message(&mut self, message: &MessageView<'_>) {
        let place = (message.vbucket().0, message.offset().0);
        let later = self.places.range(place..=(place.0, u64::MAX)).next();
        assert!(later.is_none(), "{place:?} after {later:?}");
        self.places.insert(place, message.payload().to_vec());
        self.messages += 1;
        let partition = if message.key_partition().is_empty() { message.key() } else { message.key_partition() };
        self.partitions.entry(partition.to_vec()).or_default().push(message.payload().to_vec());
    }

    /// All payloads, sorted.
    #[must_use]
    pub fn payloads(&self) -> Vec<Vec<u8>> {
        let mut all: Vec<_> = self.places.values().cloned().collect();
        all.sort_unstable();
        all
    }
}

/// Asserts that each of the pushed messages has arrived exactly once, and in the order of its stream.
///
/// A message is a pair of its stream and its content. A stream is a key, a partition or a producer, for example.
/// Messages of different streams may overtake each other.
///
/// # Panics
/// When a message is missing, repeated, foreign or out of order.
#[track_caller]
pub fn assert_once_and_in_order<S: Ord + Debug, T: PartialEq + Debug>(
    arrived: impl IntoIterator<Item = (S, T)>,
    pushed: impl IntoIterator<Item = (S, T)>,
) {
    let [arrived, pushed] = [Vec::from_iter(arrived), Vec::from_iter(pushed)].map(|mut messages| {
        // This sort is stable.
        messages.sort_by(|one, other| one.0.cmp(&other.0));
        messages
    });
    let difference = arrived.iter().zip(&pushed).find(|(arrived, pushed)| arrived != pushed);
    assert!(difference.is_none(), "the first difference, as arrived and as pushed: {difference:?}");
    assert_eq!(arrived.len(), pushed.len(), "the numbers of arrived and of pushed messages");
}
