//! Lets the calls of a worker decode their costly requests and answers one at a time.
//!
//! A message with very many headers takes dozens of milliseconds, and so does a push of very many messages. When a crowd makes such
//! calls at once, all their tasks are ready together, and a light client would wait behind them all. Even between two of them, it
//! advances only by one step. So a crowd gets half of the worker's time, and at most half of the cores at any moment.

use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use broky_proto::wire::delimited_fields;
use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::{Mutex, Semaphore, oneshot};

use crate::platform::CORES;
use crate::threads::{give_way, spawn};

/// A list of more elements is costly.
pub(crate) const QUICK_ELEMENTS_MAX: usize = 8 << 10;
/// More waiting calls are a crowd.
const FEW_CALLS_MAX: usize = 16;
/// Longer turns count as a crowd too. A node that is short of memory admits few calls at once, and others follow them.
pub(super) const QUICK_TURN_MAX: Duration = Duration::from_millis(20);
/// The next turn begins when a caller has not begun its own within this time.
const START_MAX: Duration = Duration::from_millis(50);

/// A worker needs one of these cores for each call of a crowd. Otherwise all workers could be busy at once, and slow each other down.
static CORES_FOR_CROWDS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(CORES.div_ceil(2)));

/// The queue of one worker, with the length of its latest turn.
#[derive(Default)]
pub(crate) struct Decoding(Arc<Mutex<Duration>>);

/// Returns its bytes when the caller may decode them. The other ready tasks run meanwhile.
pub(crate) struct Turn {
    bytes: Bytes,
    /// Brings the channel on which the caller reports the start of its work.
    begin: oneshot::Receiver<oneshot::Sender<Instant>>,
}

/// Whether an encoded message needs a [`Turn`]. Its lists lie at most `depth` levels below it.
#[inline]
pub(crate) fn is_costly(message: &[u8], depth: usize) -> bool {
    message.len() > 2 * QUICK_ELEMENTS_MAX && has_long_list(message, depth)
}

fn has_long_list(message: &[u8], depth: usize) -> bool {
    let mut fields = delimited_fields(message).enumerate();
    fields.any(|(index, (_, inner))| index == QUICK_ELEMENTS_MAX || depth > 0 && is_costly(inner, depth - 1))
}

impl Decoding {
    /// The bytes need a charge, because a crowd can wait here.
    pub(crate) fn turn_for(&self, bytes: Bytes) -> Turn {
        let (sender, begin) = oneshot::channel();
        let queue = self.0.clone();
        // A task of its own holds the lock, because a full transport stops polling the caller.
        spawn(async move {
            let mut latest = queue.lock().await;
            let is_crowd = Arc::strong_count(&queue) > FEW_CALLS_MAX;
            let needs_core = (is_crowd || *latest > QUICK_TURN_MAX) && !sender.is_closed();
            let core = if needs_core { CORES_FOR_CROWDS.acquire().await.ok() } else { None };
            give_way().await;
            let Some(length) = grant(sender).await else { return };
            drop(core);
            *latest = length;
            if is_crowd || length > QUICK_TURN_MAX {
                tokio::time::sleep(length).await;
            }
        });
        Turn { bytes, begin }
    }
}

/// Lets the caller decode, and returns the time that it has taken. `None` when it has ended, or does not run now.
async fn grant(caller: oneshot::Sender<oneshot::Sender<Instant>>) -> Option<Duration> {
    let (report, begun) = oneshot::channel();
    caller.send(report).ok()?;
    // A worker runs one task at a time, so this one continues only after the caller's work.
    let begun = tokio::time::timeout(START_MAX, begun).await.ok()?.ok()?;
    Some(begun.elapsed())
}

impl Future for Turn {
    type Output = Bytes;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Bytes> {
        // The first channel fails only when the node stops, and the second one after `START_MAX`.
        if let Ok(report) = ready!(self.begin.poll_unpin(cx)) {
            let _ = report.send(Instant::now());
        }
        Poll::Ready(std::mem::take(&mut self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::v1::{Message, PushRequest};
    use prost::Message as _;

    use super::*;

    #[test]
    fn only_long_lists_are_costly() {
        let costs = |messages| {
            let request = PushRequest { messages, ..PushRequest::default() }.encode_to_vec();
            [0, 1].map(|depth| is_costly(&request, depth))
        };
        let headers = (0..10_000).map(|number| (number.to_string(), Bytes::new())).collect();
        let large = Message { payload: b"\n\0".repeat(100_000).into(), ..Message::default() };
        assert_eq!(costs(vec![large; 3]), [false, false]);
        assert_eq!(costs(vec![Message { headers, ..Message::default() }]), [false, true]);
        assert_eq!(costs(vec![Message::default(); 10_000]), [true, true]);
    }
}
