//! A subscriber that uses the Rust client and records everything it receives.
//!
//! When a node dies, the client library reconnects to another node by itself. The history records the subscription as
//! one session, even when the subscription moves between nodes. So the checker verifies the message order across nodes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broky_client::{Batch, Client, OnSlow, ResumeToken, Start, SubscribeError, SubscribeOptions, Subscription};
use broky_proto::id::{Epoch, Lineage, Offset, VBucketId};
use broky_proto::resume::decode_token;
use broky_ring::lineage::STRETCH_BITS;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::workload::{Stamp, checksum, hash64};
use crate::error::HarnessError;
use crate::history::{
    Advance, Close, CloseReason, Confirmed, Cursor, Deliver, Event, Gap, ReaderRole, SessionNumber, Start as Begins,
    Subscribe,
};
use crate::journal::Journal;

/// Name and options of a subscriber.
#[derive(Clone, Debug)]
pub(super) struct Profile {
    /// Name in the history, unique within a run.
    pub(super) name: String,
    /// Key patterns of the subscription.
    pub(super) patterns: Vec<String>,
    /// Whether the subscription starts at the oldest message. If not, the subscriber gets only new messages.
    pub(super) is_earliest: bool,
    /// The purpose of the subscriber. The history checker applies different rules to slow readers, and to final
    /// readers, which read the whole log after the faults.
    pub(super) role: ReaderRole,
    /// Pause after each delivery.
    pub(super) rest: Duration,
}

/// A running subscription.
#[derive(Debug)]
pub(super) struct Subscriber {
    profile: Profile,
    stop: watch::Sender<Option<CloseReason>>,
    seen: Arc<Mutex<Seen>>,
    task: JoinHandle<()>,
}

/// Progress of a subscriber: the next offset per vbucket, and the number of messages.
#[derive(Default, Debug)]
struct Seen {
    next: BTreeMap<u16, u64>,
    messages: u64,
}

impl Subscriber {
    /// Subscribes, and returns after the broker's confirmation.
    ///
    /// # Errors
    /// When no confirmation arrives within the client's own time limit.
    pub(super) async fn open(profile: Profile, client: Client, journal: Journal) -> Result<Self, HarnessError> {
        let (stop, stopped) = watch::channel(None);
        let seen = Arc::new(Mutex::new(Seen::default()));
        let reading = Reading { profile: profile.clone(), journal, seen: Arc::clone(&seen), session: 0 };
        let (reading, subscription) = reading.begin(&client).await?;
        let task = tokio::spawn(reading.run(client, subscription, stopped));
        Ok(Self { profile, stop, seen, task })
    }

    #[must_use]
    pub(super) fn profile(&self) -> &Profile {
        &self.profile
    }

    /// Waits until the subscriber has reached these offsets, given per vbucket. Returns `true` on success.
    ///
    /// Returns `false` when the subscriber gets no message for `patience`.
    pub(super) async fn until(&self, offsets: &BTreeMap<u16, u64>, patience: Duration) -> bool {
        let (mut known, mut since) = (self.lock().messages, Instant::now());
        loop {
            let has_all = offsets.iter().all(|(vbucket, next)| self.lock().next.get(vbucket) >= Some(next));
            if has_all || since.elapsed() > patience {
                return has_all;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            let messages = self.lock().messages;
            if messages != known {
                (known, since) = (messages, Instant::now());
            }
        }
    }

    /// Number of messages that the subscriber has received.
    pub(super) fn messages(&self) -> u64 {
        self.lock().messages
    }

    /// Ends the subscription, and records `reason` in the history.
    pub(super) async fn close(mut self, reason: CloseReason) {
        self.stop.send_replace(Some(reason));
        // Wait until the reading task has ended. The task notices the stop signal only between two deliveries.
        let _ = (&mut self.task).await;
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Reading {
    profile: Profile,
    journal: Journal,
    seen: Arc<Mutex<Seen>>,
    session: u32,
}

impl Reading {
    async fn begin(mut self, client: &Client) -> Result<(Self, Subscription), HarnessError> {
        let start = if self.profile.is_earliest { Start::Earliest } else { Start::Live };
        self.subscribe();
        let options = SubscribeOptions::new(self.profile.patterns.clone()).start(start).on_slow(OnSlow::DropOldest);
        let subscription = client.subscribe(options).await?;
        self.confirmed(subscription.resume_token());
        Ok((self, subscription))
    }

    async fn run(
        mut self,
        client: Client,
        mut subscription: Subscription,
        mut stopped: watch::Receiver<Option<CloseReason>>,
    ) {
        loop {
            let next = tokio::select! {
                biased;
                _ = stopped.wait_for(Option::is_some) => break,
                next = subscription.next_batch() => next,
            };
            match next {
                Some(Ok(batch)) => self.take(&batch),
                Some(Err(error)) => {
                    self.close(reason_of(&error));
                    self.subscribe();
                    // The client library reconnects by itself, so an error normally means that all nodes died and
                    // formed a new cluster. The new cluster rejects the old positions, so restart at the oldest
                    // message.
                    if subscription.restart(Start::Earliest).await.is_err() {
                        break;
                    }
                    self.confirmed(subscription.resume_token());
                }
                None => break,
            }
            if !self.profile.rest.is_zero() {
                tokio::time::sleep(self.profile.rest).await;
            }
        }
        self.advance(subscription.resume_token());
        let reason = stopped.borrow().unwrap_or(CloseReason::Refused);
        self.close(reason);
        self.journal.flush();
        drop(client);
    }

    fn subscribe(&mut self) {
        self.session += 1;
        let (reader, patterns) = (self.profile.name.clone(), self.profile.patterns.clone());
        let start = if self.profile.is_earliest || self.session > 1 { Begins::Earliest } else { Begins::Live };
        let (node, key_partitions, role) = (None, Vec::new(), self.profile.role);
        let session = SessionNumber(self.session);
        let subscribe = Subscribe { reader, session, node, patterns, key_partitions, start, role };
        self.journal.note(Event::Subscribe(subscribe));
    }

    fn confirmed(&self, token: Option<ResumeToken>) {
        let cluster = token.as_ref().and_then(ResumeToken::cluster_id).map(|id| id.to_string()).unwrap_or_default();
        let (reader, session, map_version) = (self.profile.name.clone(), SessionNumber(self.session), None);
        let cursors = cursors(token);
        self.lock().next.extend(cursors.iter().map(|cursor| (cursor.vbucket.0, cursor.offset.0)));
        self.journal.note(Event::Confirmed(Confirmed { reader, session, cluster, map_version, cursors }));
    }

    fn take(&self, batch: &Batch) {
        let reader = Cow::from(self.profile.name.as_str());
        let session = SessionNumber(self.session);
        let mut seen = self.lock();
        for gap in batch.gaps() {
            let broky_client::Gap { vbucket, lineage, from, to, .. } = *gap;
            let reason = gap.reason.into();
            let gap = Gap { reader: reader.clone(), session, vbucket, lineage, from, to, reason };
            self.journal.note(Event::Gap(gap));
            let next = seen.next.entry(vbucket.0).or_default();
            *next = to.0.max(*next);
        }
        for message in batch.messages() {
            let stamp = Stamp::of(message.payload());
            let (vbucket, offset) = (message.vbucket(), message.offset());
            self.journal.note(Event::Deliver(Deliver {
                reader: reader.clone(),
                session,
                vbucket,
                lineage: Lineage(offset.0 >> STRETCH_BITS),
                epoch: message.epoch(),
                offset,
                hw: None,
                producer: stamp.map(|stamp| stamp.producer),
                sequence: stamp.map(|stamp| stamp.sequence),
                crc32: checksum(message.key_partition(), message.key(), message.payload()),
                hash64: hash64(message.payload()),
            }));
            seen.next.insert(vbucket.0, offset.0 + 1);
            seen.messages += 1;
        }
    }

    /// Records the reader's position. The position of a filtered reader can be beyond the last message that it got,
    /// because the reader skips messages that do not match.
    fn advance(&self, token: Option<ResumeToken>) {
        let reader = Cow::from(self.profile.name.as_str());
        let session = SessionNumber(self.session);
        for Cursor { vbucket, lineage, epoch, offset } in cursors(token) {
            let advance = Advance { reader: reader.clone(), session, vbucket, lineage, epoch, offset };
            self.journal.note(Event::Advance(advance));
        }
    }

    fn close(&self, reason: CloseReason) {
        let (reader, session) = (self.profile.name.clone(), SessionNumber(self.session));
        self.journal.note(Event::Close(Close { reader, session, reason }));
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The positions in a resume token.
fn cursors(token: Option<ResumeToken>) -> Vec<Cursor> {
    let resume = token.and_then(|token| decode_token(token.as_bytes()).ok()).unwrap_or_default();
    let cursor = |cursor: &broky_proto::v1::Cursor| Cursor {
        vbucket: VBucketId(u16::try_from(cursor.vbucket).unwrap_or(u16::MAX)),
        lineage: Lineage(cursor.lineage),
        epoch: Epoch(cursor.epoch),
        offset: Offset(cursor.offset),
    };
    resume.cursors.iter().map(cursor).collect()
}

fn reason_of(error: &SubscribeError) -> CloseReason {
    match error {
        SubscribeError::ForeignCluster(_) => CloseReason::ForeignCluster,
        SubscribeError::SlowSubscriber(_) => CloseReason::SlowSubscriber,
        SubscribeError::Connect(_) | SubscribeError::Open(_) => CloseReason::Broken,
        SubscribeError::Options(_)
        | SubscribeError::BadPattern(_)
        | SubscribeError::PositionAhead(_)
        | SubscribeError::Refused { .. }
        | SubscribeError::Corrupted { .. }
        | SubscribeError::InvalidDelivery(_) => CloseReason::Refused,
    }
}
