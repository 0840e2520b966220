//! Runs the jobs of the queue `mail`, eight at a time: `cargo run -p broky-client --example work`. After Ctrl-C, it finishes
//! its running jobs.

#![expect(clippy::print_stdout, reason = "an example writes to its terminal")]

use broky_client::Client;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(["127.0.0.1:7400"]).await?;
    let worker = client.work("mail", 8, async |job| {
        println!("attempt {}: {}", job.attempt(), std::str::from_utf8(job.payload())?);
        Ok(())
    });
    Ok(worker.await?)
}
