//! Gives jobs to the queue `mail`: `cargo run -p broky-client --example enqueue`. The example `work` runs them.

#![expect(clippy::print_stdout, reason = "an example writes to its terminal")]

use std::time::Duration;

use broky_client::Client;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(["127.0.0.1:7400"]).await?;
    let minute = Duration::from_secs(60);
    // A double click sends one mail.
    for _ in 0..2 {
        let welcome = client.enqueue("mail", "welcome 17").name("welcome-17").window(minute).create().await?;
        println!("welcome: {}", welcome.outcome.name());
    }
    client.enqueue("mail", "remind 17").name("invoice-17").delay(60 * minute).await?;
    println!("reminder: {}", client.jobs("mail").cancel("invoice-17").await?.name());
    let report = client.enqueue("mail", "report").name("report").cron("30 2 * * *", "Europe/Berlin").await?;
    println!("nightly report: {}", report.outcome.name());
    Ok(())
}
