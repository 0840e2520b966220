//! Reads ten batches and stores the position in a file. The next run continues there.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "an example writes to its terminal")]

use broky_client::{Client, ResumeToken, Start, SubscribeError, SubscribeOptions};

const FILE: &str = "position.brt";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let start = match std::fs::read(FILE) {
        Ok(bytes) => Start::Resume(ResumeToken::from_bytes(bytes)?),
        Err(_) => Start::Earliest,
    };
    let client = Client::connect(["127.0.0.1:7400"]).await?;
    let options = SubscribeOptions::new(["*"]);
    let mut subscription = match client.subscribe(options.clone().start(start)).await {
        Err(SubscribeError::ForeignCluster(reason)) => {
            eprintln!("{reason}; starting again with the messages in memory");
            client.subscribe(options.start(Start::Earliest)).await?
        }
        opened => opened?,
    };
    for _ in 0..10 {
        let Some(batch) = subscription.next_batch().await.transpose()? else { break };
        println!("{} messages, {} gaps", batch.len(), batch.gaps().len());
        // Store the position after processing the batch. Then a crash repeats at most this batch.
        if let Some(token) = subscription.resume_token() {
            std::fs::write(FILE, token.as_bytes())?;
        }
    }
    Ok(())
}
