//! Checks the messages that one subscriber receives: lost, duplicated, reordered, or different from the pushed ones.
//!
//! The uid of each message contains the message's number, which identifies the input line to compare with. So the check
//! needs no data that the broker adds, such as offsets.

use super::input::Input;
use crate::verify::numbers::{Arrivals, Numbers};

/// The result of the check for one subscriber.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Verdict {
    /// Number of messages that the subscriber should receive.
    pub(super) expected: u64,
    /// Number of messages that the subscriber received, each counted once.
    pub(super) delivered: u64,
    /// Number of messages that were acked, but not delivered to the subscriber.
    pub(super) lost: u64,
    /// Number of repeated deliveries.
    pub(super) duplicated: u64,
    /// Number of messages that arrived after a later message of the same key_partition.
    pub(super) reordered: u64,
    /// Number of messages that differ from the pushed ones, or that do not match the subscription.
    pub(super) wrong: u64,
}

impl Verdict {
    pub(super) fn is_good(&self) -> bool {
        let Self { expected: _, delivered: _, lost, duplicated, reordered, wrong } = *self;
        lost == 0 && duplicated == 0 && reordered == 0 && wrong == 0
    }

    pub(super) fn add(&mut self, other: Self) {
        let Self { expected, delivered, lost, duplicated, reordered, wrong } = other;
        self.expected += expected;
        self.delivered += delivered;
        self.lost += lost;
        self.duplicated += duplicated;
        self.reordered += reordered;
        self.wrong += wrong;
    }
}

/// The messages that a subscriber has received so far.
pub(super) struct Tally {
    wants: fn(&[u8]) -> bool,
    arrivals: Arrivals,
    wrong: u64,
}

/// A message as it was delivered.
#[derive(Clone, Copy)]
pub(super) struct Delivered<'a> {
    pub(super) uid: &'a [u8],
    pub(super) partition: &'a [u8],
    pub(super) key: &'a [u8],
    pub(super) payload: &'a [u8],
}

impl Tally {
    pub(super) fn new(input: &Input, wants: fn(&[u8]) -> bool) -> Self {
        Self { wants, arrivals: Arrivals::new(input.partitions.len()), wrong: 0 }
    }

    pub(super) fn add(&mut self, input: &Input, message: Delivered<'_>) {
        let pushed = input.number_of(message.uid).filter(|number| *number < input.total);
        let Some((number, line)) = pushed.map(|number| (number, input.line(number))) else {
            self.wrong += 1;
            return;
        };
        let Delivered { partition, key, payload, .. } = message;
        if (line.partition, line.key, line.payload) != (partition, key, payload) || !(self.wants)(key) {
            self.wrong += 1;
        } else {
            self.arrivals.add(number, input.partition_of(number));
        }
    }

    /// Compares the received messages with the input. Messages in `unacked` do not count as lost.
    pub(super) fn judge(&self, input: &Input, unacked: &Numbers) -> Verdict {
        let wanted = || (0..input.total).filter(|number| (self.wants)(input.line(*number).key));
        let is_lost = |number: &u64| !self.arrivals.seen.contains(*number) && !unacked.contains(*number);
        Verdict {
            expected: wanted().count() as u64,
            lost: wanted().filter(is_lost).count() as u64,
            delivered: self.arrivals.delivered,
            duplicated: self.arrivals.repeated,
            reordered: self.arrivals.reordered,
            wrong: self.wrong,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOTAL: u64 = 200;

    fn deliver(tally: &mut Tally, input: &Input, number: u64) {
        let line = input.line(number);
        let uid = input.uid(number);
        let message = Delivered { uid: &uid, partition: line.partition, key: line.key, payload: line.payload };
        tally.add(input, message);
    }

    fn verdict_of(numbers: impl IntoIterator<Item = u64>) -> Verdict {
        let input = Input::of_own(TOTAL);
        let mut tally = Tally::new(&input, |_| true);
        numbers.into_iter().for_each(|number| deliver(&mut tally, &input, number));
        tally.judge(&input, &Numbers::default())
    }

    #[test]
    fn complete_ordered_delivery_passes_the_check() {
        let verdict = verdict_of(0..TOTAL);
        assert_eq!(verdict, Verdict { expected: TOTAL, delivered: TOTAL, ..Verdict::default() });
        assert!(verdict.is_good());
    }

    #[test]
    fn order_between_key_partitions_does_not_matter() {
        // Consecutive messages have different key_partitions, so this swap keeps the order within each key_partition.
        assert!(verdict_of((0..TOTAL).map(|number| number ^ 1)).is_good());
    }

    #[test]
    fn missing_message_is_lost() {
        let verdict = verdict_of((0..TOTAL).filter(|number| *number != 70));
        assert_eq!((verdict.lost, verdict.delivered), (1, TOTAL - 1));
    }

    #[test]
    fn repeated_message_is_duplicated_and_not_reordered() {
        let verdict = verdict_of((0..TOTAL).chain([70]));
        assert_eq!((verdict.duplicated, verdict.reordered, verdict.delivered), (1, 0, TOTAL));
    }

    #[test]
    fn message_behind_a_later_one_of_its_key_partition_is_reordered() {
        let late = 70;
        let verdict = verdict_of((0..TOTAL).filter(|number| *number != late).chain([late]));
        assert_eq!((verdict.reordered, verdict.lost, verdict.duplicated), (1, 0, 0));
    }

    #[test]
    fn message_that_was_not_acked_is_not_lost() {
        let input = Input::of_own(TOTAL);
        let mut tally = Tally::new(&input, |_| true);
        (1..TOTAL).for_each(|number| deliver(&mut tally, &input, number));
        let mut unacked = Numbers::default();
        unacked.insert(0);
        assert_eq!(tally.judge(&input, &unacked).lost, 0);
    }

    #[test]
    fn altered_foreign_or_unwanted_message_is_wrong() {
        let input = Input::of_own(TOTAL);
        let mut tally = Tally::new(&input, |key| key == b"line.short");
        let unwanted = (0..TOTAL).find(|number| input.line(*number).key != b"line.short").unwrap();
        deliver(&mut tally, &input, unwanted);
        let wanted = (0..TOTAL).find(|number| input.line(*number).key == b"line.short").unwrap();
        let line = input.line(wanted);
        let uid = input.uid(wanted);
        let message = Delivered { uid: &uid, partition: line.partition, key: line.key, payload: b"another" };
        tally.add(&input, message);
        tally.add(&input, Delivered { uid: b"", payload: line.payload, ..message });
        assert_eq!(tally.judge(&input, &Numbers::default()).wrong, 3);
    }
}
