//! Tests a leader whose follower has less room.

use broky_proto::v1;
use broky_proto::v1::ErrorCode::{Overloaded, RetainedFull, Unspecified as Stored};
use broky_shard::{Outbox, SessionId, ValueLimit};

use crate::pair::{Pair, codes, message, record, store};
use crate::world::MEMORY_BYTES;

const LARGE_BYTES: usize = 8 * MEMORY_BYTES;
const VALUE_BYTES: usize = 250_000;

fn value(number: usize, payload_bytes: usize) -> v1::Message {
    v1::Message { retain: true, ..message(&format!("v{number}"), payload_bytes) }
}

fn request(message: v1::Message) -> v1::PushRequest {
    v1::PushRequest { messages: vec![message], ..v1::PushRequest::default() }
}

/// Pushes numbered messages until the leader rejects one. Returns their number, and the reason.
fn fill(pair: &mut Pair, message: impl Fn(usize) -> v1::Message) -> (usize, String) {
    let rejected = (0..1_000).find_map(|number| {
        let response = pair.push_with(ValueLimit::Enforced, &request(message(number)), |_| {});
        (codes(&response) == [RetainedFull]).then(|| (number, response.outcomes[0].reason.clone()))
    });
    rejected.unwrap()
}

/// Lets the other node copy for some seconds. Returns the number of ISRs that it is in.
fn copy(pair: &mut Pair) -> usize {
    let step = |_| {
        let joined = pair.step_to_sync();
        assert!(pair.other.memory_used() <= MEMORY_BYTES, "{} bytes are used", pair.other.memory_used());
        joined
    };
    (0..100).map(step).max().unwrap()
}

#[test]
fn smaller_follower_limits_values_and_records() {
    let mut pair = Pair::with_memories([LARGE_BYTES, MEMORY_BYTES]);
    pair.add_follower();
    let (values, reason) = fill(&mut pair, |number| value(number, VALUE_BYTES));
    assert_eq!(values, MEMORY_BYTES / 4 / VALUE_BYTES);
    assert!(reason.contains("at node other"), "{reason}");
    let (records, reason) = fill(&mut pair, |number| record("g", &format!("jobs/{number}"), VALUE_BYTES));
    assert_eq!(records, MEMORY_BYTES / 2 / VALUE_BYTES);
    assert!(reason.contains("at node other"), "{reason}");
    for message in [value(0, VALUE_BYTES), value(1, 10), value(2, 0), value(values, VALUE_BYTES)] {
        assert_eq!(pair.push(vec![message]), [Stored]);
    }
}

#[test]
fn fuller_follower_of_the_same_size_limits_its_leader_until_it_has_room() {
    let mut pair = Pair::new(MEMORY_BYTES);
    pair.add_follower();
    pair.add_bystander();
    for (bytes, expected) in [(MEMORY_BYTES / 2, RetainedFull), (0, Stored)] {
        pair.other.set_group_bytes(bytes, &mut Outbox::default());
        (0..20).for_each(|_| pair.tick());
        assert_eq!(pair.push(vec![record("g", "roster", 1)]), [expected]);
    }
}

#[test]
fn follower_in_the_isr_limits_its_leader_without_a_link() {
    let mut pair = Pair::with_memories([LARGE_BYTES, MEMORY_BYTES]);
    pair.add_follower();
    pair.leader.handle_session_closed(Default::default(), SessionId(0), false);
    assert_eq!(fill(&mut pair, |number| value(number, VALUE_BYTES)).0, MEMORY_BYTES / 4 / VALUE_BYTES);
}

#[test]
fn uncommitted_messages_fit_into_the_smallest_node() {
    let mut pair = Pair::with_memories([LARGE_BYTES, MEMORY_BYTES]);
    pair.add_follower();
    pair.leader.set_smallest_memory(MEMORY_BYTES);
    pair.leader.handle_session_closed(Default::default(), SessionId(0), false);
    let request = request(message("k", 1 << 20));
    let mut push = || codes(&store(&mut pair.leader, ValueLimit::Enforced, &request, |_| {}, &mut pair.outs[0]));
    assert!((0..12).any(|_| push() == [Overloaded]));
}

#[test]
fn uncommitted_messages_fit_into_an_equal_node_whose_history_has_given_way() {
    let mut pair = Pair::new(LARGE_BYTES);
    pair.add_follower();
    pair.leader.handle_session_closed(Default::default(), SessionId(0), false);
    let mut push =
        |limit, message| codes(&store(&mut pair.leader, limit, &request(message), |_| {}, &mut pair.outs[0]));
    let stored_bytes =
        (0..).take_while(|_| push(ValueLimit::Enforced, message("k", 1 << 20)) == [Stored]).count() << 20;
    // The follower keeps half of its memory, and the window of another leader takes an eighth.
    assert!((LARGE_BYTES / 4..=LARGE_BYTES / 8 * 3 + (2 << 20)).contains(&stored_bytes), "{stored_bytes} bytes");
    assert_eq!(push(ValueLimit::Ignored, record("g", "cursor", 1 << 20)), [Stored], "broky's own writes pass");
}

#[test]
fn uncommitted_messages_reject_no_push_that_a_window_limits() {
    let mut pair = Pair::new(LARGE_BYTES);
    pair.add_follower();
    // As much as the full windows of four leaders. `store` passes the window.
    let request = request(message("k", 1 << 20));
    for _ in 0..(LARGE_BYTES / 2) >> 20 {
        assert_eq!(
            codes(&store(&mut pair.leader, ValueLimit::Enforced, &request, |_| {}, &mut pair.outs[0])),
            [Stored]
        );
    }
}

#[test]
fn small_node_joins_the_isrs_that_fit_and_the_others_after_a_removal() {
    let mut pair = Pair::with_memories([LARGE_BYTES, MEMORY_BYTES]);
    (0..125).for_each(|number| assert_eq!(pair.push(vec![value(number, VALUE_BYTES)]), [Stored]));
    pair.add_learner();
    assert!((1..=2).contains(&copy(&mut pair)));
    assert!(pair.other.stats().declined_copies > 0);
    let room = pair.other.room();
    assert!(room.values.used_bytes + room.backlog_share_bytes() <= MEMORY_BYTES / 8 * 7, "{room:?}");

    // The history keeps the removed values, and they exceed the small node.
    (10..125).for_each(|number| assert_eq!(pair.push(vec![value(number, 0)]), [Stored]));
    assert_eq!(copy(&mut pair), 4);
    assert_eq!(pair.other.delivery().retained().bytes(), pair.leader.delivery().retained().bytes());
}

#[test]
fn follower_takes_all_copies_when_they_exceed_its_room_a_little() {
    let mut pair = Pair::new(MEMORY_BYTES);
    assert_eq!(pair.push(vec![value(0, VALUE_BYTES)]), [Stored]);
    pair.add_learner();
    pair.other.set_group_bytes(pair.other.room().kept.max_bytes - VALUE_BYTES / 2, &mut Outbox::default());
    assert_eq!(copy(&mut pair), 4);
}
