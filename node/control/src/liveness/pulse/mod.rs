//! Pulses: cheap heartbeats for a raft group that has nothing to decide.
//!
//! Raft's heartbeats, the members' heartbeats and gossip are gRPC calls. In a stable cluster they only repeat that
//! nothing has changed, and they cost most of an idle node's CPU time. A *pulse* says the same in one byte.
//!
//! When every node is alive and has the whole log, the raft leader opens a connection without gRPC to each node. The
//! leader first sends its raft state ([`Offer`]). Then it sends pulses, and each node answers them. Meanwhile all nodes
//! are in quiet mode ([`crate::raft::quiet`]).
//!
//! **Invariant:** pulses never change the cluster state. A late pulse or answer only ends quiet mode. So does a broken
//! connection, a new log entry or an election. The usual heartbeats then resume at once, and their timeouts run from
//! the last pulse.
//!
//! The leader sends a pulse only when all nodes have answered the previous one. So a pulse proves to a follower that
//! its previous answer reached a leader with a quorum.
//!
//! Source: the quiescence of raft groups in CockroachDB and TiKV.

mod follow;
mod lead;

use std::io;

use broky_proto::id::MapVersion;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::host::Connection;
use crate::raft::types::{GroupId, LogId, Metrics, Vote};
pub(crate) use follow::answer_pulses;
pub(crate) use lead::keep_pulsing;

/// The raft leader's state, sent as the first message on a pulse connection. Each pulse confirms that this state is
/// unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Offer {
    group: GroupId,
    vote: Vote,
    /// The last entry of the raft log. This entry is committed and applied.
    last: LogId,
    map: MapVersion,
}

impl Offer {
    /// Whether `metrics` show a running raft member that has the same vote and last log entry as this offer. The member
    /// must also have applied that entry.
    fn matches(&self, metrics: &Metrics) -> bool {
        metrics.running_state.is_ok()
            && metrics.vote == self.vote
            && metrics.last_log_index == Some(self.last.index)
            && metrics.last_applied == Some(self.last)
    }

    /// Encodes the offer, with a length prefix of one byte.
    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = postcard::to_vec(self).map_err(io::Error::other)?;
        bytes.insert(0, u8::try_from(bytes.len()).map_err(io::Error::other)?);
        Ok(bytes)
    }

    async fn read(stream: &mut Connection) -> io::Result<Self> {
        let mut bytes = vec![0; usize::from(stream.read_u8().await?)];
        stream.read_exact(&mut bytes).await?;
        postcard::from_bytes(&bytes).map_err(io::Error::other)
    }
}

async fn send(stream: &mut Connection, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Reads a pulse or an answer. Each is one byte of any value, and both sides take turns.
async fn receive(stream: &mut Connection) -> io::Result<()> {
    // Use a buffer of two bytes, although only one is expected. A read that does not fill its buffer tells tokio that
    // the socket is empty. That saves a system call at the next read.
    let mut bytes = [0; 2];
    match stream.read(&mut bytes).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        1 => Ok(()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
