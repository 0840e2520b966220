//! The packet ids of a client's publishes with QoS 2 that wait for their PUBREL. A client can withhold that packet, so the
//! ids count towards the memory of their hub.

use std::collections::BTreeSet;

use crate::codec::{PacketId, RECEIVE_MAX, Version};
use crate::driver::Context;
use crate::hub::Hub;

/// MQTT 3.1.1 announces no limit, so its clients get a generous one while the node has room.
const V3_MAX: usize = 16_384;
/// The memory of an id in a half-full tree.
const ID_BYTES: usize = 8;

#[derive(Default)]
pub(crate) struct Unreleased(BTreeSet<PacketId>);

impl Unreleased {
    /// How many further ids the client may use.
    pub(crate) fn room(&self, cx: &Context<'_>, version: Version) -> usize {
        let max = if version == Version::V5 || cx.out.is_full { RECEIVE_MAX.into() } else { V3_MAX };
        max.saturating_sub(self.0.len())
    }

    pub(crate) fn ids(&self) -> &BTreeSet<PacketId> {
        &self.0
    }

    pub(crate) fn insert(&mut self, hub: &mut Hub, id: PacketId) {
        hub.common.fixed_bytes += ID_BYTES * usize::from(self.0.insert(id));
    }

    /// Returns whether the id was present.
    pub(crate) fn remove(&mut self, hub: &mut Hub, id: PacketId) -> bool {
        let was_present = self.0.remove(&id);
        hub.common.fixed_bytes -= ID_BYTES * usize::from(was_present);
        was_present
    }

    pub(crate) fn end(self, hub: &mut Hub) {
        hub.common.fixed_bytes -= ID_BYTES * self.0.len();
    }
}
