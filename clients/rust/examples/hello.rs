//! This program subscribes, pushes one message, and prints it.

#![expect(clippy::print_stdout, reason = "an example writes to its terminal")]

use broky_client::{Client, Message, SubscribeOptions};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(["127.0.0.1:7400"]).await?;
    let mut orders = client.subscribe(SubscribeOptions::new(["orders.*"])).await?;
    client.producer()?.send(Message::new("orders.eu", "one chair")).await?;
    if let Some(batch) = orders.next_batch().await {
        batch?.messages().for_each(|message| println!("{:?}", message.payload()));
    }
    Ok(())
}
