//! Charges each response body until its transport has sent it.
//!
//! A transport gets no other type of body, so no route can queue an answer without a charge. A route only decides whether to
//! refuse a large answer before it builds that ([`Account::check`](crate::memory::account::Account::check)).
//!
//! HTTP/2 queues up to 256 KiB for each stream. So while answers crowd the account, a body waits until its earlier frames are sent.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};

use crate::memory::account::{COVERED_BYTES, copied_bytes, keep_with};
use crate::memory::unsent::{Debt, Unsent};

/// A response body whose frames have charges.
pub(super) struct Metered<B> {
    body: B,
    unsent: Arc<Unsent>,
    /// Whether the frames are those of a subscription, of which only the copies count.
    shares_blocks: bool,
    /// The small frames since the latest charge. The next charge includes them.
    uncharged_bytes: usize,
    /// `None` before the first charge.
    queued: Option<Arc<Queued>>,
}

/// The charged frames of one body that the transport holds.
#[derive(Default)]
struct Queued {
    frames: AtomicUsize,
    sent: AtomicWaker,
}

/// Lives as long as a charged frame.
struct Receipt {
    _debt: Debt,
    queued: Arc<Queued>,
}

impl<B> Metered<B> {
    pub(super) fn new(body: B, unsent: Arc<Unsent>) -> Self {
        Self { body, unsent, shares_blocks: false, uncharged_bytes: 0, queued: None }
    }

    pub(super) fn sharing_blocks(self, shares_blocks: bool) -> Self {
        Self { shares_blocks, ..self }
    }

    #[inline]
    fn charge(&mut self, frame: Bytes) -> Bytes {
        self.uncharged_bytes += if self.shares_blocks { copied_bytes(&frame) } else { frame.len() };
        if self.uncharged_bytes <= COVERED_BYTES {
            return frame;
        }
        let debt = self.unsent.owe(std::mem::take(&mut self.uncharged_bytes));
        let queued = self.queued.get_or_insert_default().clone();
        queued.frames.fetch_add(1, Relaxed);
        keep_with(frame, Receipt { _debt: debt, queued })
    }

    #[inline]
    fn must_wait(&self, cx: &Context<'_>) -> bool {
        let Some(queued) = &self.queued else { return false };
        if queued.frames.load(Relaxed) == 0 || self.unsent.account().crowding().is_none() {
            return false;
        }
        queued.sent.register(cx.waker());
        queued.frames.load(Acquire) > 0
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Metered<B> {
    type Data = Bytes;
    type Error = B::Error;

    #[inline]
    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        if this.must_wait(cx) {
            return Poll::Pending;
        }
        let mut next = ready!(Pin::new(&mut this.body).poll_frame(cx));
        if let Some(Ok(frame)) = &mut next
            && let Some(data) = frame.data_mut()
        {
            *data = this.charge(std::mem::take(data));
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        self.queued.frames.fetch_sub(1, Release);
        self.queued.sent.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{FutureExt as _, stream};
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;
    use crate::memory::account::{Account, Purpose};

    fn endless(
        account: &Arc<Account>,
        frame_bytes: usize,
    ) -> Metered<impl Body<Data = Bytes, Error = Infallible> + use<>> {
        let frames = stream::repeat_with(move || Ok(Frame::data(Bytes::from(vec![0; frame_bytes]))));
        Metered::new(StreamBody::new(frames), Unsent::new(account.clone()))
    }

    #[test]
    fn queued_frames_count_whatever_their_size() {
        for frame_bytes in [10, 1_000, 100_000] {
            let account = Account::new(0, 80 << 20, Arc::default());
            let mut body = endless(&account, frame_bytes);
            let queued: Vec<_> = (0..1_000_000 / frame_bytes).map(|_| body.frame().now_or_never().unwrap()).collect();
            assert!((1_000_000 - COVERED_BYTES..=1_000_000).contains(&account.connection_bytes()), "{frame_bytes}");
            drop(queued);
            assert_eq!(account.connection_bytes(), 0);
        }
    }

    #[tokio::test]
    async fn body_waits_for_its_earlier_frames_while_answers_crowd_the_account() {
        let account = Account::new(0, 80 << 20, Arc::default());
        let _others = account.force(Purpose::Answer, 50 << 20);
        let mut body = endless(&account, 10_000);
        let first = body.frame().await;
        let second = tokio::spawn(async move { body.frame().await.is_some() });
        tokio::task::yield_now().await;
        assert!(!second.is_finished());
        drop(first);
        assert!(tokio::time::timeout(std::time::Duration::from_secs(60), second).await.unwrap().unwrap());
    }
}
