//! Outcomes of pushes in cases that the random runs do not reach: replicas that lag, and sequences out of order.

use std::time::Duration;

use broky_delivery::Poll;
use broky_proto::id::{ClusterId, Epoch, Member, NodeId, VBucketCount, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, ErrorCode};
use broky_proto::wire::{Push, scan_push};
use broky_ring::command::{Command, IsrChange, Step};
use broky_shard::{Budget, ExceptionKind, Outbox, PartOutcome, Shard, ShardConfig, ShardId, divide};
use bytes::Bytes;
use prost::Message as _;

use crate::cluster::Cluster;
use crate::log::payload;
use crate::world::{push_time, ticket_of};

const VBUCKETS: u32 = 2;

/// Creates the only shard of a process. It has no cluster map yet.
fn lone_shard(me: Member, vbuckets: VBucketCount) -> Shard {
    let config = ShardConfig {
        shard: ShardId(0),
        shards: 1,
        me,
        cluster: ClusterId([5; 16]),
        vbuckets,
        memory: Budget::new(Budget::SHARD_BYTES_MIN, 1).unwrap(),
        block_bytes_max: ShardConfig::BLOCK_BYTES_MAX_DEFAULT,
    };
    Shard::new(config)
}

/// Creates a shard that leads vbucket 0 and has this many followers. They never acknowledge anything. Another node
/// leads vbucket 1.
fn leading(followers: u8, min_isr: u8) -> Shard {
    let vbuckets = VBucketCount::new(VBUCKETS).unwrap();
    let mut cluster = Cluster::new(vbuckets, (1 + followers).max(min_isr), min_isr);
    let me = cluster.register("leader");
    let others: Vec<_> = (0..2).map(|number| cluster.register(&format!("other-{number}"))).collect();
    let copies = usize::from(followers.max(min_isr - 1));
    let nodes: Vec<NodeId> =
        std::iter::once(me).chain(others.iter().copied()).map(|m| m.node).take(1 + copies).collect();
    cluster.place(0, std::iter::once(VBucketId(0)), &nodes);
    cluster.place(0, std::iter::once(VBucketId(1)), &[others[1].node]);
    // These nodes should hold a copy, but they are dead. So the ISR may have fewer than `min_isr` members.
    for gone in others.iter().take(copies).skip(usize::from(followers)) {
        cluster.apply(Command::Fence { member: *gone });
    }
    let mut shard = lone_shard(me, vbuckets);
    shard.handle_map(cluster.map(), &mut Outbox::default());
    shard
}

/// Finds a key that belongs to the vbucket.
fn key_of(vbucket: u16) -> Bytes {
    let count = VBucketCount::new(VBUCKETS).unwrap();
    let is_of = |key: &u8| count.vbucket_of(broky_proto::id::Token::of(b"", &[*key])).0 == vbucket;
    Bytes::copy_from_slice(&[(0..=u8::MAX).find(is_of).unwrap()])
}

fn request(vbucket: u16, sequence: u64, payload_bytes: usize) -> v1::PushRequest {
    let message = v1::Message { key: key_of(vbucket), payload: payload(1, payload_bytes), ..v1::Message::default() };
    v1::PushRequest { messages: vec![message], producer_id: 7, sequence, ..v1::PushRequest::default() }
}

fn push(shard: &mut Shard, request: &v1::PushRequest) -> Vec<PartOutcome> {
    let bytes = request.encode_to_vec();
    let mut out = Outbox::default();
    shard.push(push_time(1), &bytes.clone().into(), &scan_push(&bytes, usize::MAX).unwrap(), ticket_of(1), &mut out);
    shard.flush(&mut out);
    shard.check_invariants();
    out.replies.into_iter().map(|reply| reply.outcome).collect()
}

/// Pushes a request, and returns the code of its immediate rejection.
fn rejected(shard: &mut Shard, request: &v1::PushRequest) -> ErrorCode {
    let outcomes = push(shard, request);
    match outcomes[0].exceptions[0].kind {
        ExceptionKind::Rejected { code, .. } => code,
        ExceptionKind::Duplicate | ExceptionKind::Found(_) | ExceptionKind::Unknown { .. } => {
            panic!("not rejected: {outcomes:?}")
        }
    }
}

#[test]
fn retry_of_an_uncommitted_push_is_not_answered_as_committed() {
    let mut shard = leading(1, 1);
    assert_eq!(push(&mut shard, &request(0, 1, 10)), []);
    assert_eq!(push(&mut shard, &request(0, 1, 10)), []);
}

/// The former leader has no link to the new one, so only the cluster map can end the wait.
#[test]
fn former_leader_answers_unknown_when_it_leaves_the_isr_later() {
    let vbuckets = VBucketCount::new(VBUCKETS).unwrap();
    let vbucket = VBucketId(0);
    let mut cluster = Cluster::new(vbuckets, 3, 2);
    let [me, successor, third] = ["former", "successor", "third"].map(|name| cluster.register(name));
    cluster.place(0, vbuckets.iter(), &[me.node, successor.node, third.node]);
    let mut shard = lone_shard(me, vbuckets);
    let mut out = Outbox::default();
    shard.handle_map(cluster.map(), &mut out);
    assert_eq!(push(&mut shard, &request(0, 1, 10)), []);

    cluster.apply(Command::Move { steps: vec![Step::TransferLeadership { vbucket, to: successor.node }] });
    shard.handle_map(cluster.map(), &mut out);
    assert_eq!((shard.followed(), shard.waiting()), (1, 1), "in the ISR, the push waits for the new leader");

    let (_, state) = cluster.map().vbuckets().next().unwrap();
    let change = IsrChange { vbucket, epoch: state.epoch, expected: state.isr_version, isr: vec![successor, third] };
    cluster.apply(Command::AlterIsr { leader: successor, changes: vec![change] });
    shard.handle_map(cluster.map(), &mut out);
    let kinds: Vec<_> = out.replies.iter().flat_map(|reply| &reply.outcome.exceptions).map(|it| &it.kind).collect();
    assert!(matches!(kinds[..], [ExceptionKind::Unknown { code: ErrorCode::NotLeader, .. }]), "{kinds:?}");
    assert_eq!(shard.waiting(), 0);
}

#[test]
fn retry_does_not_wait_for_another_vbucket_of_its_block() {
    let vbuckets = VBucketCount::new(VBUCKETS).unwrap();
    let mut cluster = Cluster::new(vbuckets, 2, 1);
    let [me, other] = ["me", "other"].map(|name| cluster.register(name));
    cluster.place(0, vbuckets.iter(), &[me.node, other.node]);
    let mut shard = lone_shard(me, vbuckets);
    shard.handle_map(cluster.map(), &mut Outbox::default());
    let mut both = request(0, 1, 10);
    both.messages.extend(request(1, 2, 10).messages);
    assert_eq!(push(&mut shard, &both), []);
    let lead_alone = |cluster: &mut Cluster, leader, vbucket| {
        let state = cluster.map().vbucket(vbucket).unwrap();
        let change = IsrChange { vbucket, epoch: state.epoch, expected: state.isr_version, isr: vec![leader] };
        cluster.apply(Command::AlterIsr { leader, changes: vec![change] });
    };

    cluster.apply(Command::Move { steps: vec![Step::TransferLeadership { vbucket: VBucketId(1), to: other.node }] });
    lead_alone(&mut cluster, other, VBucketId(1));
    shard.handle_map(cluster.map(), &mut Outbox::default());
    assert_eq!(push(&mut shard, &request(0, 1, 10)), []);

    lead_alone(&mut cluster, me, VBucketId(0));
    let mut out = Outbox::default();
    shard.handle_map(cluster.map(), &mut out);
    let kinds: Vec<_> = out.replies.iter().flat_map(|reply| &reply.outcome.exceptions).map(|it| &it.kind).collect();
    assert!(matches!(kinds[..], [ExceptionKind::Duplicate]), "{kinds:?}");
}

#[test]
fn refusal_does_not_wait_for_what_others_stored() {
    let mut shard = leading(1, 1);
    assert_eq!(push(&mut shard, &request(0, 1, 10)), []);
    assert_eq!(rejected(&mut shard, &request(1, 1, 10)), ErrorCode::NotLeader);
}

#[test]
fn acknowledgement_of_the_leader_alone_is_not_waited_for() {
    for acks in [v1::Acks::Leader, v1::Acks::None] {
        let mut shard = leading(1, 1);
        let request = v1::PushRequest { acks: acks.into(), ..request(0, 1, 10) };
        assert_eq!(push(&mut shard, &request), [PartOutcome { messages: 1, ..PartOutcome::default() }]);
    }
}

#[test]
fn too_few_replicas_refuse_and_nothing_overtakes() {
    let mut shard = leading(0, 2);
    assert_eq!(rejected(&mut shard, &request(0, 1, 10)), ErrorCode::NotEnoughReplicas);
    assert_eq!(rejected(&mut shard, &request(0, 2, 10)), ErrorCode::OutOfSequence);
    assert_eq!(rejected(&mut shard, &request(0, 1, 10)), ErrorCode::NotEnoughReplicas);
}

#[test]
fn what_was_given_up_is_not_waited_for() {
    let mut shard = leading(0, 2);
    let (frozen, out_of_sequence) = (ErrorCode::NotEnoughReplicas, ErrorCode::OutOfSequence);
    (1..=3).for_each(|sequence| drop(push(&mut shard, &request(0, sequence, 10))));
    let again = |sequence| v1::PushRequest { producer_epoch: 1, ..request(0, sequence, 10) };
    assert_eq!(rejected(&mut shard, &request(0, 3, 10)), out_of_sequence);
    assert_eq!(rejected(&mut shard, &again(3)), frozen, "nobody waits for it");
    assert_eq!(rejected(&mut shard, &again(4)), out_of_sequence);
    assert_eq!(rejected(&mut shard, &request(0, 1, 10)), out_of_sequence, "of an epoch that is over");
    assert_eq!(rejected(&mut shard, &again(3)), frozen);
}

#[test]
fn memory_full_of_uncommitted_messages_refuses_pushes() {
    let mut shard = leading(1, 1);
    let no_producer = v1::PushRequest { producer_id: 0, ..request(0, 1, 200_000) };
    let stored = (0..).take_while(|_| push(&mut shard, &no_producer).is_empty()).take(1_000).count();
    assert!((32..=84).contains(&stored), "{stored} requests of 200 kB fit");
    assert!(shard.memory_used() <= Budget::SHARD_BYTES_MIN);
    assert_eq!(rejected(&mut shard, &no_producer), ErrorCode::Overloaded);
    assert_eq!(shard.stats().evicted_messages, 0);
}

#[test]
fn each_shard_gets_only_its_messages_of_a_request() {
    let count = VBucketCount::new(VBUCKETS).unwrap();
    let scan = |messages: Vec<v1::Message>| -> Push {
        scan_push(&v1::PushRequest { messages, ..v1::PushRequest::default() }.encode_to_vec(), usize::MAX).unwrap()
    };
    let message = |vbucket| v1::Message { key: key_of(vbucket), ..v1::Message::default() };
    let parts = |vbuckets: &[u16], shards| {
        let mut push = scan(vbuckets.iter().copied().map(message).collect());
        push.epochs = push.entries.iter().map(|entry| Epoch(entry.index.into())).collect();
        let mut parts = Vec::new();
        divide(push, count, shards, |ShardId(shard), part| {
            assert!(part.entries.iter().map(|entry| Epoch(entry.index.into())).eq(part.epochs.iter().copied()));
            parts.push((shard, part.entries.iter().map(|entry| entry.index).collect::<Vec<_>>()));
        });
        parts
    };
    assert_eq!(parts(&[], 2), []);
    assert_eq!(parts(&[1, 0], 1), [(0, vec![0, 1])]);
    assert_eq!(parts(&[1, 1], 2), [(1, vec![0, 1])]);
    assert_eq!(parts(&[1, 0, 1], 3), [(0, vec![1]), (1, vec![0, 2])]);
}

/// Creates a shard that follows vbucket 0, and a newer cluster map that makes it the leader. The shard does not know
/// this map yet. Also returns the new epoch.
fn about_to_lead() -> (Shard, Cluster, Epoch) {
    let vbuckets = VBucketCount::new(VBUCKETS).unwrap();
    let mut cluster = Cluster::new(vbuckets, 2, 1);
    let (me, other) = (cluster.register("me"), cluster.register("other"));
    cluster.place(0, std::iter::once(VBucketId(0)), &[other.node, me.node]);
    let mut shard = lone_shard(me, vbuckets);
    shard.handle_map(cluster.map(), &mut Outbox::default());
    cluster.apply(Command::Fence { member: other });
    let known = cluster.map().vbucket(VBucketId(0)).unwrap();
    assert_eq!(known.leader, Some(me));
    let epoch = known.epoch;
    (shard, cluster, epoch)
}

/// Pushes a message as another node forwards it, and returns the code of the rejection, if there is one.
fn forward(shard: &mut Shard, epoch: Epoch, producer_id: u64, sequence: u64) -> Option<ErrorCode> {
    let bytes = v1::PushRequest { producer_id, producer_epoch: 1, ..request(0, sequence, 1) }.encode_to_vec();
    let push = Push { epochs: vec![epoch], ..scan_push(&bytes, usize::MAX).unwrap() };
    let mut out = Outbox::default();
    shard.push(push_time(1), &bytes.clone().into(), &push, ticket_of(1), &mut out);
    shard.flush(&mut out);
    let exceptions = out.replies.into_iter().flat_map(|reply| reply.outcome.exceptions);
    exceptions.map(|exception| exception.kind).find_map(|kind| match kind {
        ExceptionKind::Rejected { code, .. } | ExceptionKind::Unknown { code, .. } => Some(code),
        ExceptionKind::Duplicate | ExceptionKind::Found(_) => None,
    })
}

#[test]
fn what_came_before_the_role_goes_before_what_came_behind_it() {
    let (mut shard, cluster, epoch) = about_to_lead();
    // The shard rejects the messages of another producer many times.
    for _ in 0..30 {
        (1..=64).for_each(|sequence| assert_eq!(forward(&mut shard, epoch, 1, sequence), Some(ErrorCode::NotLeader)));
    }
    assert_eq!(forward(&mut shard, epoch, 2, 1), Some(ErrorCode::NotLeader));
    shard.handle_map(cluster.map(), &mut Outbox::default());
    assert_eq!(forward(&mut shard, epoch, 2, 2), Some(ErrorCode::OutOfSequence));
    assert_eq!(forward(&mut shard, epoch, 2, 1), None);
    assert_eq!(forward(&mut shard, epoch, 2, 2), None);
}

#[test]
fn each_new_subscription_waits_the_full_time_for_an_unreachable_leader() {
    let (mut shard, out) = (leading(0, 1), &mut Outbox::default());
    let at = |seconds| Timestamp::default().plus(Duration::from_secs(seconds));
    let open = v1::Open { patterns: vec!["*".into()], ..v1::Open::default() };
    let first = shard.open_subscription(open.clone(), out).unwrap();
    shard.handle_tick(at(1), at(1), out);
    shard.close_subscription(first, out);
    shard.handle_tick(at(60), at(60), out);
    let second = shard.open_subscription(open.clone(), out).unwrap();
    shard.handle_tick(at(61), at(61), out);
    assert!(matches!(shard.poll_subscription(&|| 0, second, out), Poll::Pending));
    shard.handle_tick(at(72), at(72), out);
    assert!(matches!(shard.poll_subscription(&|| 0, second, out), Poll::Ended(_)));
}

#[test]
fn subscription_before_the_first_tick_waits_the_full_time() {
    let (mut shard, out) = (leading(0, 1), &mut Outbox::default());
    // The clock of a node does not start at zero.
    let at = |seconds: u64| Timestamp::default().plus(Duration::from_secs(86_400 + seconds));
    let start = Some(v1::Start { start: Some(v1::start::Start::Earliest(v1::Earliest {})) });
    let open = v1::Open { patterns: vec!["*".into()], start, ..v1::Open::default() };
    let reader = shard.open_subscription(open, out).unwrap();
    for seconds in [0, 9] {
        shard.handle_tick(at(seconds), at(seconds), out);
        assert!(matches!(shard.poll_subscription(&|| 0, reader, out), Poll::Pending), "after {seconds} s");
    }
    shard.handle_tick(at(10), at(10), out);
    assert!(matches!(shard.poll_subscription(&|| 0, reader, out), Poll::Ended(_)));
}
