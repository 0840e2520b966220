//! The other processes that this process has heard of recently. A process without a cluster has no cluster map. It
//! finds other processes by this list and by the addresses of `--join`.

use std::collections::BTreeMap;
use std::sync::Mutex;

use broky_proto::peer_v1 as pb;
use broky_ring::generation::GenerationId;
use broky_ring::member::BootId;
use tokio::time::Instant;

use crate::peer::patience::Patience;
use crate::sync::lock;
use crate::timing;

/// How many other processes a process remembers at most. The same limit applies to the addresses that peers have
/// reported.
const PROCESSES_MAX: usize = 1024;

/// The other processes that this process has heard of recently.
pub(crate) struct KnownPeers {
    /// The boot id of this process: a random id that each process draws at its start.
    me: BootId,
    /// Processes with which this process has exchanged messages, by boot id.
    met: Mutex<BTreeMap<Vec<u8>, Acquaintance>>,
    /// Addresses of other processes that peers have reported, with the time of the report.
    reported: Mutex<BTreeMap<String, Instant>>,
    patience: Patience,
}

#[derive(Clone, Debug)]
struct Acquaintance {
    process: pb::Process,
    heard: Instant,
}

impl KnownPeers {
    pub(crate) fn new(me: BootId, patience: Patience) -> Self {
        Self { me, met: Mutex::default(), reported: Mutex::default(), patience }
    }

    fn is_recent(&self, at: Instant) -> bool {
        at.elapsed() < self.patience.limit_for_all(timing::MET)
    }

    /// Records that this process has just exchanged messages with `process`. Also deletes the records that are too old.
    pub(crate) fn meet(&self, process: pb::Process) {
        if process.boot.as_ref() == self.me.0 {
            return;
        }
        let mut met = lock(&self.met);
        met.retain(|_, peer| self.is_recent(peer.heard));
        if met.len() < PROCESSES_MAX {
            met.insert(process.boot.to_vec(), Acquaintance { process, heard: Instant::now() });
        }
    }

    /// Records the addresses of the processes that a peer knows, so that the search for a cluster contacts them.
    pub(crate) fn note_known(&self, processes: &[pb::Process]) {
        let others = processes.iter().filter(|process| process.boot.as_ref() != self.me.0);
        self.note_reported(others.map(|process| process.address.clone()));
    }

    /// Records addresses at which the search for a cluster may find other processes.
    pub(crate) fn note_reported(&self, addresses: impl Iterator<Item = String>) {
        let mut reported = lock(&self.reported);
        reported.retain(|_, at| self.is_recent(*at));
        for address in addresses {
            if reported.len() < PROCESSES_MAX {
                reported.insert(address, Instant::now());
            }
        }
    }

    /// Addresses that peers have reported recently.
    pub(crate) fn reported(&self) -> Vec<String> {
        let reported = lock(&self.reported);
        reported.iter().filter(|(_, at)| self.is_recent(**at)).map(|(address, _)| address.clone()).collect()
    }

    /// The processes with which this process has exchanged messages recently.
    pub(crate) fn recent(&self) -> Vec<pb::Process> {
        lock(&self.met).values().filter(|it| self.is_recent(it.heard)).map(|it| it.process.clone()).collect()
    }

    /// Of the recently contacted processes of this generation and name, returns the one with the latest contact. Its
    /// address can be newer than the one in the cluster map, because a restart can change a node's address.
    pub(crate) fn latest(&self, generation: GenerationId, name: &str) -> Option<pb::Process> {
        let met = lock(&self.met);
        let is_member = |process: &pb::Process| *process.generation == generation.0;
        let named =
            met.values().filter(|it| it.process.name == name && is_member(&it.process) && self.is_recent(it.heard));
        named.max_by_key(|it| it.heard).map(|it| it.process.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_process_of_a_name_counts() {
        let known_peers = KnownPeers::new(BootId([9; 16]), Patience::default());
        let process = |boot: u8, address: &str| pb::Process {
            boot: vec![boot; 16].into(),
            name: "n1".to_owned(),
            address: address.to_owned(),
            generation: GenerationId::default().0.to_vec().into(),
            ..pb::Process::default()
        };
        // The processes "old" and "new" both belong to the node n1. "new" has the smaller boot id, so this test fails
        // if `latest` chooses the highest boot id.
        for (boot, address) in [(2, "old"), (1, "new"), (9, "self")] {
            known_peers.meet(process(boot, address));
        }
        assert_eq!(
            known_peers.latest(GenerationId::default(), "n1").map(|process| process.address),
            Some("new".to_owned())
        );
        assert_eq!((known_peers.recent().len(), known_peers.latest(GenerationId::default(), "n2")), (2, None));
    }
}
