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

const PUSH_DEADLINE: Duration = Duration::from_secs(5);
const READ_DEADLINE: Duration = Duration::from_secs(10);
const PASSING: [Code; 4] = [Code::Unavailable, Code::DeadlineExceeded, Code::Internal, Code::Cancelled];

type Node = (Endpoint, PubSubClient<Channel>);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut nodes = Vec::new();
    for server in std::env::var("BROKY_SERVER")?.split(',') {
        let endpoint = Endpoint::from_shared(format!("http://{server}"))?;
        nodes.push((endpoint.clone(), PubSubClient::new(endpoint.connect_lazy())));
    }
    if std::env::args().nth(1).as_deref() == Some("push") {
        for line in stdin().lines() {
            let retry_key = getrandom::u64()?.to_string();
            let request =
                PushRequest { key: "orders.eu".into(), payload: line?.into(), retry_key, ..Default::default() };
            retry(&mut nodes, PUSH_DEADLINE, async |node| node.push(request.clone()).await.map(drop)).await?;
        }
        return Ok(());
    }
    let mut request =
        SubscribeRequest { patterns: vec!["orders.*".into()], start: Start::Earliest.into(), ..Default::default() };
    Ok(retry(&mut nodes, READ_DEADLINE, async |node| read(node, &mut request).await).await?)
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

/// tonic has no retry policy, so this function repeats a call at the next node. A silent connection is replaced.
async fn retry(
    nodes: &mut [Node],
    deadline: Duration,
    mut call: impl AsyncFnMut(&mut PubSubClient<Channel>) -> Result<(), Status>,
) -> Result<(), Status> {
    while let Some((endpoint, node)) = nodes.first_mut() {
        match tokio::time::timeout(deadline, call(node)).await {
            // tonic gives a broken connection various codes, and a source.
            Ok(Err(status)) if PASSING.contains(&status.code()) || status.source().is_some() => {}
            Ok(result) => return result,
            Err(_) => {}
        }
        *node = PubSubClient::new(endpoint.connect_lazy());
        nodes.rotate_left(1);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(Status::invalid_argument("BROKY_SERVER names no node"))
}
