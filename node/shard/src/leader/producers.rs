//! Sends a follower the producers and retry keys that it lacks, at the end of its catch-up.
//!
//! A vbucket can remember millions. A follower that was in sync lacks only those of the newest messages, so a failover sends
//! few. Another follower gets them in parts, within the window of its link and its own room. Its vbucket stays behind until the rest fits one part.
//!
//! **Invariant:** a part names no message that the follower lacks. Otherwise it could lead, and take a lost message for stored.

use broky_proto::data_v1::{Synced, SyncedVBucket, to_follower};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::replicate::encode_to_follower;
use broky_proto::time::Timestamp;
use broky_replication::link::{Ends, Session, Stage, Turn};
use prost::Message as _;

use super::{Leader, held};
use crate::ids::SessionId;
use crate::logs::producers::encode_part;
use crate::outbox::Outbox;

/// The leader sends the deduplication state of its vbuckets in frames of about this size: 1 MiB.
const SYNCED_BYTES: usize = 1 << 20;
/// The state of a vbucket with at most so many entries never waits for the window of the link.
const FEW_ENTRIES: usize = 256;
/// A follower of 0.7.0 takes one part, and keeps about so many entries.
const OLDER_ENTRIES_MAX: usize = 32 << 10;

/// The deduplication state of some vbuckets, collected for one frame.
#[derive(Default)]
pub(super) struct SyncedChunk {
    vbuckets: Vec<SyncedVBucket>,
    bytes: usize,
}

impl SyncedChunk {
    /// Sends the collected deduplication state, if there is any.
    ///
    /// Send no other frame on the link between [`Leader::add_rest`] and this call. The caller has already stored the link's
    /// next frame number in [`Stage::Live`], as the number of the frame with this state. Another frame would take that number.
    pub(super) fn send(&mut self, session: &mut Session, id: SessionId, now: Timestamp, out: &mut Outbox) {
        let Self { vbuckets, bytes } = std::mem::take(self);
        if !vbuckets.is_empty() {
            let seq = session.send(now, bytes, true, Ends::Nothing);
            let frame = to_follower::Frame::Synced(Synced { seq, vbuckets });
            out.to_followers.push((id, encode_to_follower(frame).into()));
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= SYNCED_BYTES
    }

    fn add(&mut self, vbucket: SyncedVBucket) {
        self.bytes += vbucket.encoded_len();
        self.vbuckets.push(vbucket);
    }
}

impl Leader<'_> {
    /// Among the vbuckets whose catch-up is about to end, finds those whose state is too large for now. Sends a part of it, and
    /// lets them wait for the next pass.
    pub(super) fn send_large_states(&mut self, id: SessionId, turn: Turn, out: &mut Outbox) {
        let part_entries = self.config.memory.retries().part_entries;
        let has_room = !self.leading.is_short_of_retry_room(id);
        let session = self.leading.session_mut(id);
        let mut room_entries = if has_room && session.catch_up_room().is_some() { part_entries } else { 0 };
        let mut parts = SyncedChunk::default();
        for (vbucket, stage) in session.stages().collect::<Vec<_>>() {
            let Stage::Behind { begun, next, turn: of } = stage else { continue };
            let Some(&from) = session.lacks_producers_from.get(&vbucket).filter(|_| of == turn) else { continue };
            let replica = held(&self.logs.replicas, vbucket);
            let (dedup, is_awaited) =
                (replica.dedup(), replica.leader().is_some_and(|it| it.counts_on(session.member)));
            if room_entries == 0 && dedup.len() > FEW_ENTRIES && !is_awaited {
                session.set_stage(vbucket, Stage::Behind { begun, next, turn: Turn::Waits });
                continue;
            }
            room_entries = room_entries.saturating_sub(dedup.len());
            // The follower commits up to this offset. So a later restart of its log keeps the part.
            let committed = replica.log().high_watermark().min(next);
            let Some(offsets) = dedup.next_part(from, part_entries).filter(|offsets| offsets.end <= committed) else {
                continue;
            };
            session.lacks_producers_from.insert(vbucket, offsets.end);
            session.set_stage(vbucket, Stage::Behind { begun, next, turn: Turn::Waits });
            let (vbucket, epoch) = (vbucket.0.into(), replica.epoch().0);
            parts.add(SyncedVBucket {
                vbucket,
                epoch,
                high_watermark: committed.0,
                is_partial: true,
                ..encode_part(dedup.part(offsets))
            });
            if parts.is_full() {
                parts.send(session, id, self.now, out);
            }
        }
        parts.send(session, id, self.now, out);
    }

    /// Adds the last part of a vbucket's state to a frame.
    pub(super) fn add_rest(&mut self, id: SessionId, vbucket: VBucketId, synced: &mut SyncedChunk) {
        let replica = held(&self.logs.replicas, vbucket);
        let from: Option<Offset> = self.leading.session_mut(id).lacks_producers_from.remove(&vbucket);
        let from = from.unwrap_or_else(|| replica.dedup().start_of_newest(OLDER_ENTRIES_MAX));
        synced.add(SyncedVBucket {
            vbucket: vbucket.0.into(),
            epoch: replica.epoch().0,
            high_watermark: replica.log().high_watermark().0,
            ..encode_part(replica.dedup().rest(from))
        });
    }
}
