//! Stores and replicates retained values. A key's retained value is its last committed message with the `retain` flag.
//!
//! Leaders and followers take the values from committed blocks, so all in-sync replicas hold the same values. A
//! follower that catches up cannot get values from blocks that the leader has evicted. The leader sends these values
//! separately, and the follower joins the ISR only after it has them. Meanwhile the follower already gets new blocks.
//! If a new block replaces or removes a value, the leader need not send the old value.

use broky_proto::data_v1::{Ping, Values, to_follower};
use broky_proto::id::{Epoch, Member, VBucketId};
use broky_proto::replicate::{PeerError, encode_to_follower, vbucket as vbucket_of};
use broky_proto::v1::ErrorCode;
use broky_proto::wire::{self, Fields};
use broky_replication::Replica;
use bytes::Bytes;

use super::block::stored_of;
use crate::leader::sessions::{Ends, Lacking};
use crate::outbox::{Outbox, SessionId};
use crate::post::mirror::Mirror;
use crate::shard::Shard;
use crate::store::outcome::{Exception, ExceptionKind};

/// The leader sends retained values to a follower in frames of about this size: 256 KiB.
const FRAME_BYTES: usize = 256 << 10;
/// While a follower has this many bytes of unacknowledged catch-up data (1 MiB), the leader sends it no more values.
const IN_FLIGHT_BYTES_MAX: usize = 1 << 20;

impl Shard {
    /// Bytes that retained values may use: a quarter of the memory budget.
    fn retained_bytes_max(&self) -> usize {
        self.config.memory_bytes / 4
    }

    /// Updates the retained values from a committed block. Only messages with the `retain` flag change a value.
    pub(crate) fn retain(&mut self, encoded: &[u8], out: &mut Outbox) {
        let retained = stored_of(encoded).filter(|stored| stored.is_retained);
        // Copy each message, because a retained value must outlive its block. A slice would keep the block's memory
        // allocated after eviction.
        let values = retained.map(|stored| (stored.vbucket, Bytes::copy_from_slice(stored.bytes)));
        self.publish(Mirror::Retained(values.collect()), out);
    }

    /// Whether `bytes` more bytes fit into the memory limit for retained values. Uncommitted values count as used
    /// memory too. Their size is overestimated as the size of the blocks that contain them.
    pub(crate) fn has_room_for_values(&self, bytes: usize) -> bool {
        let pending = self.pending.iter().filter(|sealed| sealed.block.has_retained);
        let pending: usize = pending.map(|sealed| sealed.block.framed.len()).sum();
        let open = self.writers.retained_bytes();
        self.delivery.retained().bytes() + pending + open + bytes <= self.retained_bytes_max()
    }

    /// Checks a message against the memory limit for retained values. Returns the rejection if the message has a
    /// retained value that does not fit, and otherwise `None`.
    pub(crate) fn refuse_value(&mut self, request: &[u8], push: &wire::Push, entry: &wire::Entry) -> Option<Exception> {
        let (message, vbucket) = (entry.message.of(request), self.config.vbuckets.vbucket_of(entry.token));
        let fields = Fields::scan(message).ok().filter(|fields| fields.retain && fields.payload.len > 0)?;
        if self.has_room_for_values(message.len()) || self.delivery.retained().fits_in_place(vbucket, message, &fields)
        {
            return None;
        }
        if let (Some(replica), Some(message)) = (self.replica_mut(vbucket), push.message_of(entry.index)) {
            replica.refuse(message);
        }
        self.stats.rejected_messages += 1;
        let (used, max) = (self.delivery.retained().bytes(), self.retained_bytes_max());
        let reason = format!("retained values use {used} of {max} bytes, and the message does not fit");
        Some(Exception { index: entry.index, kind: ExceptionKind::Rejected { code: ErrorCode::RetainedFull, reason } })
    }

    /// Sends a follower the next retained values that it lacks, in one frame.
    pub(crate) fn send_values(&mut self, id: SessionId, out: &mut Outbox) {
        let now = self.now;
        let Some(session) = self.leading.sessions.get_mut(&id) else { return };
        if session.catch_up_bytes() >= IN_FLIGHT_BYTES_MAX {
            return;
        }
        let (mut frames, mut bytes) = (Vec::new(), 0);
        let lacking: Vec<_> = session.lacking().collect();
        for (vbucket, Lacking { next, below }) in lacking {
            if bytes >= FRAME_BYTES {
                break;
            }
            let mut messages = Vec::new();
            let mut rest = self.delivery.retained().from(vbucket, next).take_while(|(offset, _)| *offset < below);
            let next = loop {
                let Some((offset, stored)) = rest.next() else { break None };
                if bytes + messages.len() >= FRAME_BYTES {
                    break Some(offset);
                }
                messages.extend_from_slice(stored);
            };
            bytes += messages.len();
            let epoch = self.replicas.at(vbucket).as_ref().map(Replica::epoch).unwrap_or_default();
            frames.push(Values {
                vbucket: u32::from(vbucket.0),
                epoch: epoch.0,
                messages: messages.into(),
                is_last: next.is_none(),
            });
            session.note_values(vbucket, next);
        }
        if !frames.is_empty() {
            let seq = session.send(now, bytes, true, Ends::Nothing);
            let ping = to_follower::Frame::Ping(Ping { seq, values: frames });
            out.to_followers.push((id, encode_to_follower(ping).into()));
        }
    }

    /// Stores retained values that the leader sent separately, because they are older than this follower's log.
    ///
    /// # Errors
    /// The vbucket does not exist.
    pub(crate) fn handle_values(
        &mut self,
        leader: Member,
        values: Vec<Values>,
        out: &mut Outbox,
    ) -> Result<(), PeerError> {
        for Values { vbucket, epoch, messages, is_last } in values {
            let vbucket = vbucket_of(vbucket, self.config.vbuckets)?;
            if !self.follows_in(vbucket, leader, Epoch(epoch)) {
                continue;
            }
            self.retain(&messages, out);
            if is_last {
                self.from_leaders.lacks_values.remove(&vbucket);
            }
        }
        Ok(())
    }

    /// Drops the retained values of a vbucket. Called when this node discards its log of the vbucket.
    pub(crate) fn drop_values(&mut self, vbucket: VBucketId, out: &mut Outbox) {
        self.from_leaders.lacks_values.remove(&vbucket);
        self.publish(Mirror::DropRetained { vbucket }, out);
    }
}
