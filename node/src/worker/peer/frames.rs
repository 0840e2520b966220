//! The queue of frames that wait to be sent to another node.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use atomic_refcell::AtomicRefCell;
use broky_shard::{Frame, Part};
use bytes::buf::Chain;
use bytes::{Buf as _, Bytes};
use http_body::Body;

use super::consume::MemberBody;
use super::relay_bodies::{HistoryBody, RelayBody};

/// The header and the block of one frame, chained so that the block is not copied.
pub(super) type FrameBuf = Chain<Bytes, Bytes>;

enum Queued {
    Frame(Frame),
    /// It shares the bytes of its request until the transport takes it. A failover forwards all waiting pushes in one step.
    Part(Part),
}

#[derive(Default)]
struct Queue {
    frames: VecDeque<Queued>,
    /// The transport's task, when it waits for the next frame.
    waker: Option<Waker>,
    /// The task that waits until the queue is shorter. It wakes when the transport takes a frame.
    room_waker: Option<Waker>,
    is_closed: bool,
    /// Whether the transport has taken at least one frame.
    has_given: bool,
}

/// The frames that wait to be sent on one stream to another node. The shard limits the unacknowledged frames, and
/// thereby the length of this queue.
#[derive(Clone, Default)]
pub(crate) struct FrameQueue(Arc<AtomicRefCell<Queue>>);

impl FrameQueue {
    pub(crate) fn push(&self, frame: Frame) {
        self.push_queued(Queued::Frame(frame));
    }

    pub(crate) fn push_part(&self, part: Part) {
        self.push_queued(Queued::Part(part));
    }

    fn push_queued(&self, frame: Queued) {
        let mut queue = self.0.borrow_mut();
        queue.frames.push_back(frame);
        if let Some(waker) = queue.waker.take() {
            waker.wake();
        }
    }

    /// Waits until fewer than `frames` frames are in the queue.
    pub(crate) async fn until_shorter_than(&self, frames: usize) {
        std::future::poll_fn(|cx| {
            let mut queue = self.0.borrow_mut();
            if queue.frames.len() < frames {
                return Poll::Ready(());
            }
            queue.room_waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Ends the stream after the frames that are already in the queue.
    pub(crate) fn close(&self) {
        let mut queue = self.0.borrow_mut();
        queue.is_closed = true;
        if let Some(waker) = queue.waker.take() {
            waker.wake();
        }
    }

    /// Ends the stream and drops the frames that the transport has not taken yet.
    pub(crate) fn abandon(&self) {
        self.0.borrow_mut().frames.clear();
        self.close();
    }

    /// Whether the transport has taken any frame. If so, the peer may have received it.
    pub(crate) fn has_given(&self) -> bool {
        self.0.borrow().has_given
    }

    /// The frames of this queue as an HTTP body.
    pub(crate) fn frames(&self) -> Frames {
        Frames::Queue(self.clone())
    }

    fn poll_next(&self, cx: &Context<'_>) -> Poll<Option<Frame>> {
        let mut queue = self.0.borrow_mut();
        match queue.frames.pop_front() {
            Some(frame) => {
                queue.has_given = true;
                if let Some(waker) = queue.room_waker.take() {
                    waker.wake();
                }
                Poll::Ready(Some(match frame {
                    Queued::Frame(frame) => frame,
                    Queued::Part(part) => part.encode().into(),
                }))
            }
            None if queue.is_closed => Poll::Ready(None),
            None => {
                queue.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// The HTTP body that carries frames to another node. The variant `Queue` sends frames that the worker has queued in
/// advance. The other variants create each frame only when the transport can send it.
pub(crate) enum Frames {
    Queue(FrameQueue),
    Relay(Box<RelayBody>),
    History(Box<HistoryBody>),
    Consume(Box<MemberBody>),
}

impl Body for Frames {
    type Data = FrameBuf;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<FrameBuf>, Infallible>>> {
        let next = ready!(match self.get_mut() {
            Self::Queue(queue) => queue.poll_next(cx),
            Self::Relay(body) => body.poll_next(cx),
            Self::History(body) => body.poll_next(cx),
            Self::Consume(body) => body.poll_next(cx),
        });
        Poll::Ready(next.map(|Frame { head, body }| Ok(http_body::Frame::data(head.chain(body)))))
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use broky_proto::frame::PREFIX_LEN;
    use broky_proto::{forward, v1, wire};
    use broky_shard::{PartId, Target};
    use prost::Message as _;

    use super::*;

    #[test]
    fn part_is_copied_only_when_the_transport_takes_it() {
        let messages = vec![v1::Message { key: "a".into(), ..v1::Message::default() }];
        let request = Bytes::from(v1::PushRequest { messages, ..v1::PushRequest::default() }.encode_to_vec());
        let push = Arc::new(wire::scan_push(&request, 100).unwrap());
        let queue = FrameQueue::default();
        queue.push_part(Part { id: PartId(7), to: Target::Local, request: request.clone(), push });
        assert!(!request.is_unique());
        let Poll::Ready(Some(frame)) = queue.poll_next(&Context::from_waker(Waker::noop())) else { panic!("no frame") };
        assert!(request.is_unique());
        let framed = Bytes::from([frame.head, frame.body].concat());
        let (id, _, push) = forward::decode(framed.slice(PREFIX_LEN..)).unwrap();
        assert_eq!((id, push.entries.len()), (7, 1));
    }

    #[test]
    fn frame_is_read_in_any_steps() {
        for step in 1..=7 {
            let mut frame: FrameBuf = Bytes::from_static(b"abc").chain(Bytes::from_static(b"defg"));
            let mut read = Vec::new();
            while frame.has_remaining() {
                let count = step.min(frame.chunk().len());
                read.extend_from_slice(&frame.chunk()[..count]);
                frame.advance(count);
            }
            assert_eq!(read, b"abcdefg");
        }
    }

    #[test]
    fn frame_is_handed_over_in_two_pieces() {
        let frame: FrameBuf = Bytes::from_static(b"abc").chain(Bytes::from_static(b"defg"));
        let mut slices = [IoSlice::new(&[]); 4];
        assert_eq!(frame.chunks_vectored(&mut slices), 2);
        assert_eq!((&*slices[0], &*slices[1]), (&b"abc"[..], &b"defg"[..]));
    }
}
