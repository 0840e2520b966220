//! The call of a consumer group's member. The session passes its requests to the group's coordinator.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use atomic_refcell::AtomicRefCell;
use broky_group::{First, Weighed, farewell, group_name};
use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeResponse, ErrorCode, JobsAction, Join};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::sync::mpsc;

use super::ask::outcome_of;
use super::chaos::MemberChaos;
use super::{Requests, Session};
use crate::audit::Audit;
use crate::memory::account::{Charge, Purpose};
use crate::threads::spawn;
use crate::worker::CallEnd;
use crate::worker::groups::CallKind;
use crate::worker::groups::{Groups, MemberCall, ResponseReceiver};

/// A client must send its first request within this time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// After its token has expired, a member keeps its messages for this long. When it joins again by then, none runs twice.
const RENEWAL_TIME: Duration = Duration::from_secs(5);
/// The memory of a member's call, as measured.
const MEMBER_BYTES: usize = 12 << 10;

/// The responses to a member of a consumer group. Dropping this value ends the member's call.
pub(crate) struct Membership {
    end: CallEnd,
    /// The task that reads the requests shares it, so that the coordinator's side can outlast an expired token.
    responses: Arc<AtomicRefCell<ResponseReceiver>>,
    /// That task sends the first request here. Closing this channel ends the task.
    first: mpsc::Receiver<Box<Unanswered>>,
    chaos: Option<Arc<MemberChaos>>,
}

/// The first request of a call, until its response.
struct Unanswered {
    _held: Charge,
    audit: Option<Audit>,
    /// Can refuse the response, if the request only reads jobs.
    reader: Option<Session>,
}

impl Session {
    /// Serves a member of a consumer group. `requests` are encoded `ConsumeRequest`s, and the first one must be a join or a
    /// change. `agent` names the client's program.
    ///
    /// A separate task reads the requests. So the client's acks reach the coordinator also while the client reads no
    /// responses.
    pub(crate) fn join(&self, requests: impl Requests, agent: String) -> Membership {
        let (call, to_coordinator, responses) = Groups::of(&self.worker).new_call();
        let responses = Arc::new(AtomicRefCell::new(responses));
        let kept = responses.clone();
        let (unanswered, first) = mpsc::channel(1);
        let chaos = self.harness().map(|harness| Arc::new(MemberChaos::new(harness.clone())));
        spawn(
            read(self.clone(), requests, agent, call, to_coordinator, unanswered, chaos.clone()).map(|()| drop(kept)),
        );
        Membership { end: self.call_end(), responses, first, chaos }
    }
}

impl Membership {
    /// The next `ConsumeResponse`, encoded and with a gRPC prefix, or the error that ends the call.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        self.end.check(cx)?;
        let response = ready!(self.responses.borrow_mut().poll_next(cx));
        if let (Some(chaos), Some(Ok(framed))) = (&self.chaos, &response) {
            chaos.note_response(framed);
        }
        Poll::Ready(response.map(|response| match self.first.try_recv() {
            Ok(first) => first.finish(response),
            Err(_) => response,
        }))
    }
}

impl Unanswered {
    fn finish(self, response: Result<Bytes, Refusal>) -> Result<Bytes, Refusal> {
        if let Some(audit) = self.audit
            && let Some(decoded) =
                response.clone().map(|framed| ConsumeResponse::decode(framed.slice(PREFIX_LEN..)).ok()).transpose()
        {
            audit.finish(outcome_of(decoded.as_ref()).as_deref());
        }
        match self.reader {
            Some(session) => response.and_then(|it| session.account().check(Purpose::Answer, it.len()).map(|()| it)),
            None => response,
        }
    }
}

/// Reads the requests of a client until it leaves, or until its call has ended.
async fn read(
    session: Session,
    mut messages: impl Requests,
    agent: String,
    call: MemberCall,
    requests: mpsc::Sender<Bytes>,
    unanswered: mpsc::Sender<Box<Unanswered>>,
    chaos: Option<Arc<MemberChaos>>,
) {
    let responses = call.responses.clone();
    let reading = async {
        let _charge = session.account().take(Purpose::Reader, MEMBER_BYTES)?;
        let first = tokio::time::timeout(JOIN_TIMEOUT, next(&mut messages)).await;
        let first = first.map_err(|_| {
            Refusal::new(ErrorCode::TimedOut, format!("no group was joined within {} s", JOIN_TIMEOUT.as_secs()))
        })??;
        let Some(first) = first else {
            return Err(Refusal::new(ErrorCode::ProtocolViolation, "the stream ended without joining a group"));
        };
        let first_bytes = first.len();
        let first = Weighed::new(first)?;
        let held = session.account().take(Purpose::Request, first.decoded_bytes())?;
        let first = First::decode(first)?;
        session.check_coordinator(&first)?;
        let reads = [JobsAction::List, JobsAction::Get, JobsAction::Trail];
        let reader = matches!(&first, First::Jobs(jobs) if reads.contains(&jobs.action())).then(|| session.clone());
        // The send fails only when the call has ended.
        let _ = unanswered.try_send(Box::new(Unanswered { _held: held, audit: session.audit(&first), reader }));
        join(&session, (first, first_bytes), &agent, call, &requests).await?;
        while let Some(request) = next(&mut messages).await? {
            session.check_token()?;
            // A rejected settlement would let finished jobs run again.
            let request = session.account().force(Purpose::Request, request.len()).attach(request);
            match &chaos {
                Some(chaos) => Box::pin(chaos.pass(request, &requests, &responses)).await,
                // Ignore a failed send: it means that the coordinator has already ended the call.
                None => drop(requests.send(request).await),
            }
        }
        Ok(())
    };
    let ended = tokio::select! {
        ended = reading => ended,
        () = unanswered.closed() => Ok(()),
        // The coordinator has ended the call. The client's responses end only when this task drops its sender.
        () = requests.closed() => Ok(()),
    };
    drop(messages);
    let has_expired = session.user.has_expired();
    let is_stopping = session.worker.clients.service.is_stopping();
    drop(session);
    if has_expired && !is_stopping {
        // The coordinator ends this call when the member has joined again.
        let _ = tokio::time::timeout(RENEWAL_TIME, requests.closed()).await;
    }
    if has_expired || is_stopping {
        // A full queue only costs the member's messages a suspicion or an attempt.
        let _ = requests.try_send(farewell());
    }
    if let Err(refusal) = ended {
        responses.end(refusal);
    }
}

/// Passes the call to the coordinator of the consumer group. The first request names the group. If the client sends no
/// name for the member, the name is `agent`.
///
/// A request need not state the group's patterns, and an update can change them. So the coordinator gets the user's rights,
/// and checks them against the group's definition.
async fn join(
    session @ Session { worker, user, .. }: &Session,
    (first, first_bytes): (First, usize),
    agent: &str,
    call: MemberCall,
    requests: &mpsc::Sender<Bytes>,
) -> Result<(), Refusal> {
    let (access, rights) = (&worker.clients.access, Some(user.rights()));
    let kind = if matches!(first, First::Join(_)) { CallKind::Lasting } else { CallKind::Single };
    let (group, request) = match first {
        First::Join(join) => {
            let group = group_name(&join.group)?;
            access.check_join(user, &join)?;
            let name = if join.name.is_empty() { agent.to_owned() } else { join.name };
            (group, Request::Join(Join { name, rights, subscription: None, ..join }))
        }
        First::Jobs(jobs) => {
            let jobs = session.admit(jobs).await?;
            (group_name(&jobs.group)?, Request::Jobs(jobs))
        }
        First::Change(change) => (group_name(&change.group)?, Request::Change(session.admit_change(change)?)),
    };
    // An exact size would cost another pass over all jobs. The margin is for the usual rights.
    let mut first = Vec::with_capacity(first_bytes + 256);
    request.encode(&mut first);
    // Queue the join request for the coordinator. No task reads the channel yet, but the send cannot block, because the
    // channel is still empty.
    let _ = requests.send(first.into()).await;
    Groups::of(worker).pass_call(&group, kind, call)
}

async fn next(requests: &mut impl Requests) -> Result<Option<Bytes>, Refusal> {
    let request = requests.next().await.transpose()?;
    match request.as_ref().map(Bytes::len).filter(|bytes| *bytes > SUBSCRIBE_REQUEST_BYTES_MAX) {
        Some(bytes) => {
            let reason = format!("the request has {bytes} bytes; the limit is {SUBSCRIBE_REQUEST_BYTES_MAX}");
            Err(Refusal::new(ErrorCode::LimitExceeded, reason))
        }
        None => Ok(request),
    }
}
