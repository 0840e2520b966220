//! An operator ends a [split](super::split) by choosing one side.
//!
//! That side first learns the numbers of the others, and [continues above them](UsedNumbers) when it has a raft leader. Then the
//! processes of the other sides end. So no process ends in favour of a side that does not answer.

use std::sync::Arc;

use broky_proto::peer_v1 as pb;
use broky_proto::planted::Bug;
use broky_ring::command::Command;
use broky_ring::state::UsedNumbers;
use thiserror::Error;
use tokio::task::JoinSet;

use super::Forming;
use super::split::{name_of, peer_address};
use crate::ids::{generation_id, pb_used_numbers, used_numbers};
use crate::local_node::End;
use crate::peer::Client;
use crate::sync::lock;

/// Why a split was not resolved.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ResolveError {
    /// Nothing changed.
    #[error("this node knows of no split")]
    NoSplit,
    /// Nothing changed. Take a name from the status.
    #[error("no side of the split has this generation")]
    UnknownGeneration,
    /// No node has ended. Repeat the request when the status still shows that side.
    #[error("no node of this generation has answered, so no other node was ended")]
    KeptSideSilent,
    /// The other losing nodes have ended.
    #[error("{} did not end: try again, or stop these nodes and delete their files control-*.redb", .0.join(", "))]
    Unreached(Vec<String>),
}

impl Forming {
    /// Ends the processes of all sides except the generation with the name `kept`. Returns the names of their nodes.
    pub(crate) async fn resolve(self: &Arc<Self>, kept: &str) -> Result<Vec<String>, ResolveError> {
        let mut parties = self.parties();
        if parties.is_empty() {
            return Err(ResolveError::NoSplit);
        }
        let named: Vec<_> = parties.extract_if(.., |generation, _| name_of(*generation) == kept).collect();
        let [(_, kept_side)] = &named[..] else { return Err(ResolveError::UnknownGeneration) };
        let is_me = |party: &pb::Party| {
            generation_id(&party.generation) == self.node.generation() && party.name == self.config.name
        };
        let losers: Vec<pb::Party> = parties.values().flatten().cloned().collect();
        let used = losers.iter().map(|party| used_numbers(party.used)).fold(UsedNumbers::default(), UsedNumbers::union);
        if !self.tell_kept(kept_side, used).await {
            return Err(ResolveError::KeptSideSilent);
        }
        let ask = |party: &pb::Party| {
            let forming = self.clone();
            let party = party.clone();
            async move {
                let request = pb::AbandonRequest { generation: party.generation.clone() };
                let call = |mut client: Client| async move { client.abandon(request).await };
                let asked = forming.peers.ask_stranger(&peer_address(&party), call).await;
                asked.is_err().then_some(party.name)
            }
        };
        let asking: JoinSet<_> = losers.iter().filter(|party| !is_me(party)).map(ask).collect();
        let unreached: Vec<String> = asking.join_all().await.into_iter().flatten().collect();
        losers.iter().filter(|party| is_me(party)).for_each(|party| self.handle_abandon(&party.generation));
        if !unreached.is_empty() {
            return Err(ResolveError::Unreached(unreached));
        }
        self.split.clear();
        Ok(losers.into_iter().map(|party| party.name).collect())
    }

    /// Ends this process without its control log, if it is in this generation. The answer to the request leaves first.
    pub(crate) fn handle_abandon(self: &Arc<Self>, generation: &[u8]) {
        let Some(generation) = generation_id(generation) else { return };
        let forming = self.clone();
        tokio::spawn(async move {
            // The lock also covers the wait. Otherwise this process could found or follow a generation that no operator has given
            // up, and end there with confirmed writes.
            let _changing = forming.groups.changing.lock().await;
            if forming.node.generation() != Some(generation) {
                return;
            }
            tokio::time::sleep(crate::timing::HEARTBEAT).await;
            forming.groups.delete_all().await;
            forming.node.end(End::Abandoned);
        });
    }

    /// Tells the nodes of the kept side the numbers of the others. Returns whether any of them is still on that side.
    async fn tell_kept(self: &Arc<Self>, side: &[pb::Party], used: UsedNumbers) -> bool {
        let tell = |party: &pb::Party| {
            let forming = self.clone();
            let address = peer_address(party);
            let request = pb::KeepRequest { generation: party.generation.clone(), used: Some(pb_used_numbers(used)) };
            async move {
                if address == forming.config.addresses.peer {
                    return forming.handle_keep(&request).is_kept;
                }
                let call = |mut client: Client| async move { client.keep(request).await };
                forming.peers.ask_stranger(&address, call).await.is_ok_and(|answer| answer.is_kept)
            }
        };
        side.iter().map(tell).collect::<JoinSet<bool>>().join_all().await.contains(&true)
    }

    /// Notes the numbers of the sides that end, if this process is in the kept generation.
    pub(crate) fn handle_keep(&self, request: &pb::KeepRequest) -> pb::KeepResponse {
        let is_kept = generation_id(&request.generation).is_some_and(|kept| self.node.generation() == Some(kept));
        if is_kept {
            let mut abandoned = lock(&self.abandoned);
            *abandoned = abandoned.union(used_numbers(request.used));
            self.succession.changed.notify_one();
        }
        pb::KeepResponse { is_kept }
    }

    /// Proposes that the cluster continues above the numbers of the abandoned sides. The next round repeats a failed proposal.
    pub(super) async fn surpass_if_due(&self) {
        let used = *lock(&self.abandoned);
        let map = self.node.map();
        // A deliberate bug that tests the simulation: the kept side stays below these numbers.
        if used.are_below(&map) || Bug::KeepLowNumbers.is_planted() {
            return;
        }
        if self.groups.propose(Command::Surpass { used }).await.is_ok() {
            tracing::warn!("a split has ended: every vbucket continues above the offsets of the other sides");
        }
    }
}
