//! Connections of the control plane, and requests over them.
//!
//! Raft has connections of its own, so that a large map on its way to a peer does not delay a vote. When a peer does
//! not answer, [`super::detour`] looks for another path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::peer_v1::control_client::ControlClient;
use http::Uri;
use thiserror::Error;
use tonic::{Response, Status};

use super::Peers;
use super::detour::Path;
use crate::peer::{DialError, Link};
use crate::sync::lock;
use crate::timing;

/// The size limit of a gRPC message between control planes, in bytes. Even the largest cluster map or initial cluster
/// state fits into one message.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The purpose of a connection between control planes. Each purpose has its own connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Use {
    /// Raft's requests. No other request delays them.
    Raft,
    /// Large echoes. One that is too large for the link blocks its connection.
    Echo,
    /// Heartbeats, empty echoes, and requests for an election. They pass a wrong MTU, because no large call blocks their
    /// connection. A new connection would not do, because a handshake of TLS has large packets.
    Small,
    /// All other requests of the control plane.
    Other,
}

/// The connections to peers: one per address and [`Use`]. The addresses come from the cluster map, from `--join`, and
/// from other peers.
#[derive(Debug, Default)]
pub(crate) struct Links(Mutex<BTreeMap<(String, Use), Arc<Path>>>);

impl Links {
    /// The [`Path`] to an address for one purpose. The first call for an address creates the path.
    pub(crate) fn path(&self, address: &str, how: Use) -> Arc<Path> {
        lock(&self.0).entry((address.to_owned(), how)).or_default().clone()
    }

    /// Closes the connections to `address`, so that the next request dials again.
    pub(crate) fn close(&self, address: &str) {
        let paths = lock(&self.0);
        paths.iter().filter(|((to, _), _)| to == address).for_each(|(_, path)| path.close());
    }

    /// Closes and removes the connections to all addresses that are not in `known`. But a connection that a request has
    /// needed recently stays open.
    pub(crate) fn forget_unknown(&self, known: &BTreeSet<String>) {
        lock(&self.0).retain(|(address, _), path| {
            let is_kept = known.contains(address) || path.is_wanted();
            if !is_kept {
                path.close();
            }
            is_kept
        });
    }
}

/// Why a request has no answer.
#[derive(Debug, Error)]
pub(crate) enum CallError {
    /// There is no connection, so the request was not sent.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The connection broke, or the peer rejected the request. The peer may have carried out the request.
    #[error("{0}")]
    Status(Box<Status>),
    /// The peer did not answer in time. The peer may have carried out the request.
    #[error("no answer within {0:?}")]
    Silent(Duration),
}

impl Peers {
    /// Returns the open connection to `address`, or dials a new one. If dialling takes long, this also starts a search
    /// for a detour, a connection through a third node.
    pub(crate) async fn link(self: &Arc<Self>, address: &str, how: Use) -> Result<Link, DialError> {
        let path = self.links.path(address, how);
        path.note_asked();
        if let Some(link) = path.link() {
            return Ok(link);
        }
        tokio::select! {
            link = path.found() => Ok(link),
            dialled = self.dial_once(address, how, &path) => dialled,
        }
    }

    async fn dial_once(self: &Arc<Self>, address: &str, how: Use, path: &Path) -> Result<Link, DialError> {
        let _turn = path.dialling.lock().await;
        if let Some(link) = path.link() {
            return Ok(link);
        }
        let hello = self.hello(None);
        let mut dialling = std::pin::pin!(self.dialler.dial(address, &hello, timing::DIAL));
        // If the dial takes longer than `HEAD_START`, also search for a connection through a third node. Do not wait
        // for the dial to fail, because the caller may time out before that.
        let dialled =
            match tokio::time::timeout(self.patience().limit(address, timing::HEAD_START), &mut dialling).await {
                Ok(dialled) => dialled,
                Err(_) => {
                    self.seek_way(address, how);
                    dialling.await
                }
            };
        match &dialled {
            Ok(link) => {
                path.take_direct(link.clone());
                self.watch(address, how, link);
            }
            Err(DialError::Silent(_) | DialError::Io(_)) => self.seek_way(address, how),
            Err(
                DialError::Refused
                | DialError::Reply(_)
                | DialError::Stranger(_)
                | DialError::Http(_)
                | DialError::Tls(_),
            ) => {}
        }
        dialled
    }

    /// Watches `link`, if it is a connection of raft. When it breaks, reports the peer as possibly dead.
    pub(crate) fn watch(self: &Arc<Self>, address: &str, how: Use, link: &Link) {
        if how == Use::Raft {
            let (peers, path, address) = (self.clone(), self.links.path(address, how), address.to_owned());
            let mut ending = link.ending();
            tokio::spawn(async move {
                ending.reached().await;
                // Suspect the peer only if no newer connection has replaced the one that ended.
                if path.is_in_use(&ending) {
                    peers.suspect(&address);
                }
            });
        }
    }

    /// Reports the member behind a broken raft connection as possibly dead.
    fn suspect(self: Arc<Self>, address: &str) {
        let map = self.node.map();
        let node = map.nodes().find(|(_, node)| node.addresses.peer == address);
        if let Some((id, node)) = node {
            let member = Member { node: id, incarnation: node.incarnation };
            // The send fails only when the node stops.
            let _ = self.broken.send(member);
        }
    }

    /// Sends a request to the process at `address`. The time limit is `usual`, or longer while that peer answers slowly.
    /// It applies twice: first to connecting, and then to the wait for the answer. After a timeout, a search for another
    /// path to the process runs in the background.
    pub(crate) async fn ask<A, F>(
        self: &Arc<Self>,
        address: &str,
        usual: Duration,
        call: impl FnOnce(ControlClient<Link>) -> F,
    ) -> Result<A, CallError>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        self.ask_for(Use::Other, address, usual, call).await
    }

    /// Like [`ask`](Self::ask), on the connection for `how`.
    pub(crate) async fn ask_for<A, F>(
        self: &Arc<Self>,
        how: Use,
        address: &str,
        usual: Duration,
        call: impl FnOnce(ControlClient<Link>) -> F,
    ) -> Result<A, CallError>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let limit = self.patience().limit(address, usual);
        let link = tokio::time::timeout(limit, self.link(address, how)).await;
        let link = link.unwrap_or(Err(DialError::Silent(limit)))?;
        let answer = ask_over(link.clone(), limit, call).await;
        match &answer {
            Ok(_) => self.links.path(address, how).trust(&link),
            // A NAT may have dropped only this connection. Two failed echoes are a verdict, so the next one gets a new connection.
            Err(CallError::Silent(_)) if how == Use::Echo => {
                self.links.path(address, how).close();
                self.note_silence(address, how);
            }
            Err(CallError::Silent(_)) => {
                self.links.path(address, how).doubt(&link);
                self.note_silence(address, how);
            }
            Err(CallError::Dial(_) | CallError::Status(_)) => {}
        }
        answer
    }

    /// Starts a search for another path to a peer that did not answer in time.
    pub(crate) fn note_silence(self: &Arc<Self>, address: &str, how: Use) {
        self.links.path(address, how).note_asked();
        self.seek_way(address, how);
    }

    /// Dials a process on a new connection, to find out whether it can be reached.
    pub(crate) async fn probe(&self, member: Member, address: &str) -> Result<(), DialError> {
        self.dialler.dial(address, &self.hello(Some(member)), timing::PROBE).await.map(drop)
    }

    /// Whether a process answers a new connection before its silence would count as its death.
    ///
    /// Two followers rarely talk, so this process may not know the peer's delay. The delays of the other peers count too.
    pub(crate) async fn is_present(self: &Arc<Self>, member: Member, address: &str) -> bool {
        self.check_presence(member, address).await.is_ok()
    }

    /// Like [`Self::is_present`], with the reason of an absence.
    pub(crate) async fn check_presence(self: &Arc<Self>, member: Member, address: &str) -> Result<(), DialError> {
        let usual = self.patience().limit_without(Some(address), timing::SILENCE);
        let dialled = self.dialler.dial(address, &self.hello(Some(member)), usual).await;
        if matches!(dialled, Err(DialError::Silent(_))) {
            self.measure(address);
        }
        dialled.map(drop)
    }
}

/// Sends a request over `link`, and waits for the answer until the deadline.
pub(super) async fn ask_over<A, F>(
    link: Link,
    deadline: Duration,
    call: impl FnOnce(ControlClient<Link>) -> F,
) -> Result<A, CallError>
where
    F: Future<Output = Result<Response<A>, Status>>,
{
    // HTTP/2 requires an authority, but the peer ignores it.
    let client = ControlClient::with_origin(link, Uri::from_static("http://peer"))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    match tokio::time::timeout(deadline, call(client)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(CallError::Status(Box::new(status))),
        Err(_) => Err(CallError::Silent(deadline)),
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::peer_v1 as pb;
    use tokio::net::TcpListener;

    use super::*;
    use crate::tests::lone_parts;

    #[tokio::test]
    async fn address_is_forgotten_when_nothing_names_it_and_no_request_needs_it() {
        let links = Links::default();
        let [_, wanted, _] = ["named", "wanted", "gone"].map(|address| links.path(address, Use::Other));
        wanted.note_asked();
        links.forget_unknown(&BTreeSet::from(["named".to_owned()]));
        let left: BTreeSet<String> = lock(&links.0).keys().map(|(address, _)| address.clone()).collect();
        assert_eq!(left, BTreeSet::from(["named", "wanted"].map(str::to_owned)));
    }

    #[tokio::test]
    async fn request_deadline_includes_the_time_to_connect() {
        let peers = lone_parts("n0").await.peers;
        // The system accepts connections, but no process answers on them.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let deadline = timing::HEARTBEAT;
        let call =
            |mut client: crate::peer::Client| async move { client.heartbeat(pb::HeartbeatRequest::default()).await };
        let error = peers.ask(&address, deadline, call).await.unwrap_err();
        assert!(matches!(error, CallError::Dial(DialError::Silent(after)) if after == deadline), "{error}");
    }
}
