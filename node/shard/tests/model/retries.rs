//! Producers and retry keys: their room, their copies, and their two identities in an upgrade.

use broky_proto::id::{Numbered, ProducerEpoch, ProducerId, Sequence, Token};
use broky_proto::v1::{ErrorCode, Message, PushRequest, PushResponse};
use broky_replication::Verdict;
use broky_shard::{Outbox, Shard, ValueLimit};

use crate::pair::{Pair, codes, message};

const MEMORY_BYTES: usize = 16 << 20;

fn request(key: &str, producer_id: u64, sequence: u64) -> PushRequest {
    PushRequest { messages: vec![message(key, 1)], producer_id, sequence, ..PushRequest::default() }
}

fn keyed(id: u64) -> PushRequest {
    request("hot", id, Sequence::of_retry_key(7).0)
}

fn push(pair: &mut Pair, request: &PushRequest) -> PushResponse {
    pair.push_with(ValueLimit::Enforced, request, |_| {})
}

fn code(pair: &mut Pair, request: &PushRequest) -> ErrorCode {
    codes(&push(pair, request))[0]
}

/// Pushes as new producers until the leader rejects one. Returns the id of that one.
fn fill(pair: &mut Pair) -> u64 {
    let mut is_rejected = |id: &u64| {
        if id.is_multiple_of(100) {
            pair.tick();
        }
        code(pair, &request("hot", *id, 1)) == ErrorCode::Overloaded
    };
    (1..100_000).find(|id| is_rejected(id)).unwrap()
}

fn age(shard: &mut Shard, steps: usize) {
    let out = &mut Outbox::default();
    for _ in 0..steps {
        shard.age_retries(out);
        while shard.step_chores(&|| 0, out) {}
    }
}

fn knows(shard: &Shard, request: &PushRequest) -> bool {
    let vbucket = shard.config().vbuckets.vbucket_of(Token::of(b"", &request.messages[0].key));
    let (producer, sequence) = (ProducerId(request.producer_id), Sequence(request.sequence));
    let verdict =
        shard.replica(vbucket).unwrap().dedup().check(Numbered { producer, epoch: ProducerEpoch(0), sequence });
    matches!(verdict, Verdict::Duplicate(Some(_)))
}

#[test]
fn new_producers_wait_at_a_full_node_and_none_is_forgotten_within_two_minutes() {
    let mut pair = Pair::new(MEMORY_BYTES);
    let rejected = fill(&mut pair);
    assert!(rejected > 30_000 && pair.leader.memory_used() <= MEMORY_BYTES, "{rejected}");
    assert_eq!(pair.leader.stats().retries_full_messages, 1);
    age(&mut pair.leader, 13);
    assert!(push(&mut pair, &request("hot", 1, 1)).outcomes[0].duplicate);
    assert_eq!(code(&mut pair, &request("hot", 1, 2)), ErrorCode::Unspecified, "a known producer");
    assert_eq!(code(&mut pair, &request("calm", rejected + 1, 1)), ErrorCode::Unspecified, "another vbucket");
    assert_eq!(code(&mut pair, &request("hot", rejected, 1)), ErrorCode::Overloaded);

    age(&mut pair.leader, 1);
    assert_eq!(code(&mut pair, &request("hot", rejected, 2)), ErrorCode::OutOfSequence);
    assert_eq!(code(&mut pair, &request("hot", rejected, 1)), ErrorCode::Unspecified);
    assert!(knows(&pair.leader, &request("hot", 1, 2)) && !knows(&pair.leader, &request("hot", 2, 1)));
    assert!(knows(&pair.leader, &request("hot", rejected - 1, 1)), "older entries stay while there is room");
}

#[test]
fn new_producers_wait_for_a_smaller_follower() {
    let mut pair = Pair::with_memories([4 * MEMORY_BYTES, MEMORY_BYTES]);
    pair.add_follower();
    let rejected = fill(&mut pair);
    assert!(rejected < 50_000 && knows(&pair.other, &request("hot", 1, 1)), "{rejected}");
    age(&mut pair.other, 14);
    let mut is_stored = || {
        pair.tick();
        code(&mut pair, &request("hot", rejected, 1)) == ErrorCode::Unspecified
    };
    assert!((0..100).any(|_| is_stored()));
}

#[test]
fn new_follower_gets_many_keys_in_parts_and_a_returning_one_only_the_new_keys() {
    const KEYS: u64 = 40_000;
    let mut pair = Pair::new(MEMORY_BYTES);
    (1..=KEYS).for_each(|id| drop(push(&mut pair, &keyed(id))));
    pair.add_follower();
    assert!((1..=KEYS).all(|id| knows(&pair.other, &keyed(id))));
    assert!(pair.synced_keys.iter().all(|keys| *keys <= 8 << 10), "{:?}", pair.synced_keys);

    pair.synced_keys.clear();
    pair.reload_other();
    (0..10).for_each(|_| pair.tick());
    assert!((1..=KEYS).all(|id| knows(&pair.other, &keyed(id))), "the saved records have all keys");
    assert_eq!(pair.synced_keys, [0]);
}

#[test]
fn retry_under_the_other_identity_is_stored_once_in_each_vbucket() {
    let mut pair = Pair::new(MEMORY_BYTES);
    let batch =
        |producer_id, messages: &[Message]| PushRequest { messages: messages.to_vec(), ..request("", producer_id, 1) };
    let messages = [message("hot", 1), message("calm", 1)];
    push(&mut pair, &batch(1, &messages[..1]));
    for (own, other, duplicates) in [(2, 1, 1), (1, 2, 2), (2, 1, 2)] {
        let other_form = Some((ProducerId(other), Sequence(1)));
        let response =
            pair.push_with(ValueLimit::Enforced, &batch(own, &messages), |push| push.other_form = other_form);
        assert_eq!(response.outcomes.iter().filter(|it| it.duplicate).map(|it| it.count).sum::<u32>(), duplicates);
    }
    assert_eq!(pair.leader.stats().pushed_messages, 2);
}

#[test]
fn small_new_follower_copies_no_more_producers_than_fit() {
    let mut pair = Pair::with_memories([16 * MEMORY_BYTES, MEMORY_BYTES]);
    (1..=120_000).for_each(|id| drop(push(&mut pair, &request("hot", id, 1))));
    pair.add_learner();
    assert!((0..300).all(|_| pair.step_to_sync() < 4), "one vbucket stays behind");
    assert!(knows(&pair.other, &request("hot", 1, 1)) && !knows(&pair.other, &request("hot", 120_000, 1)));
}
