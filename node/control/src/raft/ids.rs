//! Raft's ids: random ones, and their conversion from and to protobuf.

use std::io;

use broky_proto::peer_v1 as pb;
use openraft::CommittedLeaderId;

use super::types::{LogId, RaftId};
use crate::host::random;

pub(crate) fn random_raft_id() -> io::Result<RaftId> {
    Ok(RaftId(u64::from_be_bytes(random()?)))
}

pub(crate) fn log_id(id: pb::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term, RaftId(id.leader)), id.index)
}

pub(crate) fn pb_log_id(id: LogId) -> pb::LogId {
    pb::LogId { term: id.leader_id.term, leader: id.leader_id.node_id.0, index: id.index }
}
