//! Sends retained values to followers. A key's retained value is its last committed message with the `retain` flag.
//!
//! Leaders and followers take the values from committed blocks, so all in-sync replicas hold the same values. A
//! follower that catches up cannot get values from blocks that the leader has evicted. The leader sends these values
//! separately, and the follower joins the ISR only after it has them. Meanwhile the follower already gets new blocks.
//! If a new block replaces or removes a value, the leader need not send the old value.

use broky_proto::data_v1::{Ping, Values, to_follower};
use broky_proto::replicate::encode_to_follower;
use broky_replication::link::{Ends, Lacking};

use super::{Leader, held};
use crate::ids::SessionId;
use crate::outbox::Outbox;

/// A frame has at most this many values, because the follower indexes them in one step.
const FRAME_VALUES_MAX: usize = 64;

impl Leader<'_> {
    /// Sends a follower the next retained values that it lacks, in one frame. Returns whether another frame can follow
    /// at once.
    pub(crate) fn send_values(&mut self, id: SessionId, out: &mut Outbox) -> bool {
        let now = self.now;
        let session = self.leading.session_mut(id);
        let Some(bytes_max) = session.catch_up_room() else { return false };
        let (mut frames, mut bytes) = (Vec::new(), 0);
        let mut values = 0;
        let lacking: Vec<_> = session.lacking().collect();
        for (vbucket, Lacking { next, below }) in lacking {
            if bytes >= bytes_max || values >= FRAME_VALUES_MAX {
                break;
            }
            let mut messages = Vec::new();
            let mut rest = self.retained.from(vbucket, next).take_while(|(offset, _)| *offset < below);
            let next = loop {
                let Some((offset, stored)) = rest.next() else { break None };
                if bytes + messages.len() >= bytes_max || values >= FRAME_VALUES_MAX {
                    break Some(offset);
                }
                messages.extend_from_slice(stored);
                values += 1;
            };
            bytes += messages.len();
            let epoch = held(&self.logs.replicas, vbucket).epoch();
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
            let ping = to_follower::Frame::Ping(Ping { seq, values: frames, ..Ping::default() });
            out.to_followers.push((id, encode_to_follower(ping).into()));
        }
        session.lacking().next().is_some() && session.catch_up_room().is_some()
    }
}
