//! Pads small HTTP/2 frames, so that a client can leave many of them unread.
//!
//! h2, the HTTP/2 library of hyper and tonic, treats many small frames as an attack. Each unread frame of n < 256 bytes
//! adds a *penalty* of 256 - n. When the total penalty exceeds half of the connection's window, h2 closes the
//! connection. So a paused subscriber of tiny messages would lose its connection before flow control stops the node.
//! The node cannot see how many frames are unread, because h2 sends a window update only after half of the window was
//! read.
//!
//! Therefore a connection sends small frames unchanged only until their penalties reach half of h2's smallest limit.
//! Each further small frame is padded to 255 bytes, so its penalty is only 1. Unread frames then fill the client's
//! window long before the penalty reaches the limit, and flow control stops the node.
//!
//! Source: `proto/streams/counts.rs` of h2 0.4.20.

use std::cell::Cell;
use std::rc::Rc;

use broky_proto::frame;
use bytes::Bytes;

/// Small frames are padded to this size. The client's HTTP/2 library, h2, counts a penalty of 256 - n for each unread
/// frame of n < 256 bytes. A padded frame thus costs only 1. More padding would be slower, because h2 writes each
/// longer frame with a separate system call.
const FILLED_BYTES: usize = 255;
/// Total bytes of padding that a connection may omit before it starts to pad small frames. For example, an unpadded
/// frame of 55 bytes uses 200.
///
/// The client's HTTP/2 library, h2, keeps about the same count for unread frames. It may close the connection when its
/// count reaches twice this number.
const ALLOWANCE_BYTES: usize = 12_800;

/// Pads the small frames of one connection, after the connection has used up [`ALLOWANCE_BYTES`].
#[derive(Clone, Debug, Default)]
pub(crate) struct SmallFrames {
    counted_bytes: Rc<Cell<usize>>,
}

impl SmallFrames {
    /// Returns the frame to send. That is `frame`, padded when necessary. `frame` must hold whole gRPC messages.
    #[inline]
    pub(crate) fn fill_up(&self, frame: Bytes) -> Bytes {
        let missing = FILLED_BYTES.saturating_sub(frame.len());
        let counted = self.counted_bytes.get() + missing;
        if missing == 0 || counted <= ALLOWANCE_BYTES {
            self.counted_bytes.set(counted);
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
        let frames = SmallFrames::default();
        let heartbeat =
            frame::encode(&Delivery { heartbeat: Some(Heartbeat { map_version: 3 }), ..Delivery::default() });
        let counted = |frame: Bytes| 256_usize.saturating_sub(frame.len());
        assert_eq!(frames.fill_up(heartbeat.clone()), heartbeat, "a few go out as they are");
        let sum = (0..1_000).map(|_| counted(frames.fill_up(heartbeat.clone()))).sum::<usize>();
        assert!(sum <= 12_800 + 2 * 1_000, "{sum}");
    }

    #[test]
    fn long_frames_are_not_copied() {
        let frames = SmallFrames { counted_bytes: Rc::new(Cell::new(ALLOWANCE_BYTES)) };
        let frame = Bytes::from(vec![0; FILLED_BYTES]);
        assert_eq!(frames.fill_up(frame.clone()).as_ptr(), frame.as_ptr());
    }
}
