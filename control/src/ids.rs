//! Random ids, and the conversion of ids from and to protobuf.

use std::io;

use broky_proto::id::{Incarnation, Member, NodeId};
use broky_proto::peer_v1 as pb;
use openraft::CommittedLeaderId;

use crate::host::random;
use crate::raft::types::{GroupId, LogId, RaftId};

pub(super) fn random_raft_id() -> io::Result<RaftId> {
    Ok(RaftId(u64::from_be_bytes(random()?)))
}

pub(super) fn generation_id(bytes: &[u8]) -> Option<GroupId> {
    bytes.try_into().ok().map(GroupId)
}

pub(super) fn member(member: &pb::Member) -> Member {
    Member { node: NodeId(member.node), incarnation: Incarnation(member.incarnation) }
}

pub(super) fn pb_member(member: Member) -> pb::Member {
    pb::Member { node: member.node.0, incarnation: member.incarnation.0 }
}

pub(super) fn log_id(id: pb::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term, RaftId(id.leader)), id.index)
}

pub(super) fn pb_log_id(id: LogId) -> pb::LogId {
    pb::LogId { term: id.leader_id.term, leader: id.leader_id.node_id.0, index: id.index }
}
