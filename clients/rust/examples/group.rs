//! Works as a member of the group `workers`: `cargo run -p broky-client --example group -- PATTERN`. Start it several
//! times: the processes share the messages.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example writes to its terminal")]

use broky_client::{Client, GroupEvent};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let pattern = std::env::args().nth(1).unwrap_or_else(|| "*".to_owned());
    let client = Client::connect(["127.0.0.1:7400"]).await?;
    let mut member = client.group("workers", [pattern]).await?;
    while let Some(event) = member.next().await {
        match event? {
            GroupEvent::Message(message) => {
                println!("{}: {}", message.key().escape_ascii(), message.payload().escape_ascii());
                message.ack();
            }
            GroupEvent::Gap(gap) => eprintln!("{}", member.loss(gap)),
        }
    }
    Ok(())
}
