//! Members of a consumer group, each with its own connection. They acknowledge each message when it arrives.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use broky_client::{Client, GroupEvent, GroupMember};
use futures_util::StreamExt as _;

use super::super::run::Sink;
use super::super::target::Receive;

/// Maximum number of messages to take from a member in one poll, so that other members and the publishers can run.
const MESSAGES_MAX: usize = 1_024;
/// The group is temporary, so that an interrupted run leaves nothing that fills up and stops producers.
const IDLE: Duration = Duration::from_secs(60);

/// All members of a group.
pub(crate) struct Members {
    members: Vec<GroupMember>,
    _clients: Vec<Client>,
}

impl Members {
    /// Joins the group once with each client.
    pub(super) async fn join(clients: Vec<Client>, name: &str, pattern: &str, credit: u16) -> Result<Self> {
        let mut members = Vec::with_capacity(clients.len());
        for client in &clients {
            members.push(client.group(name, [pattern.to_owned()]).idle(IDLE).credit(credit.into()).await?);
        }
        Ok(Self { members, _clients: clients })
    }

    /// Takes the messages that have arrived at any member.
    fn poll_receive(&mut self, cx: &mut Context<'_>, sink: &mut Sink) -> Poll<Result<()>> {
        let mut has_arrived = false;
        for member in &mut self.members {
            for _ in 0..MESSAGES_MAX {
                let Poll::Ready(event) = member.poll_next_unpin(cx) else { break };
                if !std::mem::replace(&mut has_arrived, true) {
                    sink.arrived();
                }
                match event.context("the membership ended")?? {
                    GroupEvent::Message(message) => {
                        sink.message(0, message.payload());
                        message.ack();
                    }
                    GroupEvent::Gap(gap) => {
                        let gap = gap.to.since(gap.from);
                        return Poll::Ready(Err(anyhow!(
                            "a gap of {gap} messages: the window is larger than the memory"
                        )));
                    }
                }
            }
        }
        if has_arrived { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}

impl Receive for Members {
    async fn receive(&mut self, sink: &mut Sink) -> Result<()> {
        poll_fn(|cx| self.poll_receive(cx, sink)).await
    }
}
