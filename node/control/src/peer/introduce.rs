//! Sends `Meet`, and learns of other processes from the answer.

use std::sync::Arc;

use broky_proto::peer::Hello;
use broky_proto::peer_v1 as pb;

use super::Peers;
use super::links::{CallError, ask_over};
use crate::peer::Client;
use crate::timing;

impl Peers {
    /// Sends this process's description to the process at `address`, and returns the description of that process.
    /// `None` when no process answers.
    pub(crate) async fn introduce(self: &Arc<Self>, address: &str) -> Option<pb::MeetResponse> {
        self.try_introduce(address).await.ok()
    }

    /// Like [`introduce`](Self::introduce), but returns the error when the process does not answer.
    pub(crate) async fn try_introduce(self: &Arc<Self>, address: &str) -> Result<pb::MeetResponse, CallError> {
        // Describe this process after the dial, which can show it its own socket.
        let call = |mut client: Client| async move {
            client
                .meet(pb::MeetRequest { me: Some(self.process()), known: self.known_peers.recent(), split: Vec::new() })
                .await
        };
        let answer = self.ask(address, timing::CALL, call).await?;
        let Some(process) = answer.me.as_ref().filter(|process| self.config.matches_name(process)) else {
            return Ok(answer);
        };
        self.known_peers.meet(process.clone());
        // An address of `--join` can belong to a load balancer, which leads the next connection to another node.
        if process.address != address && !answer.has_leader && self.config.join.iter().any(|given| given == address) {
            self.links.close(address);
        }
        self.known_peers.note_known(&answer.known);
        answer.me.iter().chain(&answer.located).for_each(|process| self.locate(process));
        Ok(answer)
    }

    /// Sends `Meet` on a connection that closes afterwards, and that a process of another cluster accepts too.
    pub(crate) async fn visit(&self, address: &str, split: Vec<pb::Party>) -> Result<pb::MeetResponse, CallError> {
        let call = |mut client: Client| async move {
            client.meet(pb::MeetRequest { me: Some(self.process()), known: Vec::new(), split }).await
        };
        self.ask_stranger(address, call).await
    }

    /// Sends a request on such a connection.
    pub(crate) async fn ask_stranger<A, F>(&self, address: &str, call: impl FnOnce(Client) -> F) -> Result<A, CallError>
    where
        F: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
    {
        let link = self.dialler.dial(address, &Hello { cluster: None, ..self.hello(None) }, timing::DIAL).await?;
        ask_over(link, self.patience().limit(address, timing::CALL), call).await
    }
}
