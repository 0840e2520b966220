//! The calls of the node to its control plane. The reports are in [`crate::report`].

use std::sync::Arc;

use broky_proto::id::Member;
use broky_ring::clock::Stop;
use broky_ring::command::{Command, Outcome};
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_ring::reach::Reach;
use tokio::sync::watch;

use crate::disk::DiskStatus;
use crate::forming::choice::ResolveError;
use crate::forming::succession::GoneRefusal;
use crate::gossip::clock::ClusterTime;
use crate::host::BoxFuture;
use crate::liveness::evidence::NoAnswer;
use crate::local_node::End;
use crate::parts::{Control, Parts};
use crate::peer::links::Use;
use crate::peer::{Dialler, PeerStats};
use crate::raft::propose::ProposeError;
use crate::raft::types::Metrics;
use crate::steward::stopping::{NoVerdict, Obstacle, Verdict};
use crate::sync::lock;
use crate::timing;

impl Control {
    /// The reach of this process while it is [cut off](broky_ring::reach), and otherwise `None`.
    pub fn cut_off(&self) -> watch::Receiver<Option<Arc<Reach>>> {
        self.0.monitor.watch_cut_off()
    }

    /// Waits until this process is registered in a cluster, and has applied the registration to its local state.
    /// Returns `Err` when the process can never be registered.
    ///
    /// The second condition matters if all other nodes die right afterwards. This process then rebuilds the cluster
    /// from its local state, and must be a member in that state.
    pub async fn registered(&self) -> Result<Member, End> {
        let (mut me, mut ended, mut map) = (self.0.node.watch_me(), self.0.node.watch_end(), self.map());
        loop {
            if let Some(end) = ended.borrow_and_update().clone() {
                return Err(end);
            }
            let member = *me.borrow_and_update();
            let is_known = |member: &Member| map.borrow_and_update().is_current(*member) && self.0.is_applied(*member);
            if let Some(member) = member.filter(is_known) {
                return Ok(member);
            }
            // `changed` cannot fail here, because the senders live as long as `self`.
            tokio::select! {
                _ = me.changed() => {}
                _ = ended.changed() => {}
                _ = map.changed() => {}
                () = tokio::time::sleep(APPLIED) => {}
            }
        }
    }

    /// The newest cluster map that this process knows, from raft or from a peer. From the registration on, its version never decreases.
    pub fn map(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.0.node.watch_map()
    }

    /// The reason why this process must end, once there is one.
    pub fn ended(&self) -> watch::Receiver<Option<End>> {
        self.0.node.watch_end()
    }

    /// Waits until this process is no longer a voter of the raft group, for at most about a second. Call this before a
    /// removed node exits. If it exited while still one of two voters, the other voter would have no majority.
    pub async fn farewell(&self) {
        let Some(group) = self.0.groups.joined() else { return };
        let mut metrics = group.raft.metrics();
        let is_out = |metrics: &Metrics| !metrics.membership_config.voter_ids().any(|id| id == metrics.id);
        let _ =
            tokio::time::timeout(self.0.peers.patience().limit_for_all(timing::CALL), metrics.wait_for(is_out)).await;
    }

    /// Whether the node of this name may stop now.
    ///
    /// # Errors
    /// See [`NoVerdict`].
    pub fn may_stop<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Verdict, NoVerdict>> {
        Box::pin(async move {
            let (mut verdict, returning) = self.0.duties.may_stop(name).await?;
            if let Some(address) = returning {
                verdict.obstacles.extend(self.0.forming.ask_obstacle_to_return(&address).await);
            }
            if self.0.forming.is_split() {
                verdict.obstacles.push(Obstacle::Split);
            }
            Ok(verdict)
        })
    }

    /// The state of this node's disk, at most a few seconds old. `None` without a data directory.
    pub fn disk(&self) -> Option<DiskStatus> {
        let measured = (*lock(&self.0.disk))?;
        Some(DiskStatus { is_stalled: self.0.groups.joined().is_some_and(|group| group.is_stalled()), ..measured })
    }

    /// Takes an operator's word that no process of an awaited node runs any more. A survivor then founds the next generation
    /// without an answer from that node's address.
    ///
    /// # Errors
    /// See [`GoneRefusal`].
    pub fn note_gone(&self, name: &str) -> Result<(), GoneRefusal> {
        if self.hears_leader() { Err(GoneRefusal::HasMajority) } else { self.0.forming.succession().note_gone(name) }
    }

    /// Ends the processes on all sides of a split, except those of the generation `kept`. Returns the names of their nodes.
    ///
    /// # Errors
    /// See [`ResolveError`].
    pub fn resolve<'a>(&'a self, kept: &'a str) -> BoxFuture<'a, Result<Vec<String>, ResolveError>> {
        Box::pin(self.0.forming.resolve(kept))
    }

    /// Connection counters of the port to which other nodes connect.
    pub fn peers(&self) -> Arc<PeerStats> {
        self.0.peers.stats().clone()
    }

    /// Stops raft cleanly, so that the next process can use the data directory at once.
    pub fn halt(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(group) = self.0.groups.joined() {
                group.close().await;
            }
        })
    }
}

/// The methods that the data plane uses.
impl Control {
    /// This process's member id. `None` before it is registered.
    pub fn me(&self) -> Option<Member> {
        self.0.node.me()
    }

    /// The random id of this process.
    pub fn boot(&self) -> BootId {
        self.0.node.boot
    }

    /// The process that this node had before this one. Ask directly after [`registered`](Self::registered).
    pub fn previous_boot(&self) -> Option<BootId> {
        let node = self.me()?.node;
        self.0.groups.joined()?.replicated.with(|machine| machine.state().boot_before(node, self.boot()))
    }

    /// Appends a command to the control log, and returns its outcome. Retries for a few seconds, as long as the command
    /// was certainly not applied.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        Box::pin(self.0.groups.propose(command))
    }

    /// The cluster clock. It is aligned once [`Control::align_clock`] has returned.
    pub fn cluster_time(&self) -> Arc<ClusterTime> {
        self.0.gossip.cluster_time()
    }

    /// Adopts the cluster clock of the other nodes, or begins one by a vote if they have none. The process `me` must call this
    /// after its registration, and before it serves clients. `stop` is from its saved file, if that is of this cluster.
    ///
    /// # Errors
    /// The reason why the process must end, if there is one before it has a clock.
    pub fn align_clock(&self, me: Member, stop: Option<Stop>) -> BoxFuture<'_, Result<(), End>> {
        Box::pin(self.0.gossip.align_clock(me, stop))
    }

    /// Opens connections to other nodes.
    pub fn dialler(&self) -> Dialler {
        self.0.peers.dialler().clone()
    }

    /// Ends quiet mode for some seconds, so that the raft leader tests the calls of each process.
    pub fn note_failed_call(&self) {
        self.0.groups.quiet.note_failed_call();
    }

    /// Reports to the raft leader that a link to `member` broke, or that `member` does not answer.
    ///
    /// # Panics
    /// Outside the runtime of the control plane.
    pub fn report_unreachable(&self, member: Member, how: NoAnswer) {
        self.0.monitor.evidence().report_unreachable(member, how, self.me());
        if let (NoAnswer::Silent, Some(node)) = (how, self.0.node.map().node(member.node)) {
            self.0.peers.note_silence(&node.addresses.peer, Use::Other);
        }
    }
}

impl Parts {
    /// Whether the local copy of the cluster state already contains this process.
    pub(crate) fn is_applied(&self, me: Member) -> bool {
        self.groups.joined().is_some_and(|group| group.replicated.with(|machine| machine.state().map().is_current(me)))
    }
}

/// How often [`Control::registered`] checks whether this process has applied its own registration.
const APPLIED: std::time::Duration = std::time::Duration::from_millis(5);
