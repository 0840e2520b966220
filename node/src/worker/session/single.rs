//! A call that pushes one request.
//!
//! A vbucket remembers only the latest sequences of a producer, and takes each older one for a duplicate. That is right for a
//! stream, which keeps its order, and for a producer that replays in a new epoch. Single calls without an epoch can overtake each
//! other, so such a duplicate may never have been stored. It gets the outcome `UNKNOWN`.

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

use broky_proto::error::Refusal;
use broky_proto::id::{ProducerId, Sequence};
use broky_proto::v1::{ErrorCode, Outcome, OutcomeKind, PushResponse};
use bytes::Bytes;
use futures_util::StreamExt as _;

use super::{Requests, Session};
use crate::memory::account::Purpose;
use crate::threads::spawn;
use crate::worker::is_costly;
use crate::worker::requests::{Proof, PushTicket};

const UNPROVEN: &str = "later messages of this producer are stored, and the node no longer knows whether this one is; \
    send one request at a time, or use a retry key";

/// While a new cluster raises its feature level, a push looks for that level at this interval.
const LEVEL_PAUSE: Duration = Duration::from_millis(50);

/// The permission of the user's rate limit to read and push one request.
pub(crate) struct PushTurn(Session);

impl Session {
    /// Pushes only the first request. Unlike a stream, this call ends by itself, so a node that stops still serves it.
    /// Returns `None` when there is no request.
    pub(crate) async fn push_one(&self, mut requests: impl Requests) -> Result<Option<PushResponse>, Refusal> {
        let turn = self.push_turn().await;
        let Some(mut request) = requests.next().await.transpose()? else { return Ok(None) };
        if is_costly(&request, 0) {
            let _charge = self.account().take(Purpose::Request, request.len())?;
            request = self.turn_for(request).await;
        }
        turn.push(request, None).await.map(Some)
    }

    /// Waits briefly until a new cluster has its feature level, which decides the identity of a retry key. Meanwhile the
    /// request counts as still arriving.
    pub(crate) async fn await_retry_keys(&self, request_bytes: usize) -> Result<(), Refusal> {
        let mut arrival = self.arrival();
        while self.worker.last_older.awaits_first_level(self.worker.peers.borrowed_map().level()) {
            arrival.note_buffered(request_bytes)?;
            tokio::time::sleep(LEVEL_PAUSE).await;
        }
        Ok(())
    }

    /// Waits while the user exceeds its rate limit. Read the request only after that, so that flow control stops the client.
    pub(crate) async fn push_turn(&self) -> PushTurn {
        if let Some(meter) = self.user.meter.as_ref().filter(|meter| meter.has_rate()) {
            let wait = meter.note_pushed(Instant::now(), 0);
            if !wait.is_zero() {
                Box::pin(tokio::time::sleep(wait)).await;
            }
        }
        PushTurn(self.clone())
    }
}

impl PushTurn {
    pub(crate) fn session(&self) -> &Session {
        &self.0
    }

    /// Pushes an encoded `PushRequest`. See [`Push::other_form`](broky_proto::wire::Push::other_form).
    pub(crate) async fn push(
        &self,
        request: Bytes,
        other_form: Option<(ProducerId, Sequence)>,
    ) -> Result<PushResponse, Refusal> {
        let Session { worker, user, gauge, .. } = &self.0;
        if let Some(meter) = user.meter.as_ref().filter(|meter| meter.has_rate()) {
            meter.note_pushed(Instant::now(), request.len());
        }
        self.0.check_token()?;
        let mut ticket =
            worker.push_as(user, gauge, (request, other_form), None).map_err(|refusal| self.0.dismiss(refusal))?;
        let cuts = worker.clients.service.cuts();
        let answered = poll_fn(|cx| match ticket.poll(cx) {
            Poll::Pending if worker.clients.service.is_cut_since(cuts) => Poll::Ready(None),
            poll => poll.map(Some),
        });
        let Some(mut response) = answered.await else { return Ok(self.give_up(ticket)) };
        if let Proof::ByPositions { are_wanted, .. } = ticket.proof {
            doubt_unproven(&mut response);
            response.positions.retain(|_| are_wanted);
        }
        Ok(response)
    }

    /// Answers a push that waits at a cut-off node.
    #[cold]
    fn give_up(&self, mut ticket: PushTicket) -> PushResponse {
        let response = ticket.unknown();
        self.0.worker.clients.dismiss(self.0.connection);
        // The producer retries at another node. So a later failure must not make this node's routers wait for that retry.
        if let Proof::ByPositions { producer, .. } = ticket.proof {
            let worker = self.0.worker.clone();
            spawn(async move {
                poll_fn(|cx| ticket.poll(cx)).await;
                worker.inboxes.forget_failures(producer);
            });
        }
        response
    }
}

/// A remembered duplicate has a position. One of them proves that the whole request has arrived before.
fn doubt_unproven(response: &mut PushResponse) {
    let PushResponse { outcomes, positions, .. } = response;
    let has_position = |outcome: &Outcome| {
        let next = positions.get(positions.partition_point(|it| it.first + it.count <= outcome.first));
        next.is_some_and(|it| it.first < outcome.first + outcome.count)
    };
    // The retry of a failed message can still bring the proof.
    if outcomes.iter().any(|outcome| outcome.retry || outcome.duplicate && has_position(outcome)) {
        return;
    }
    for outcome in outcomes.iter_mut().filter(|outcome| outcome.duplicate) {
        outcome.set_kind(OutcomeKind::Unknown);
        outcome.set_code(ErrorCode::SequenceForgotten);
        outcome.reason = UNPROVEN.to_owned();
        outcome.duplicate = false;
    }
}
