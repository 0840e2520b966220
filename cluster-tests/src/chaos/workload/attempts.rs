//! The messages of one producer, with their times and outcomes. A message's index in the list is its sequence number.
//!
//! The producer's journal, a file of the run's history, gets the same facts for the history checker.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use broky_client::{Position, PushError, Receipt, VBucketId};
use broky_proto::id::{ProducerId, Sequence};
use tokio::sync::watch;

use super::stamp::{Stamp, checksum, hash64};
use crate::history::{self, Event, HexBytes, PushFail, PushInvoke, PushOk, PushUnknown};
use crate::journal::Journal;

/// A pushed message, with its times and its outcome.
#[derive(Clone, Debug)]
pub(in crate::chaos) struct Attempt {
    pub(in crate::chaos) vbucket: VBucketId,
    /// The number of the message among those of its producer. The key ends with this number.
    pub(in crate::chaos) sequence: Sequence,
    /// Time at which the producer passed the message to the client library.
    pub(in crate::chaos) pushed: Instant,
    /// Whether the outcome is known.
    pub(super) is_settled: bool,
    /// Time of the acknowledgement. `None` when the broker did not acknowledge the message.
    pub(in crate::chaos) acked: Option<Instant>,
    /// The position of the message in the log. `None` if the message was not acknowledged, or if the broker returned no
    /// position.
    ///
    /// When all nodes die, they may form a new cluster. A message that was pushed before the harness learned the new
    /// cluster's id could be in either cluster. If its acknowledgement arrives after the deaths, its position is `None`
    /// too.
    pub(in crate::chaos) position: Option<Position>,
}

/// The cluster that the producers push to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Cluster {
    pub(super) id: String,
    /// When the harness learned the id of the cluster.
    pub(super) since: Instant,
}

/// The list of all messages that one producer has pushed.
#[derive(Debug)]
pub(super) struct Attempts {
    producer: ProducerId,
    all: Mutex<Vec<Attempt>>,
    journal: Journal,
    /// The current cluster. `None` after all nodes have died, until the harness knows the id of the next cluster.
    cluster: watch::Receiver<Option<Cluster>>,
}

impl Attempts {
    pub(super) fn new(producer: ProducerId, journal: Journal, cluster: watch::Receiver<Option<Cluster>>) -> Self {
        Self { producer, all: Mutex::default(), journal, cluster }
    }

    /// Adds a message to the list before its push. Returns the stamp that identifies the message: the producer and the
    /// sequence number.
    pub(super) fn begin(&self, vbucket: VBucketId) -> Stamp {
        let mut all = self.lock();
        let sequence = Sequence(all.len() as u64);
        all.push(Attempt { vbucket, sequence, pushed: Instant::now(), is_settled: false, acked: None, position: None });
        Stamp { producer: self.producer, sequence }
    }

    /// Records in the journal that a message is about to be pushed.
    pub(super) fn note_invocation(
        &self,
        Stamp { producer, sequence }: Stamp,
        key: &str,
        partition: &str,
        payload: &[u8],
    ) {
        self.journal.note(Event::PushInvoke(PushInvoke {
            producer,
            sequence,
            key: key.into(),
            key_partition: HexBytes(partition.as_bytes().to_vec()),
            len: u32::try_from(payload.len()).unwrap_or(u32::MAX),
            crc32: checksum(partition.as_bytes(), key.as_bytes(), payload),
            hash64: hash64(payload),
            plain: false,
        }));
    }

    /// Records the outcome of a push in the message's `Attempt`, and in the journal for the history checker.
    pub(super) fn settle(&self, Stamp { producer, sequence }: Stamp, outcome: &Result<Receipt, PushError>) {
        let cluster = self.cluster.borrow();
        let mut position = outcome.as_ref().ok().and_then(|receipt| receipt.position).zip(cluster.as_ref());
        let mut all = self.lock();
        if let Some(attempt) = usize::try_from(sequence.0).ok().and_then(|at| all.get_mut(at)) {
            position = position.filter(|(_, cluster)| attempt.pushed >= cluster.since);
            attempt.is_settled = true;
            attempt.acked = outcome.is_ok().then(Instant::now);
            attempt.position = position.map(|(position, _)| position);
        }
        drop(all);
        self.journal.note(match outcome {
            Ok(_) => {
                let position = position.map(|(Position { vbucket, lineage, epoch, offset }, cluster)| {
                    history::Position { cluster: cluster.id.as_str().into(), vbucket, lineage, epoch, offset }
                });
                Event::PushOk(PushOk { producer, sequence, position, leader: None })
            }
            Err(error @ PushError::Unknown { .. }) => {
                Event::PushUnknown(PushUnknown { producer, sequence, code: error.to_string().into() })
            }
            Err(error) => Event::PushFail(PushFail { producer, sequence, code: code_of(error).into() }),
        });
    }

    /// Locks and returns the list of messages, by sequence number. The producer cannot add messages while the list is
    /// locked.
    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<Attempt>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The error code that the history records for a push that certainly failed. Not meant for `PushError::Unknown`, which
/// has its own kind of record.
fn code_of(error: &PushError) -> &'static str {
    match error {
        PushError::Rejected { code, .. } => code.name(),
        PushError::NotSent { .. } => "not sent",
        PushError::Unknown { .. } | PushError::MessageTooLarge { .. } | PushError::WouldBlock | PushError::Closed => {
            "refused"
        }
    }
}
