//! Subscribes, pushes one message, and prints it, with the generated tonic client.
//!
//! Start a node with `broky node`. Then: `cargo run -p broky-proto --features tonic --example tonic_client`

#![expect(clippy::print_stdout, reason = "an example writes to its terminal")]

use std::error::Error;

use broky_proto::v1::broker_client::BrokerClient;
use broky_proto::v1::{Message, Open, OutcomeKind, PushRequest, SubscribeRequest, subscribe_request::Request};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let node = std::env::args().nth(1).unwrap_or("http://127.0.0.1:7400".to_owned());
    println!("{:?}", push_and_receive(node).await?.payload);
    Ok(())
}

pub(crate) async fn push_and_receive(node: String) -> Result<Message, Box<dyn Error>> {
    let mut broker = BrokerClient::connect(node).await?;

    let open = Open { patterns: vec!["orders.*".into()], ..Open::default() };
    let requests = tokio_stream::once(SubscribeRequest { request: Some(Request::Open(open)) });
    let mut deliveries = broker.subscribe(requests).await?.into_inner();
    // The first delivery confirms the subscription. It then gets all later messages.
    deliveries.message().await?;

    let message = Message { key: "orders.eu".into(), payload: "one chair".into(), ..Message::default() };
    let response = broker.push(PushRequest { messages: vec![message], ..PushRequest::default() }).await?;
    // The call also succeeds when the node rejects a message.
    if let Some(outcome) = response.get_ref().outcomes.iter().find(|it| it.kind() != OutcomeKind::Committed) {
        return Err(outcome.reason.clone().into());
    }

    // A delivery without messages is a heartbeat, or reports positions or gaps.
    while let Some(delivery) = deliveries.message().await? {
        if let Some(message) = delivery.messages.into_iter().next() {
            return Ok(message);
        }
    }
    Err("the node has ended the subscription".into())
}
