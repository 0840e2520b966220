//! Gathers the gaps of one loss of replicas into one batch.
//!
//! After a restart of all nodes, each vbucket has a gap. These gaps come from several nodes, in several deliveries and
//! between new messages. So after the first gap of unknown size, the subscription holds its batches back. It moves their
//! gaps into one batch, which the application gets first.
//!
//! The gathering ends when each vbucket has its gap, when no such gap has come for [`QUIET`], or when the held
//! messages reach [`HELD_BYTES_MAX`].
//!
//! **Invariant:** the messages and gaps of each vbucket keep their order.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use rustc_hash::FxHashSet;
use tokio::time::{Instant, Sleep};

use super::{Batch, State, SubscribeError, Subscription};

/// How long the subscription waits for further gaps. When only some vbuckets are lost, the messages of the others are
/// late by this time.
const QUIET: Duration = Duration::from_secs(1);
/// The most bytes of messages that wait for the end of a gathering, plus one delivery.
const HELD_BYTES_MAX: usize = 16 << 20;

/// Checked batches that the application has not taken.
#[derive(Default)]
pub(super) struct Held {
    /// During a gathering, the first batch has all gaps and no messages.
    pub(super) batches: VecDeque<Batch>,
    gathering: Option<Gathering>,
}

struct Gathering {
    quiet: Pin<Box<Sleep>>,
    /// The vbuckets with a gap of unknown size.
    lost: FxHashSet<u16>,
    /// The vbuckets with held messages.
    delivered: FxHashSet<u16>,
    bytes: usize,
}

impl Held {
    /// Holds a batch, and begins or continues a gathering. The subscription reads `vbuckets` vbuckets.
    fn add(&mut self, mut batch: Batch, vbuckets: usize) {
        let mut gathering = self.gathering.take().unwrap_or_else(|| {
            let (bytes, spare) = (Bytes::new(), Arc::clone(&batch.spare));
            self.batches.push_back(Batch { bytes, entries: Vec::new(), gaps: Vec::new(), has_latest: false, spare });
            let quiet = Box::pin(tokio::time::sleep(QUIET));
            Gathering { quiet, lost: FxHashSet::default(), delivered: FxHashSet::default(), bytes: 0 }
        });
        if batch.gaps().any(|gap| gathering.delivered.contains(&gap.vbucket.0)) {
            return self.batches.push_back(batch);
        }
        let known = gathering.lost.len();
        gathering.lost.extend(batch.gaps().filter(|gap| gap.messages().is_none()).map(|gap| gap.vbucket.0));
        if gathering.lost.len() > known {
            gathering.quiet.as_mut().reset(Instant::now() + QUIET);
        }
        if let Some(first) = self.batches.front_mut() {
            first.gaps.append(&mut batch.gaps);
        }
        if !batch.is_empty() {
            gathering.delivered.extend(batch.messages().map(|message| message.vbucket().0));
            gathering.bytes += batch.bytes.len();
            self.batches.push_back(batch);
        }
        let is_over = gathering.lost.len() >= vbuckets
            || gathering.bytes >= HELD_BYTES_MAX
            || gathering.quiet.deadline() <= Instant::now();
        self.gathering = (!is_over).then_some(gathering);
    }
}

impl Subscription {
    /// The next batch for the application.
    pub(super) fn poll_gathered(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Batch, SubscribeError>>> {
        loop {
            if self.held.gathering.is_none()
                && let Some(batch) = self.held.batches.pop_front()
            {
                return Poll::Ready(Some(Ok(batch)));
            }
            match (self.poll_received(cx), &mut self.held.gathering) {
                (Poll::Ready(Some(Ok(batch))), _) => {
                    if let Some(batch) = self.hold_loss(batch) {
                        return Poll::Ready(Some(Ok(batch)));
                    }
                    continue;
                }
                (other, None) => return other,
                (Poll::Pending, Some(gathering)) => ready!(gathering.quiet.as_mut().poll(cx)),
                // The application gets the held batches before the error, and before the end.
                (Poll::Ready(Some(Err(error))), Some(_)) => self.state = State::Failed(error),
                (Poll::Ready(None), Some(_)) => {}
            }
            self.held.gathering = None;
        }
    }

    /// Holds a batch that begins or continues a gathering. Returns any other batch.
    pub(super) fn hold_loss(&mut self, batch: Batch) -> Option<Batch> {
        // A reconnect repeats the retained values, so none of them may wait here.
        let has_values = self.intake.awaits_latest || batch.has_latest;
        if self.held.gathering.is_none() && (has_values || batch.gaps().all(|gap| gap.messages().is_some())) {
            return Some(batch);
        }
        self.held.add(batch, self.intake.cursors.wanted().into_iter().filter(|is_wanted| *is_wanted).count());
        None
    }
}

#[cfg(test)]
#[path = "gather_tests.rs"]
mod tests;
