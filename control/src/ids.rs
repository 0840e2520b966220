//! The conversion of ids from and to protobuf.

use broky_proto::id::{Incarnation, Member, NodeId};
use broky_proto::peer_v1 as pb;
use broky_ring::generation::GenerationId;

pub(super) fn generation_id(bytes: &[u8]) -> Option<GenerationId> {
    bytes.try_into().ok().map(GenerationId)
}

pub(super) fn member(member: &pb::Member) -> Member {
    Member { node: NodeId(member.node), incarnation: Incarnation(member.incarnation) }
}

pub(super) fn pb_member(member: Member) -> pb::Member {
    pb::Member { node: member.node.0, incarnation: member.incarnation.0 }
}
