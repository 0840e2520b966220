//! Tests members of consumer groups against a fake broker with the coordinator's real state machine.

use std::time::Duration;

use broky_client::{
    Client, GapReason, GroupError, GroupEvent, GroupMember, GroupMessage, GroupMode, GroupStart, Message,
};
use broky_group::Stats;
use broky_proto::id::{Epoch, Offset, VBucketId};

use crate::support::{Broker, State, in_time};

pub(crate) async fn start() -> (Broker, Client) {
    let broker = Broker::start().await;
    let client = connect(&broker).await;
    (broker, client)
}

async fn connect(broker: &Broker) -> Client {
    let builder = Client::builder().address(broker.address());
    builder.backoff(Duration::from_millis(1), Duration::from_millis(20)).connect().await.unwrap()
}

/// Pushes the numbers of a range, spread over all vbuckets.
pub(crate) async fn push(client: &Client, range: std::ops::Range<usize>) {
    let producer = client.producer().unwrap();
    for n in range {
        drop(producer.push(Message::new(format!("k{}", n % 7), format!("{n}"))).await.unwrap());
    }
    in_time(producer.close()).await;
}

pub(crate) async fn next(member: &mut GroupMember) -> GroupMessage {
    match in_time(member.next()).await.unwrap().unwrap() {
        GroupEvent::Message(message) => message,
        GroupEvent::Gap(gap) => panic!("{gap:?}"),
    }
}

fn number(message: &GroupMessage) -> usize {
    std::str::from_utf8(message.payload()).unwrap().parse().unwrap()
}

/// The next `count` messages, in the order of their numbers.
pub(crate) async fn take(member: &mut GroupMember, count: usize) -> Vec<GroupMessage> {
    let mut messages = Vec::new();
    while messages.len() < count {
        messages.push(next(member).await);
    }
    messages.sort_by_key(number);
    messages
}

pub(crate) fn numbers(messages: &[GroupMessage]) -> Vec<usize> {
    messages.iter().map(number).collect()
}

pub(crate) fn stats(state: &State) -> Stats {
    state.groups["g"].group.stats()
}

/// Waits until the group has no unsettled message, and returns its counters.
pub(crate) async fn until_settled(broker: &Broker, acks: u64) -> Stats {
    let is_settled = |state: &State| stats(state).acks >= acks && stats(state).messages_held == 0;
    broker.until("all messages are settled", is_settled).await;
    stats(&broker.lock())
}

#[tokio::test]
async fn members_share_the_messages() {
    let (broker, client) = start().await;
    let mut one = client.group("g", ["*"]).credit(1_000).await.unwrap();
    let mut other = client.group("g", ["*"]).credit(1_000).await.unwrap();
    push(&client, 0..1_000).await;
    let (mut all, others) = tokio::join!(take(&mut one, 500), take(&mut other, 500));
    all.extend(others);
    all.sort_by_key(number);
    assert_eq!(numbers(&all), (0..1_000).collect::<Vec<_>>());
    all.into_iter().for_each(GroupMessage::ack);
    assert_eq!(until_settled(&broker, 1_000).await.redeliveries, 0);
}

#[tokio::test]
async fn returned_message_comes_again() {
    let (broker, client) = start().await;
    let mut member = client.group("g", ["*"]).await.unwrap();
    push(&client, 0..1).await;
    let first = next(&mut member).await;
    assert_eq!(first.attempt(), 1);
    first.nack();
    let second = next(&mut member).await;
    assert_eq!((number(&second), second.attempt()), (0, 2));
    drop(second);
    next(&mut member).await.nack_after(Duration::from_millis(20));
    let fourth = next(&mut member).await;
    assert_eq!(fourth.attempt(), 4);
    fourth.ack();
    until_settled(&broker, 1).await;
}

#[tokio::test]
async fn rejected_message_goes_to_the_dead_letter_key() {
    let (broker, client) = start().await;
    let mut member = client.group("g", ["*"]).dead_letter_key("dead").await.unwrap();
    push(&client, 0..1).await;
    next(&mut member).await.dead_letter();
    broker.until("the dead letter", |state| state.groups["g"].dead_letters == [0]).await;
    assert_eq!(until_settled(&broker, 0).await.redeliveries, 0);
}

#[tokio::test]
async fn application_gets_no_message_twice_when_the_stream_breaks() {
    let (broker, client) = start().await;
    let mut member = client.group("g", ["*"]).credit(20).await.unwrap();
    push(&client, 0..100).await;
    let first = take(&mut member, 10).await;
    broker.cut_all();
    broker.until("the member joins again", |state| state.joins.len() == 2).await;
    {
        let state = broker.lock();
        let [(_, before), (_, after)] = &state.joins[..] else { panic!("{:?}", state.joins) };
        assert_eq!(before.member_id, after.member_id);
        assert_eq!((before.held.len(), after.held.len()), (0, 20));
    }
    let mut all = numbers(&first);
    first.into_iter().for_each(GroupMessage::ack);
    for _ in 10..100 {
        let message = next(&mut member).await;
        all.push(number(&message));
        message.ack();
    }
    all.sort_unstable();
    assert_eq!(all, (0..100).collect::<Vec<_>>());
    until_settled(&broker, 100).await;
}

#[tokio::test]
async fn settlements_survive_a_coordinator_that_had_not_stored_them() {
    let (broker, client) = start().await;
    let mut member = client.group("g", ["*"]).await.unwrap();
    push(&client, 0..50).await;
    let mut messages = take(&mut member, 50).await;
    broker.lock().groups.get_mut("g").unwrap().loses_records = true;
    assert!(messages.iter().all(|message| message.coordinator_epoch() == Epoch(1)), "{messages:?}");
    let open = messages.split_off(40);
    messages.into_iter().for_each(GroupMessage::ack);
    broker.until("the settlements arrive", |state| stats(state).acks == 40).await;
    broker.lock().groups.get_mut("g").unwrap().fail_over();
    broker.until("the member joins again", |state| state.joins.len() == 2).await;
    open.into_iter().for_each(GroupMessage::ack);
    push(&client, 50..60).await;
    let last = take(&mut member, 10).await;
    assert_eq!(numbers(&last), (50..60).collect::<Vec<_>>(), "no message comes twice");
    assert!(last.iter().all(|message| message.coordinator_epoch() == Epoch(2)), "{last:?}");
    last.into_iter().for_each(GroupMessage::ack);
    assert_eq!(until_settled(&broker, 60).await.redeliveries, 0);
}

#[tokio::test]
async fn member_that_leaves_settles_its_work_and_returns_the_rest() {
    let (broker, client) = start().await;
    let mut one = client.group("g", ["*"]).await.unwrap();
    push(&client, 0..10).await;
    let mut messages = take(&mut one, 10).await;
    let open = messages.split_off(7);
    messages.into_iter().for_each(GroupMessage::ack);
    in_time(one.leave()).await;
    assert_eq!(stats(&broker.lock()).acks, 7);
    let mut other = client.group("g", ["*"]).await.unwrap();
    assert_eq!(numbers(&take(&mut other, 3).await), numbers(&open));
}

#[tokio::test]
async fn differing_options_are_refused_by_name() {
    let (_broker, client) = start().await;
    let _member = client.group("g", ["*"]).name("first").await.unwrap();
    let refused = client.group("g", ["*"]).mode(GroupMode::KeyAffinity).await.unwrap_err();
    assert!(matches!(&refused, GroupError::Mismatch(reason) if reason.contains("`mode`")), "{refused}");
    assert!(!refused.is_retryable());
    let lock = || client.group("lock", ["-"]).mode(GroupMode::Exclusive);
    let holder = lock().name("holder").await.unwrap();
    let refused = lock().await.unwrap_err();
    assert_eq!(refused, GroupError::Mismatch("in use by `holder`".to_owned()));
    in_time(holder.leave()).await;
    lock().await.unwrap();
}

#[tokio::test]
async fn close_ends_when_a_join_is_given_up() {
    use futures_util::FutureExt as _;

    let (_broker, client) = start().await;
    let _member = client.group("g", ["*"]).await.unwrap();
    let mut joining = client.group("other", ["*"]).into_future();
    assert!((&mut joining).now_or_never().is_none());
    let mut closing = Box::pin(client.close());
    assert!((&mut closing).now_or_never().is_none());
    drop(joining);
    in_time(closing).await;
}

#[tokio::test]
async fn lost_messages_are_reported() {
    let (broker, client) = start().await;
    let mut member = client.group("g", ["*"]).await.unwrap();
    broker.lock().groups.get_mut("g").unwrap().group.handle_gap(VBucketId(2), Offset(0), Offset(9));
    let GroupEvent::Gap(gap) = in_time(member.next()).await.unwrap().unwrap() else { panic!("a message") };
    assert_eq!((gap.vbucket, gap.from, gap.to, gap.reason), (VBucketId(2), Offset(0), Offset(9), GapReason::Slow));
}

#[tokio::test]
async fn gap_stays_in_the_group_until_an_application_takes_it() {
    let (broker, client) = start().await;
    let first = client.group("g", ["*"]).await.unwrap();
    broker.lock().groups.get_mut("g").unwrap().group.handle_gap(VBucketId(2), Offset(0), Offset(9));
    // The coordinator sends the notice before it delivers these messages.
    push(&client, 0..7).await;
    broker.until("a delivery", |state| stats(state).deliveries > 0).await;
    in_time(first.leave()).await;
    let mut second = client.group("g", ["*"]).await.unwrap();
    let GroupEvent::Gap(gap) = in_time(second.next()).await.unwrap().unwrap() else { panic!("the notice is lost") };
    assert_eq!((gap.vbucket, gap.from, gap.to), (VBucketId(2), Offset(0), Offset(9)));
    in_time(second.leave()).await;
    let mut third = client.group("g", ["*"]).await.unwrap();
    next(&mut third).await.ack();
}

#[tokio::test]
async fn member_connects_to_the_coordinator() {
    let nodes = Broker::start_cluster(3).await;
    let client = connect(&nodes[0]).await;
    let topology = client.topology().await.unwrap();
    for group in ["a", "b", "c", "d", "e"] {
        let member = client.group(group, ["*"]).await.unwrap();
        let (leader, _) =
            topology.leader(topology.vbucket_of(format!("!system/group/{group}").as_bytes(), b"")).unwrap();
        assert_eq!(member.address(), Some(leader.address.clone()));
    }
}

#[tokio::test]
async fn closed_client_leaves_its_groups() {
    let (broker, client) = start().await;
    let mut member = client.group("g", ["*"]).await.unwrap();
    push(&client, 0..3).await;
    next(&mut member).await.ack();
    in_time(client.close()).await;
    assert!(in_time(member.next()).await.is_none());
    let state = broker.lock();
    assert_eq!((stats(&state).acks, state.groups["g"].group.members().count()), (1, 0));
}

#[tokio::test]
async fn new_cluster_ends_the_membership() {
    let (broker, client) = start().await;
    let mut member = client.group("g", ["*"]).await.unwrap();
    broker.lock().map.cluster_id = [8; 16];
    broker.cut_all();
    assert_eq!(in_time(member.next()).await.unwrap().unwrap_err(), GroupError::ClusterLost);
    assert!(in_time(member.next()).await.is_none());
}

#[tokio::test]
async fn leaving_costs_an_attempt_only_for_messages_that_the_application_took() {
    let (_broker, client) = start().await;
    push(&client, 0..5).await;
    let join = || client.group("g", ["*"]).start(GroupStart::Earliest);
    let mut one = join().await.unwrap();
    let taken = take(&mut one, 1).await;
    in_time(one.leave()).await;
    let mut other = join().await.unwrap();
    for message in take(&mut other, 5).await {
        assert_eq!(message.attempt(), if message.payload() == taken[0].payload() { 2 } else { 1 });
    }
}

#[tokio::test]
async fn new_lineage_ends_the_membership_and_frees_an_exclusive_group() {
    let (broker, client) = start().await;
    let join = || client.group("g", ["*"]).mode(GroupMode::Exclusive);
    let mut member = join().await.unwrap();
    broker.lock().groups.get_mut("g").unwrap().lineage = Some(1);
    broker.cut_all();
    assert_eq!(in_time(member.next()).await.unwrap().unwrap_err(), GroupError::PositionLost);
    join().await.unwrap();
}

#[tokio::test]
async fn release_costs_no_attempt() {
    let (broker, client) = start().await;
    let mut one = client.group("g", ["*"]).await.unwrap();
    push(&client, 0..5).await;
    let mut taken = take(&mut one, 5).await;
    taken.remove(0).ack();
    in_time(one.release()).await;
    drop(taken);
    assert_eq!(stats(&broker.lock()).acks, 1);
    let mut other = client.group("g", ["*"]).await.unwrap();
    assert!(take(&mut other, 4).await.iter().all(|message| message.attempt() == 1));
}

#[tokio::test]
async fn open_message_is_not_returned_again_after_its_deadline() {
    let (broker, client) = start().await;
    let mut member = client.group("g", ["*"]).ack_deadline(Duration::from_millis(20)).credit(2).await.unwrap();
    push(&client, 0..1).await;
    let open = next(&mut member).await;
    let redelivered = async {
        while stats(&broker.lock()).redeliveries < 5 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        again = member.next() => panic!("{again:?}"),
        () = in_time(redelivered) => open.ack(),
    }
    until_settled(&broker, 1).await;
    push(&client, 1..3).await;
    assert_eq!(numbers(&take(&mut member, 2).await), [1, 2], "the member has its whole credit");
}

#[tokio::test]
async fn nack_delay_survives_a_coordinator_that_had_not_stored_it() {
    let (broker, client) = start().await;
    let mut member = client.group("g", ["*"]).await.unwrap();
    push(&client, 0..1).await;
    let message = next(&mut member).await;
    // The coordinator fails before this task lets the member send the nack.
    message.nack_after(Duration::from_secs(3_600));
    broker.lock().groups.get_mut("g").unwrap().fail_over();
    broker.until("the member joins again", |state| state.joins.len() == 2).await;
    assert_eq!(broker.lock().joins[1].1.held.len(), 1);
    // Message 7 has the same key as message 0, so it is later in the same vbucket.
    push(&client, 7..8).await;
    assert_eq!(number(&next(&mut member).await), 7);
}
