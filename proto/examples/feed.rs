//! A feed that survives failovers, with the generated client of `PubSub`.
//!
//! `feed push` pushes the lines of its input, and `feed sub` prints them. `BROKY_SERVER` lists the nodes.

use std::error::Error;
use std::io::{Write as _, stdin, stdout};
use std::time::Duration;

use broky_proto::pubsub_v1::pub_sub_client::PubSubClient;
use broky_proto::pubsub_v1::subscribe_request::Start;
use broky_proto::pubsub_v1::{PushRequest, SubscribeRequest};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

const KEEP_ALIVE: Duration = Duration::from_secs(2);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut nodes = Vec::new();
    for server in std::env::var("BROKY_SERVER")?.split(',') {
        let endpoint = Endpoint::from_shared(format!("http://{server}"))?.connect_timeout(KEEP_ALIVE);
        let endpoint = endpoint.http2_keep_alive_interval(KEEP_ALIVE).keep_alive_timeout(KEEP_ALIVE);
        nodes.push(PubSubClient::new(endpoint.keep_alive_while_idle(true).connect_lazy()));
    }
    if std::env::args().nth(1).as_deref() == Some("push") {
        for line in stdin().lines() {
            let retry_key = getrandom::u64()?.to_string();
            let request =
                PushRequest { key: "orders.eu".into(), payload: line?.into(), retry_key, ..Default::default() };
            retry(&mut nodes, async |node| node.push(request.clone()).await.map(drop)).await?;
        }
        return Ok(());
    }
    let mut request =
        SubscribeRequest { patterns: vec!["orders.*".into()], start: Start::Earliest.into(), ..Default::default() };
    Ok(retry(&mut nodes, async |node| read(node, &mut request).await).await?)
}

async fn read(node: &mut PubSubClient<Channel>, request: &mut SubscribeRequest) -> Result<(), Status> {
    let mut batches = node.subscribe(request.clone()).await?.into_inner();
    while let Some(batch) = batches.message().await? {
        for gap in batch.gaps {
            writeln!(stdout(), "{gap:?}")?;
        }
        for message in batch.messages {
            writeln!(stdout(), "{}", String::from_utf8_lossy(&message.payload))?;
        }
        request.resume_token = batch.resume_token;
    }
    Err(Status::unavailable("the stream has ended"))
}

/// tonic has no retry policy, so this function repeats a call at the next node.
async fn retry(
    nodes: &mut [PubSubClient<Channel>],
    mut call: impl AsyncFnMut(&mut PubSubClient<Channel>) -> Result<(), Status>,
) -> Result<(), Status> {
    while let Some(node) = nodes.first_mut() {
        match call(node).await {
            // tonic gives a broken connection various codes, and a source.
            Err(status) if status.code() == Code::Unavailable || status.source().is_some() => nodes.rotate_left(1),
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(Status::invalid_argument("BROKY_SERVER names no node"))
}
