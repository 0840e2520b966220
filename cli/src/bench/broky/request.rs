//! Requests and their responder, through `Client::request` and `Client::reply`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use broky_client::{Client, Message, ReplyError, SubscribeOptions, Subscription};
use tokio::task::JoinSet;

use crate::bench::plan::Plan;
use crate::bench::run::{Outgoing, Replies, Sink};
use crate::bench::subject::Subject;
use crate::bench::target::{Publish, Receive};

pub(crate) struct Requester {
    client: Client,
    subject: Subject,
    size: usize,
    timeout: Duration,
    replies: Replies,
}

impl Requester {
    pub(super) fn new(client: Client, plan: &Plan, replies: Replies) -> Self {
        Self { client, subject: Subject::new(plan), size: plan.size, timeout: plan.stall, replies }
    }
}

impl Publish for Requester {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        while let Some(stamp) = outgoing.take() {
            let mut payload = vec![b'.'; self.size];
            stamp.write_to(&mut payload);
            let request = Message::new(self.subject.of(stamp.key).to_vec(), payload);
            let reply = self.client.request(request).timeout(self.timeout).await?;
            self.replies.borrow_mut().reply(reply.payload());
        }
        Ok(())
    }
}

pub(crate) struct Responder {
    client: Client,
    subscription: Subscription,
    /// The unconfirmed replies, about one for each requester. The next request does not wait for them.
    replying: JoinSet<Result<(), ReplyError>>,
}

impl Responder {
    pub(super) async fn subscribe(client: Client, plan: &Plan) -> Result<Self> {
        let subscription = client.subscribe(SubscribeOptions::new([Subject::pattern(plan)])).await?;
        Ok(Self { client, subscription, replying: JoinSet::new() })
    }
}

impl Receive for Responder {
    async fn receive(&mut self, _: &mut Sink) -> Result<()> {
        let batch = self.subscription.next_batch().await.context("the subscription ended")??;
        for request in (0..batch.len()).filter_map(|at| batch.received(at)) {
            let client = self.client.clone();
            self.replying.spawn_local(async move { client.reply(request.view(), request.payload_bytes()).await });
        }
        while let Some(outcome) = self.replying.try_join_next() {
            outcome?.context("replying")?;
        }
        Ok(())
    }
}
