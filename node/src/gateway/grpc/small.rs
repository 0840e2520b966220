//! Pads small HTTP/2 frames, so that a slow client does not close its connection.
//!
//! Many clients use h2, the HTTP/2 library of hyper and tonic. It treats many small frames as an attack. Each frame of
//! n < 256 bytes adds a *penalty* of 256 - n until the application reads the frame. When the total exceeds half of the
//! connection's flow-control window, h2 closes the connection. A paused subscriber of tiny messages would reach that
//! limit before flow control stops the node.
//!
//! The node cannot track the penalty, because h2 reports its progress only after half of the window was read. So the
//! node assumes that all frames stay unread. It sends small frames unchanged until their penalties reach
//! `ALLOWANCE_BYTES`, which is half of the lowest limit that h2 uses.
//!
//! The node pads each further small frame to 255 bytes, for a penalty of only 1. Unread frames then fill the client's
//! window long before the penalty reaches the limit, and flow control stops the node.
//!
//! Source: `proto/streams/counts.rs` of h2 0.4.20.

use std::sync::Arc;

use broky_proto::frame;
use bytes::Bytes;

use crate::threads::Cell;

/// Small frames are padded to this size, at which their penalty is only 1. A frame of 256 bytes would have no penalty,
/// but is slower to send: h2 writes each such frame with a separate system call.
const FILLED_BYTES: usize = 255;
/// The penalty that a connection may accumulate before the node starts to pad its small frames. The node counts the
/// bytes by which each frame is shorter than `FILLED_BYTES`: a frame of 55 bytes counts as 200.
///
/// The value is half of the lowest penalty at which h2 closes a connection.
const ALLOWANCE_BYTES: usize = 12_800;

/// Pads the small frames of one connection, after the connection has used up [`ALLOWANCE_BYTES`]. The default pads nothing,
/// as the plain framing needs.
#[derive(Clone, Debug, Default)]
pub(crate) struct SmallFrames {
    counted_bytes: Option<Arc<Cell<usize>>>,
}

impl SmallFrames {
    pub(crate) fn of_http2() -> Self {
        Self { counted_bytes: Some(Arc::default()) }
    }

    /// Whether the connection has a cost for each small frame.
    pub(crate) fn are_costly(&self) -> bool {
        self.counted_bytes.is_some()
    }

    /// Returns the frame to send. That is `frame`, padded when necessary. `frame` must hold whole gRPC messages.
    #[inline]
    pub(crate) fn fill_up(&self, frame: Bytes) -> Bytes {
        let Some(counted_bytes) = &self.counted_bytes else { return frame };
        let missing = FILLED_BYTES.saturating_sub(frame.len());
        let counted = counted_bytes.get() + missing;
        if missing == 0 || counted <= ALLOWANCE_BYTES {
            counted_bytes.set(counted);
            return frame;
        }
        frame::fill_up(frame, FILLED_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::v1::{Delivery, Heartbeat};

    use super::*;

    #[test]
    fn small_frames_are_padded_after_the_allowance() {
        let frames = SmallFrames::of_http2();
        let heartbeat =
            frame::encode(&Delivery { heartbeat: Some(Heartbeat { map_version: 3 }), ..Delivery::default() });
        let counted = |frame: Bytes| 256_usize.saturating_sub(frame.len());
        assert_eq!(frames.fill_up(heartbeat.clone()), heartbeat, "a few go out as they are");
        let sum = (0..1_000).map(|_| counted(frames.fill_up(heartbeat.clone()))).sum::<usize>();
        assert!(sum <= 12_800 + 2 * 1_000, "{sum}");
    }

    #[test]
    fn long_frames_are_not_copied() {
        let frames = SmallFrames { counted_bytes: Some(Arc::new(Cell::new(ALLOWANCE_BYTES))) };
        let frame = Bytes::from(vec![0; FILLED_BYTES]);
        assert_eq!(frames.fill_up(frame.clone()).as_ptr(), frame.as_ptr());
    }
}
