//! Proposals: any node can send an entry for the control log to the raft leader. The leader answers with the outcome.

use broky_proto::peer_v1 as pb;
use broky_ring::command::{Command, Outcome};
use thiserror::Error;
use tokio::time::Instant;

use super::groups::Groups;
use super::types::{Answer, Request};
use crate::peer::links::CallError;
use crate::timing;

/// Why a proposal returned no outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ProposeError {
    /// The raft group has no leader, or the leader cannot be reached. The command was not applied and never will be.
    /// Retry later.
    #[error("the control plane has no leader")]
    NoLeader,
    /// The connection broke, or the leader changed, before the outcome was known. The command may be applied, now or
    /// later. Look at the map, or propose the command again if it is idempotent.
    #[error("the outcome is unknown")]
    Unknown,
}

impl Groups {
    /// See [`Control::propose`](crate::Control::propose).
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        let deadline = Instant::now() + self.peers.patience().limit_for_all(timing::PROPOSE);
        loop {
            match self.submit(Request::Command(command.clone())).await {
                Ok(Answer::Outcome(outcome)) => return Ok(outcome),
                // A command never gets these results. `None` is the result of raft's internal entries. `Seeded` is
                // the result of the entry with the initial cluster state.
                Ok(Answer::None | Answer::Seeded) => return Err(ProposeError::Unknown),
                Err(ProposeError::NoLeader) if Instant::now() < deadline => tokio::time::sleep(timing::RETRY).await,
                Err(error) => return Err(error),
            }
        }
    }

    async fn submit(&self, request: Request) -> Result<Answer, ProposeError> {
        let group = self.joined().ok_or(ProposeError::NoLeader)?;
        if group.is_leader() {
            return group.write(request).await;
        }
        let (_, leader) = group.leader().ok_or(ProposeError::NoLeader)?;
        let request = postcard::to_vec(&request).map_err(|_| ProposeError::NoLeader)?;
        let request = pb::ProposeRequest { group: group.id.0.to_vec().into(), request: request.into() };
        let call = |mut client: crate::peer::Client| async move { client.propose(request).await };
        let mut asking = std::pin::pin!(self.peers.ask(&leader.address, timing::COMMIT + timing::CALL, call));
        let answer = if let Ok(answer) = tokio::time::timeout(timing::PROMPT, &mut asking).await {
            answer
        } else {
            // Commits may be waiting for this proposal, so the echoes must begin before it times out.
            self.quiet.note_failed_call();
            asking.await
        };
        match answer.inspect_err(|_| self.quiet.note_failed_call()) {
            Ok(response) => match response.proposal() {
                pb::Proposal::Applied => postcard::from_bytes(&response.answer).map_err(|_| ProposeError::Unknown),
                pb::Proposal::NotLeader => Err(ProposeError::NoLeader),
                pb::Proposal::Unknown | pb::Proposal::Unspecified => Err(ProposeError::Unknown),
            },
            Err(CallError::Dial(_)) => Err(ProposeError::NoLeader),
            Err(CallError::Status(_) | CallError::Silent(_)) => Err(ProposeError::Unknown),
        }
    }
}
