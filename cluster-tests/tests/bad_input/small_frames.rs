//! Many small HTTP/2 frames must not break the connection of a client with default HTTP/2 settings.
//!
//! A client that uses the h2 library closes a connection with too many unread small frames. So the node must join small
//! replies into larger frames.

use broky_client::Message;
use broky_cluster_tests::grpc::Call;
use broky_cluster_tests::outcomes::assert_all_ok;
use broky_cluster_tests::wire::framed;
use broky_cluster_tests::with_one_and_three_workers;
use broky_proto::v1::subscribe_request::Request;
use broky_proto::v1::{Delivery, Earliest, Open, PushResponse, Start, SubscribeRequest, start};
use futures_util::future::join_all;

use crate::victim::{Victim, assert_committed, request};

with_one_and_three_workers!(
    subscriber_that_reads_late_keeps_its_connection,
    subscriber_that_begins_far_behind_gets_large_frames,
    producer_that_reads_its_answers_late_keeps_its_connection,
    push_streams_full_of_small_requests_are_served,
);

/// Number of messages. If each message had its own frame, h2 with its default window would close the connection long
/// before the last message.
const MESSAGES: usize = 1_000;

async fn subscribe(call: &mut Call, start: Option<start::Start>) {
    let open = Open { patterns: vec!["small".into()], start: Some(Start { start }), ..Open::default() };
    call.send_message(&SubscribeRequest { request: Some(Request::Open(open)) });
    assert!(call.next::<Delivery>().await.unwrap().confirmed.is_some());
}

/// Pushes the messages one by one, so that the node does not store them together in one block.
async fn push_one_by_one(victim: &Victim) {
    let client = broky_cluster_tests::launch::embedded::client_of(victim.address()).await;
    for number in 0..MESSAGES {
        let message = Message::new("small", number.to_string()).key_partition("one");
        assert_all_ok(&client.push(&[message]).await.unwrap());
    }
    client.close().await;
}

/// Reads all messages in order. Returns the number of deliveries.
async fn read_all(call: &mut Call) -> usize {
    let (mut next, mut deliveries) = (0, 0);
    while next < MESSAGES {
        let delivery: Delivery = call.next().await.unwrap();
        assert!(delivery.gaps.is_empty());
        deliveries += usize::from(!delivery.messages.is_empty());
        for message in delivery.messages {
            assert_eq!(&message.payload[..], next.to_string().as_bytes());
            next += 1;
        }
    }
    deliveries
}

async fn subscriber_that_reads_late_keeps_its_connection(workers: u16) {
    let victim = Victim::start(workers).await;
    let mut connection = victim.connect().await;
    let mut call = connection.call("Subscribe").await;
    subscribe(&mut call, None).await;
    push_one_by_one(&victim).await;
    read_all(&mut call).await;
    drop((call, connection));
    victim.assert_unharmed().await;
}

async fn subscriber_that_begins_far_behind_gets_large_frames(workers: u16) {
    let victim = Victim::start(workers).await;
    push_one_by_one(&victim).await;
    let mut connection = victim.connect().await;
    let mut call = connection.call("Subscribe").await;
    subscribe(&mut call, Some(start::Start::Earliest(Earliest {}))).await;
    let deliveries = read_all(&mut call).await;
    assert!(deliveries <= MESSAGES / 50, "{deliveries} deliveries");
    drop((call, connection));
    victim.assert_unharmed().await;
}

async fn producer_that_reads_its_answers_late_keeps_its_connection(workers: u16) {
    let victim = Victim::start(workers).await;
    let mut connection = victim.connect().await;
    let mut call = connection.call("PushStream").await;
    for number in 1..=250 {
        call.send(framed(0, request(&["k"])));
        // Wait until the message is stored. Otherwise the node would join several replies.
        victim.until("broky_push_messages_total", |pushed| pushed >= f64::from(number)).await;
    }
    for _ in 1..=250 {
        assert_committed(&call.next().await.unwrap(), 1);
    }
    drop((call, connection));
    victim.assert_unharmed().await;
}

async fn push_streams_full_of_small_requests_are_served(workers: u16) {
    const STREAMS: usize = 4;
    // Together, these requests exceed 512 KiB, the amount that a stream may send before the node has read anything.
    const REQUESTS: usize = 60_000;
    let victim = Victim::start(workers).await;
    let mut connection = victim.connect().await;
    let mut calls = Vec::new();
    for _ in 0..STREAMS {
        calls.push(connection.call("PushStream").await);
    }
    let small = bytes::Bytes::from(framed(0, request(&["k"])));
    for call in &mut calls {
        (0..REQUESTS).for_each(|_| call.send(small.clone()));
        call.half_close();
    }
    join_all(calls.iter_mut().map(async |call| {
        for _ in 0..REQUESTS {
            assert_committed(&call.next::<PushResponse>().await.unwrap(), 1);
        }
        assert_eq!(call.end().await.status, Some(0));
    }))
    .await;
    drop((calls, connection));
    victim.assert_unharmed().await;
}
