//! The conversion of ids from and to protobuf.

use broky_proto::id::{Incarnation, Lineage, MapVersion, Member, NodeId};
use broky_proto::peer_v1 as pb;
use broky_ring::generation::GenerationId;
use broky_ring::state::UsedNumbers;

pub(super) fn generation_id(bytes: &[u8]) -> Option<GenerationId> {
    bytes.try_into().ok().map(GenerationId)
}

pub(super) fn member(member: &pb::Member) -> Member {
    Member { node: NodeId(member.node), incarnation: Incarnation(member.incarnation) }
}

pub(super) fn pb_member(member: Member) -> pb::Member {
    pb::Member { node: member.node.0, incarnation: member.incarnation.0 }
}

pub(crate) fn used_numbers(used: Option<pb::UsedNumbers>) -> UsedNumbers {
    let pb::UsedNumbers { map_version, lineage_end } = used.unwrap_or_default();
    UsedNumbers { version: MapVersion(map_version), lineage_end: Lineage(lineage_end) }
}

pub(crate) fn pb_used_numbers(used: UsedNumbers) -> pb::UsedNumbers {
    pb::UsedNumbers { map_version: used.version.0, lineage_end: used.lineage_end.0 }
}
