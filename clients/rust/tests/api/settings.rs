//! Tests of settings with the largest value of their type.

use std::time::Duration;

use broky_client::{Client, ClientBuilder, Message, ProducerOptions, SubscribeOptions};
use futures_util::FutureExt as _;

use crate::support::{Broker, in_time};

async fn start(builder: ClientBuilder) -> (Broker, Client) {
    let broker = Broker::start().await;
    let client = in_time(builder.address(broker.address()).connect()).await.unwrap();
    (broker, client)
}

async fn push_and_receive(builder: ClientBuilder, producer: ProducerOptions, subscription: SubscribeOptions) {
    let (_broker, client) = start(builder).await;
    let mut subscription = in_time(client.subscribe(subscription)).await.unwrap();
    // The silence timeout starts when the subscription has to wait.
    while let Some(batch) = subscription.next_batch().now_or_never() {
        batch.unwrap().unwrap();
    }
    in_time(client.producer_with(producer).unwrap().send(Message::new("k", "0"))).await.unwrap();
    assert_eq!(in_time(subscription.next_batch()).await.unwrap().unwrap().messages().count(), 1);
}

async fn use_client(builder: ClientBuilder) {
    push_and_receive(builder, ProducerOptions::default(), SubscribeOptions::new(["k"])).await;
}

#[tokio::test]
async fn client_works_with_the_largest_connect_timeout() {
    use_client(Client::builder().connect_timeout(Duration::MAX)).await;
}

#[tokio::test]
async fn client_works_with_the_largest_keep_alive_and_backoff() {
    use_client(Client::builder().keep_alive(Duration::MAX, Duration::MAX).backoff(Duration::MAX, Duration::MAX)).await;
}

#[tokio::test]
async fn client_works_with_the_largest_stream_window() {
    use_client(Client::builder().stream_window_bytes(u32::MAX)).await;
}

#[tokio::test]
async fn producer_works_with_the_largest_timeouts() {
    let options = ProducerOptions {
        delivery_timeout: Duration::MAX,
        silence_timeout: Duration::MAX,
        ..ProducerOptions::default()
    };
    push_and_receive(Client::builder(), options, SubscribeOptions::new(["k"])).await;
}

#[tokio::test]
async fn subscription_works_with_the_largest_silence_timeout() {
    let options = SubscribeOptions { silence_timeout: Duration::MAX, ..SubscribeOptions::new(["k"]) };
    push_and_receive(Client::builder(), ProducerOptions::default(), options).await;
}

#[tokio::test]
async fn member_works_with_the_largest_silence_timeout() {
    let (_broker, client) = start(Client::builder()).await;
    let mut member = in_time(client.group("g", ["k"]).silence_timeout(Duration::MAX).into_future()).await.unwrap();
    in_time(client.producer().unwrap().send(Message::new("k", "0"))).await.unwrap();
    in_time(member.next()).await.unwrap().unwrap();
}
