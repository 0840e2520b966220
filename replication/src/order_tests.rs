//! After a leader rejects a message, later messages of the same producer must not overtake it. These tests check which
//! messages the leader may still store.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;

const E: ProducerEpoch = ProducerEpoch(3);

fn with_rejected(sequences: &[u64]) -> ProducerOrder {
    let mut order = ProducerOrder::default();
    sequences.iter().for_each(|sequence| order.refuse(E, Sequence(*sequence)));
    order
}

#[test]
fn later_messages_wait_for_the_first_rejected_one() {
    let mut order = with_rejected(&[4, 9, 6]);
    assert!(order.admits(E, Sequence(3)) && order.admits(E, Sequence(4)) && !order.admits(E, Sequence(6)));
    order.pass(E, Sequence(4));
    assert!(order.admits(E, Sequence(6)) && order.admits(E, Sequence(9)) && !order.admits(E, Sequence(10)));
    order.pass(E, Sequence(9));
    assert!(order.is_in_order(E));
}

#[test]
fn higher_epoch_waits_for_nothing_and_ends_the_lower_one() {
    let (mut order, next) = (with_rejected(&[4, 6]), ProducerEpoch(4));
    assert!(order.admits(next, Sequence(9)) && !order.is_in_order(next));
    order.pass(next, Sequence(9));
    assert!(order.is_in_order(next) && !order.admits(E, Sequence(10)));
    order.refuse(E, Sequence(10));
    assert!(order.is_in_order(next), "a rejection in an old epoch does not affect the new one");
    order.refuse(next, Sequence(11));
    assert!(!order.admits(next, Sequence(12)));
}

#[test]
fn rejected_first_message_of_an_epoch_blocks_later_ones() {
    let mut order = with_rejected(&[4]);
    order.refuse(ProducerEpoch(4), Sequence(2));
    assert!(order.admits(ProducerEpoch(4), Sequence(2)) && !order.admits(ProducerEpoch(4), Sequence(4)));
    assert!(!order.admits(E, Sequence(2)));
}

#[test]
fn message_that_another_node_accepted_needs_no_retry() {
    let mut order = with_rejected(&[4, 6]);
    order.pass_unseen(Sequence(3));
    assert!(!order.admits(E, Sequence(5)));
    order.pass_unseen(Sequence(4));
    assert!(order.admits(E, Sequence(5)) && !order.admits(E, Sequence(7)));
    order.pass_unseen(Sequence(8));
    assert!(order.is_in_order(E));
}

/// The requests of one stream. Each request is a producer epoch and the sequence numbers of its messages, all for the
/// same vbucket.
type Stream = VecDeque<(ProducerEpoch, Vec<u64>)>;

/// A leader, and a producer that pushes requests until they are stored.
#[derive(Default)]
struct World {
    stored: Vec<u64>,
    order: ProducerOrder,
    epoch: u32,
    /// Messages without an outcome, ascending.
    unsettled: VecDeque<u64>,
    next: u64,
}

impl World {
    /// Starts a resend of all unsettled messages, in requests of `len` messages.
    fn go_back(&mut self, len: usize) -> Stream {
        self.epoch += 1;
        let epoch = ProducerEpoch(self.epoch);
        self.unsettled.make_contiguous().chunks(len).map(|messages| (epoch, messages.to_vec())).collect()
    }

    /// The leader takes a request, and rejects those of its new messages that `is_refused` selects. Returns whether all
    /// messages of the request are stored.
    fn take(&mut self, epoch: ProducerEpoch, messages: &[u64], mut is_refused: impl FnMut() -> bool) -> bool {
        let mut is_in_order = true;
        for sequence in messages {
            if self.stored.last().is_some_and(|last| sequence <= last) {
                is_in_order &= self.stored.binary_search(sequence).is_ok();
            } else if self.order.admits(epoch, Sequence(*sequence)) && !is_refused() {
                self.stored.push(*sequence);
                self.order.pass(epoch, Sequence(*sequence));
            } else {
                self.order.refuse(epoch, Sequence(*sequence));
                is_in_order = false;
            }
        }
        is_in_order
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// Streams break, and their delayed requests arrive at any time. Each resend batches the messages differently. The
    /// leader rejects some messages, and the producer stops retrying some.
    #[test]
    fn retries_are_never_overtaken_and_eventually_stored(
        steps in prop::collection::vec((0..10_u8, any::<prop::sample::Index>(), any::<u64>()), 1..120),
    ) {
        let mut world = World::default();
        let mut strays = Vec::<Stream>::new();
        for (step, index, mut mask) in steps {
            let mut is_refused = || { mask = mask.rotate_left(1); mask & 0b111 == 0 };
            match step {
                0..=2 => for _ in 0..=index.index(150) {
                    world.next += 1 + world.next % 3;
                    world.unsettled.push_back(world.next);
                },
                3..=5 if !world.unsettled.is_empty() => {
                    // The leader receives only the first requests of the stream. Then the stream breaks.
                    let mut sent = world.go_back(1 + index.index(7));
                    for _ in 0..index.index(sent.len()) {
                        let (epoch, request) = sent.pop_front().unwrap();
                        world.take(epoch, &request, &mut is_refused);
                    }
                    strays.push(sent);
                }
                6..=7 if !strays.is_empty() => {
                    let stray = index.get_mut(&mut strays);
                    for _ in 0..=index.index(5) {
                        if let Some((epoch, request)) = stray.pop_front() {
                            world.take(epoch, &request, &mut is_refused);
                        }
                    }
                }
                8 if !world.unsettled.is_empty() => {
                    let given_up = 1 + index.index(world.unsettled.len().min(9));
                    world.unsettled.drain(..given_up);
                }
                _ => {
                    // A stream without faults.
                    for (epoch, request) in world.go_back(1 + index.index(7)) {
                        prop_assert!(world.take(epoch, &request, || false), "{:?}", world.order);
                    }
                    world.unsettled.clear();
                }
            }
        }
        // A final resend without faults must succeed. It fails if the leader has skipped an unsettled message and
        // stored a later one.
        for (epoch, request) in world.go_back(1) {
            prop_assert!(world.take(epoch, &request, || false), "{:?}", world.order);
        }
    }

    /// The producer never raises its epoch, and uses one stream. It resends rejected messages in order. New messages
    /// arrive between the resends, as if the producer had sent them before it learned of the rejection.
    #[test]
    fn producer_without_epochs_loses_no_order_on_one_stream(refuse in prop::collection::vec(any::<bool>(), 1..200)) {
        let (mut order, mut stored): (ProducerOrder, Vec<u64>) = (ProducerOrder::default(), Vec::new());
        let (mut again, mut next, mut refuse) = (std::collections::BTreeSet::new(), 0_u64, refuse.into_iter());
        let epoch = ProducerEpoch::default();
        while next < 400 || !again.is_empty() {
            let is_new = next < 300 && next % 3 == 0 || again.is_empty();
            let first = if is_new { None } else { again.pop_first() };
            let sequence = first.unwrap_or_else(|| { next += 1; next });
            if !order.admits(epoch, Sequence(sequence)) || refuse.next() == Some(true) {
                order.refuse(epoch, Sequence(sequence));
                again.insert(sequence);
            } else {
                order.pass(epoch, Sequence(sequence));
                stored.push(sequence);
            }
        }
        prop_assert!(stored.is_sorted() && stored.len() >= 400);
        prop_assert!(order.is_in_order(epoch));
    }
}
