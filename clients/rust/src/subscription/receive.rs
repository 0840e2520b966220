//! The stream of a subscription: opens it, reads its deliveries, and opens another stream after a break.

use std::sync::Arc;
use std::task::{Context, Poll};

use broky_proto::frame::encode;
use broky_proto::v1::{self, ErrorCode};
use bytes::Bytes;

use super::opener::Freshness;
use super::progress::Taken;
use super::{Batch, Left, OnSlow, Start, State, SubscribeError, Subscription, Upstream};
use crate::stream::{Call, Opened, Opening};
use crate::timeout::TIMEOUT_MAX;
use crate::transport::{CallError, Dialing, Method, RequestBody};

/// The call that opens a subscription's stream.
struct Subscribe {
    upstream: Arc<Upstream>,
    /// The first request, encoded once for all attempts. With its cursors, it is large.
    open: Bytes,
    /// The node to prefer.
    leader: Option<Arc<str>>,
    dialing: Dialing,
}

impl Call for Subscribe {
    fn method(&self) -> Method {
        Method::Subscribe
    }

    fn begin(&self) -> RequestBody {
        RequestBody::Stream(Box::new(self.upstream.begin(self.open.clone())))
    }

    fn wanted(&self) -> Option<Arc<str>> {
        self.leader.clone()
    }

    fn dialing(&self) -> Dialing {
        self.dialing
    }
}

impl Subscription {
    /// Opens the subscription's first stream, at the position `options.start`.
    pub(super) async fn open_first(&mut self) -> Result<(), SubscribeError> {
        if let Start::Resume(token) = &self.options.start
            && !self.intake.awaits_latest
        {
            self.intake.cursors.restore(&token.resume).map_err(|error| SubscribeError::Options(error.to_string()))?;
        }
        if self.shared.pool.has_zone() || self.partition_at_leader().is_some() {
            self.shared.feed.first_map().await;
        }
        if let Some(leader) = self.leader() {
            self.shared.pool.reach(self.dialing, &leader).await;
        }
        let opened = self.opening().open_first().await?;
        self.handle_opened(opened)?;
        let first = self.left.take().and_then(|left| self.hold_loss(left.batch));
        self.left = first.map(|batch| Left { batch, gap: 0, message: 0 });
        Ok(())
    }

    /// The key_partition of a subscription that has only one. Its leader delivers one hop sooner than any other node. A zone
    /// and `stale` both ask for another choice.
    fn partition_at_leader(&self) -> Option<&Bytes> {
        let [key_partition] = self.options.key_partitions.as_slice() else { return None };
        (!self.shared.pool.has_zone() && self.freshness != Freshness::Stale).then_some(key_partition)
    }

    /// The address of the leader of that key_partition.
    fn leader(&self) -> Option<Arc<str>> {
        let key_partition = self.partition_at_leader()?;
        // A lone node is the leader anyway, and the application may know it by a better address.
        let map = self.shared.feed.subscribe().borrow().clone().filter(|map| map.nodes.len() > 1)?;
        let (leader, _) = map.leader(map.vbucket_of(key_partition, b""))?;
        Some(leader.address.as_str().into())
    }

    fn opening(&self) -> Opening<Subscribe> {
        let mut start = match self.intake.awaits_latest {
            // The subscription starts with the retained values, and has not received all of them. Until it has, there
            // is no position to resume at. So the new stream requests all retained values.
            true => v1::Start { start: Some(v1::start::Start::Latest(self.latest)) },
            false => self.intake.cursors.start(self.options.start.to_proto()),
        };
        if let Some(v1::start::Start::Resume(resume)) = &mut start.start {
            resume.pack();
        }
        let client_id = self.shared.positions.client_id;
        let until = self.until.as_ref().map(|until| until.resume.cursors.clone()).unwrap_or_default();
        let current = self.freshness == Freshness::Current;
        let stale = self.freshness == Freshness::Stale;
        let open =
            v1::Open { name: self.name.clone(), until, current, stale, client_id, ..self.options.to_open(start) };
        let open = encode(&v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Open(open)) });
        let leader = self.leader().filter(|leader| self.shared.pool.is_connected(self.dialing, leader));
        Opening {
            shared: Arc::clone(&self.shared),
            call: Subscribe { upstream: Arc::clone(&self.upstream), open, leader, dialing: self.dialing },
            silence_timeout: self.options.silence_timeout.min(TIMEOUT_MAX),
            backoff: self.reconnects.backoff,
            last_failure: self.reconnects.last_failure.clone(),
        }
    }

    /// Starts to read from a new stream. Also handles the first delivery, which the node sent to confirm the stream.
    fn handle_opened(&mut self, opened: Opened) -> Result<(), SubscribeError> {
        if self.intake.awaits_latest {
            self.intake.cursors.clear();
        }
        self.intake.handle_open();
        self.taken = 0;
        self.taken_from_stream = Taken::default();
        self.reconnects.backoff = opened.backoff;
        self.reconnects.last_failure.set(None);
        let taken = self.intake.handle_delivery(opened.first)?;
        self.left = taken.batch.map(|batch| Left { batch, gap: 0, message: 0 });
        self.state = match taken.error {
            Some(error) => State::Failed(error),
            None => State::Open(Box::new(opened.stream)),
        };
        self.report_progress();
        self.reconnects.lost_at = None;
        Ok(())
    }

    /// Restarts the subscription at the oldest message, after a new cluster has replaced the old one. Returns a batch
    /// that reports the loss of the old cluster's messages.
    fn begin_anew(&mut self) -> Batch {
        self.options.start = Start::Earliest;
        self.intake.awaits_latest = false;
        let lost = self.intake.abandon();
        // End the subscription if it has an end position (`until`). That position belongs to the old cluster, so all
        // messages that the subscription still wanted are lost.
        self.state = match self.until {
            Some(_) => State::Ended,
            None => State::Opening(Box::pin(self.opening().run(None, None))),
        };
        lost
    }

    /// Reads from the stream until a delivery contains a message or a gap. If the stream breaks, opens a new stream and
    /// continues there.
    pub(super) fn poll_received(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Batch, SubscribeError>>> {
        loop {
            match &mut self.state {
                State::Ended => return Poll::Ready(None),
                State::Failed(_) => {
                    let State::Failed(error) = std::mem::replace(&mut self.state, State::Ended) else { continue };
                    return Poll::Ready(Some(Err(error)));
                }
                State::Broken(turn, avoid) => {
                    let Poll::Ready(turn) = turn.as_mut().poll(cx) else { return self.pending_unless_closed(cx) };
                    let avoid = avoid.take();
                    let reopening = self.opening().reopen(avoid);
                    self.state = State::Opening(Box::pin(async move {
                        let _turn = turn;
                        reopening.await
                    }));
                }
                State::Opening(opening) => {
                    let Poll::Ready(opened) = opening.as_mut().poll(cx) else { return self.pending_unless_closed(cx) };
                    match opened.map_err(Into::into).and_then(|opened| self.handle_opened(opened)) {
                        Err(_) if self.shared.is_closed() => self.state = State::Ended,
                        Err(SubscribeError::ForeignCluster(_)) if self.follows_new_clusters => {
                            return Poll::Ready(Some(Ok(self.begin_anew())));
                        }
                        Err(error) => self.state = State::Failed(error),
                        Ok(()) => {
                            if let Some(left) = self.left.take() {
                                return Poll::Ready(Some(Ok(left.batch)));
                            }
                        }
                    }
                }
                State::Open(_) if self.latest.only_values && !self.intake.awaits_latest => self.state = State::Ended,
                State::Open(stream) => {
                    // A new stream would repeat the retained values.
                    if !self.intake.awaits_latest && self.zone_check.is_return_due(&self.shared.pool, stream.address())
                    {
                        self.state = State::Opening(Box::pin(self.opening().run(None, None)));
                        continue;
                    }
                    let Poll::Ready(delivery) = stream.poll_next(cx) else { return self.pending_unless_closed(cx) };
                    match delivery {
                        Some(Ok(delivery)) => {
                            self.reconnects.backoff.reset();
                            if let Some(batch) = self.handle_delivery(delivery) {
                                return Poll::Ready(Some(Ok(batch)));
                            }
                            // The delivery had nothing for the application; it may be a heartbeat. Report progress
                            // anyway. Reports are rate-limited, so the report for the last messages may have been
                            // skipped. On an idle stream, nothing else would send it.
                            self.taken_from_stream.is_urgent = true;
                            self.report_progress();
                        }
                        Some(Err(error)) => self.handle_break(error),
                        None if self.until.is_some() => self.state = State::Ended,
                        None => self.handle_break(CallError::ended()),
                    }
                }
            }
        }
    }

    fn handle_delivery(&mut self, delivery: Bytes) -> Option<Batch> {
        match self.intake.handle_delivery(delivery) {
            Ok(taken) => {
                if let Some(error) = taken.error {
                    self.state = State::Failed(error);
                }
                if std::mem::take(&mut self.intake.lacks_cursors) {
                    self.upstream.ask_cursors();
                }
                // Duplicates that the client dropped have used up credit at the node. Grant this credit again.
                let dropped = taken.messages - taken.batch.as_ref().map_or(0, |batch| batch.entries.len() as u64);
                self.taken_from_stream.messages += dropped;
                self.give_credit(dropped);
                taken.batch
            }
            Err(error) => {
                self.state = State::Failed(error);
                None
            }
        }
    }

    /// Handles a broken stream: opens another one, unless the error is permanent.
    fn handle_break(&mut self, error: CallError) {
        if self.shared.is_closed() {
            self.state = State::Ended;
            return;
        }
        let wants_end = self.options.on_slow == OnSlow::Disconnect && error.code() == ErrorCode::SlowSubscriber;
        if wants_end || !error.is_retryable() {
            self.state = State::Failed(SubscribeError::refused(error));
            return;
        }
        tracing::debug!(%error, "subscription lost, opening it again");
        let mut avoid = None;
        if let State::Open(stream) = &self.state {
            avoid = stream.handle_break(&self.shared.pool, &error);
        }
        self.reconnects.handle_break();
        self.state = State::Broken(Box::pin(self.shared.resumes.take()), avoid);
    }

    fn pending_unless_closed<T>(&mut self, cx: &Context<'_>) -> Poll<Option<T>> {
        if self.upstream.poll_closed(cx) {
            self.state = State::Ended;
            return Poll::Ready(None);
        }
        Poll::Pending
    }
}
