//! Tests the separate limits for retained values, for the records of groups, and for the values of one user.

use std::sync::Arc;

use broky_delivery::Quota;
use broky_proto::id::UserId;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::v1::ErrorCode::{RetainedFull, Unspecified as Stored};
use broky_proto::v1::{self, ErrorCode};
use broky_shard::{GroupUsage, Outbox, Shard, ValueLimit};

use crate::pair::{Pair, codes, message, record, store};
use crate::world::{MEMORY_BYTES, World};

fn value(key: &str, payload_bytes: usize) -> v1::Message {
    v1::Message { retain: true, ..message(key, payload_bytes) }
}

fn request(message: v1::Message) -> v1::PushRequest {
    v1::PushRequest { messages: vec![message], ..v1::PushRequest::default() }
}

/// Pushes numbered messages until the leader rejects one. Returns the number of stored messages.
fn fill(pair: &mut Pair, message: impl Fn(usize) -> v1::Message) -> usize {
    (0..10_000).find(|number| pair.push(vec![message(*number)]) == [RetainedFull]).unwrap()
}

#[test]
fn values_and_records_have_separate_limits() {
    let mut pair = Pair::new(MEMORY_BYTES);
    // The key_partition alone makes no record.
    let disguised = |number| v1::Message { key: format!("v{number}").into(), ..record("g", "", 100_000) };
    assert_eq!(fill(&mut pair, disguised), MEMORY_BYTES / 4 / 100_300);
    let jobs = |number| record("g", &format!("jobs/{number}"), 100_000);
    assert_eq!(fill(&mut pair, jobs), MEMORY_BYTES / 2 / 100_300);
    let refused = pair.push_with(ValueLimit::Enforced, &request(jobs(999)), |_| {});
    assert!(refused.outcomes[0].reason.contains("delete a group"), "{refused:?}");
    assert_eq!(codes(&pair.push_with(ValueLimit::Ignored, &request(jobs(999)), |_| {})), [Stored]);
    assert_eq!(pair.push(vec![record("g", "jobs/999", 0), value("small", 1)]), [Stored; 2]);
}

#[test]
fn records_are_no_messages_of_clients() {
    let mut pair = Pair::new(MEMORY_BYTES);
    for message in
        [record("g", "roster", 10), message("!system/events/x", 10), message("!system/inbox/1", 10), value("v", 10)]
    {
        pair.push(vec![message]);
    }
    let stats = pair.leader.stats();
    assert_eq!((stats.pushed_messages, stats.messages_of_clients()), (4, 2));
}

#[test]
fn uncommitted_records_take_no_room_from_values() {
    let mut pair = Pair::new(MEMORY_BYTES);
    pair.add_follower();
    let mut push = |limit, message| {
        let response = store(&mut pair.leader, limit, &request(message), |_| {}, &mut pair.outs[0]);
        codes(&response)[0]
    };
    for number in 0..2 {
        assert_eq!(push(ValueLimit::Ignored, record("g", &format!("jobs/{number}"), 3 << 20)), Stored);
    }
    let stored =
        (0..9).take_while(|number| push(ValueLimit::Enforced, value(&format!("{number}"), 1_000_000)) == Stored);
    assert_eq!(stored.count(), 4, "uncommitted values count");
    assert_eq!(pair.leader.delivery().retained().bytes(), 0, "nothing is committed");
}

#[test]
fn usage_of_groups_covers_all_shards_and_their_heap_evicts_messages() {
    let mut world = World::new(2, 16, 256 << 10);
    let commit = |world: &mut World, group: &str, name: &str, bytes| {
        for shard in &mut world.shards {
            store(shard, ValueLimit::Ignored, &request(record(group, name, bytes)), |_| {}, &mut Outbox::default());
            shard.flush(&mut Outbox::default());
        }
        [0, 1].map(|shard| world.shards[shard].group_usage().backlogs)
    };
    assert_eq!(commit(&mut world, "jobs", "roster", 1), [0, 0]);
    for (group, name) in [("a", "jobs/1"), ("a", "jobs/1"), ("a", "jobs/2"), ("d", "jobs/1")] {
        commit(&mut world, group, name, 1 << 20);
    }
    assert!(world.shards.iter().all(|shard| shard.group_bytes() > 1 << 20 && shard.group_usage().bytes >> 20 == 3));
    assert_eq!([commit(&mut world, "a", "jobs/1", 0), commit(&mut world, "a", "jobs/2", 0)], [[2, 2], [1, 1]]);

    let mut world = World::new(2, 16, 256 << 10);
    world.flood(320, 200_000);
    for bytes in (0..=24 << 20).step_by(1 << 20) {
        world.act(1, |shard, out| shard.set_group_bytes(bytes, out));
        assert_eq!(world.shards[0].group_usage(), GroupUsage { bytes, backlogs: 0 });
        assert!(world.memory_used() <= 2 * MEMORY_BYTES, "{} bytes are used", world.memory_used());
    }
}

#[test]
fn learner_gets_large_records_whose_blocks_are_evicted() {
    let mut pair = Pair::new(96 << 20);
    for number in 0..10 {
        let jobs = record(["a", "b"][number % 2], &format!("jobs/{number}"), MESSAGE_BYTES_HARD_MAX - 100);
        assert_eq!(pair.push(vec![jobs]), [Stored]);
    }
    (0..60).for_each(|number| drop(pair.push(vec![message(&format!("{number}"), 1 << 20)])));
    pair.add_follower();
    let values = |shard: &Shard| -> Vec<_> {
        let of = |vbucket| shard.delivery().retained().from(vbucket, Default::default()).map(|(_, it)| it.clone());
        shard.config().vbuckets.iter().flat_map(of).collect()
    };
    assert!(values(&pair.other).len() == 10 && values(&pair.other) == values(&pair.leader));
    assert_eq!(pair.other.group_usage(), pair.leader.group_usage());
    assert!(pair.other.memory_used() <= 96 << 20, "{} bytes are used", pair.other.memory_used());
}

fn quota() -> Arc<Quota> {
    Arc::new(Quota::new(UserId(1), "ann".to_owned(), 35_000, |key| key.starts_with(b"a")))
}

fn push_as(pair: &mut Pair, user: u64, message: v1::Message) -> ErrorCode {
    codes(&pair.push_with(ValueLimit::Enforced, &request(message), |push| push.user = UserId(user)))[0]
}

#[test]
fn quota_counts_the_keys_of_its_user_and_limits_only_this_user() {
    let (mut pair, quota) = (Pair::new(MEMORY_BYTES), quota());
    pair.push(vec![value("a0", 10_000), value("b", 100_000)]);
    pair.leader.set_quotas(vec![quota.clone()]);
    let pushed = ["a1", "a2", "a3"].map(|key| push_as(&mut pair, 1, value(key, 10_000)));
    assert_eq!(pushed, [Stored, Stored, RetainedFull]);
    assert_eq!(push_as(&mut pair, 1, value("a1", 12_000)), Stored, "only the growth needs room");
    assert_eq!(push_as(&mut pair, 2, value("a3", 10_000)), Stored);
    assert_eq!(quota.used_bytes() / 1_000, 43);
    let pushed = [value("a1", 12_001), value("a1", 12_000), value("a2", 0), message("a4", 50_000)];
    assert_eq!(pushed.map(|it| push_as(&mut pair, 1, it)), [RetainedFull, Stored, Stored, Stored]);
    pair.leader.set_quotas(Vec::new());
    assert_eq!((push_as(&mut pair, 1, value("a5", 50_000)), quota.used_bytes()), (Stored, 0));
}

#[test]
fn uncommitted_values_count_towards_a_quota_once() {
    let (mut pair, quota) = (Pair::new(MEMORY_BYTES), quota());
    pair.leader.set_quotas(vec![quota.clone()]);
    let messages = (0..5).map(|number| value(&format!("a{number}"), 10_000)).collect();
    let request = v1::PushRequest { messages, ..v1::PushRequest::default() };
    let response = pair.push_with(ValueLimit::Enforced, &request, |push| push.user = UserId(1));
    assert_eq!(codes(&response), [Stored, Stored, Stored, RetainedFull, RetainedFull]);
    assert!(["ann", "retained_max"].iter().all(|word| response.outcomes[1].reason.contains(word)), "{response:?}");
    assert_eq!(quota.used_bytes(), pair.leader.delivery().retained().value_bytes());
}

#[test]
fn value_without_room_holds_up_no_later_message_of_its_producer() {
    let mut pair = Pair::new(MEMORY_BYTES);
    pair.leader.set_quotas(vec![quota()]);
    let messages = vec![value("a", 100_000), value("a", 10)];
    let request = v1::PushRequest { messages, producer_id: 7, sequence: 1, ..v1::PushRequest::default() };
    let response = pair.push_with(ValueLimit::Enforced, &request, |push| push.user = UserId(1));
    assert_eq!(codes(&response), [RetainedFull, Stored]);
}

#[test]
fn oldest_message_gets_younger_with_eviction() {
    let mut world = World::new(1, 16, 256 << 10);
    assert_eq!(world.shards[0].delivery().oldest_stored_at(), None);
    world.flood(2, 10);
    assert_eq!(world.shards[0].delivery().oldest_stored_at(), Some(1_001));
    world.flood(160, 200_000);
    assert!(world.shards[0].delivery().oldest_stored_at() > Some(1_050));
}
