//! The inboxes for the replies to the requests that a worker sends for its clients ([`broky_proto::request`]).
//!
//! A subscription costs far more than a request. So the requests of a worker share its newest inbox, whatever their users.
//! After [`SHARED_FOR`], the next request opens another inbox, and the old one closes with its last request. Thus an idle worker
//! has no inbox, and a vbucket that cannot commit loses the replies only briefly.
//!
//! **Invariant:** a responder can answer only the requests that it has seen. Each inbox is sealed, and no id can be guessed.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use atomic_refcell::AtomicRefCell;
use broky_net::tls::new_token;
use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{Token, VBucketId};
use broky_proto::request::{CORRELATION_ID, ERROR, SEALED_INBOX_PREFIX, TRACE_HEADERS};
use broky_proto::v1::{ErrorCode, Open};
use broky_proto::wire::{find_headers, scan_delivery};
use bytes::Bytes;
use tokio::sync::{oneshot, watch};

use super::{OnDrop, Worker};
use crate::helpers::words::shutting_down;
use crate::memory::account::{Account, Charge, Purpose};
use crate::threads::{Bulk, spawn};

/// An inbox takes new requests for this long.
const SHARED_FOR: Duration = Duration::from_secs(1);
/// A worker tries so many keys to find one whose vbucket its node leads.
const KEY_TRIES_MAX: usize = 32;
/// The memory of an inbox at each shard.
const PART_BYTES: usize = 2 << 10;

/// A copy of a reply. The shard's memory would be held by a client that does not read.
pub(crate) struct Reply {
    pub(crate) payload: Bytes,
    /// The responder's reason for a failure.
    pub(crate) error: Option<Bytes>,
    /// The values of [`TRACE_HEADERS`].
    pub(crate) trace: [Option<Bytes>; 2],
    _charge: Charge,
}

/// The newest inbox of a worker, while it takes requests.
#[derive(Default)]
pub(super) struct Replies(AtomicRefCell<Option<ReplyInbox>>);

/// Keeps an inbox open.
#[derive(Clone)]
struct ReplyInbox {
    key: Bytes,
    vbucket: VBucketId,
    has_begun: watch::Receiver<bool>,
    waiting: Arc<AtomicRefCell<Waiting>>,
}

/// The requests of one inbox that have no reply yet.
#[derive(Default)]
struct Waiting {
    count: u64,
    /// Turns the count into an id.
    ids: RandomState,
    requests: HashMap<u64, oneshot::Sender<Result<Reply, Refusal>>>,
}

/// The place of one request in an inbox. After it is dropped, the inbox ignores the reply.
pub(super) struct Awaited {
    pub(super) id: u64,
    inbox: ReplyInbox,
    reply: oneshot::Receiver<Result<Reply, Refusal>>,
}

impl Replies {
    /// Takes a place in the newest inbox, and opens one if necessary.
    pub(super) fn await_one(worker: &Arc<Worker>) -> Result<Awaited, Refusal> {
        let newest = worker.replies.0.borrow().clone();
        let inbox = newest.map_or_else(|| open(worker), Ok)?;
        let (sender, reply) = oneshot::channel();
        let id = inbox.waiting.borrow_mut().add(sender);
        Ok(Awaited { id, inbox, reply })
    }

    fn retire(&self, key: &Bytes) {
        self.0.borrow_mut().take_if(|newest| newest.key == *key);
    }
}

impl Awaited {
    pub(super) fn key(&self) -> &Bytes {
        &self.inbox.key
    }

    pub(super) fn vbucket(&self) -> VBucketId {
        self.inbox.vbucket
    }

    pub(super) fn has_begun(&self) -> bool {
        *self.inbox.has_begun.borrow()
    }

    /// Waits until no reply can pass the inbox unseen.
    pub(super) async fn begin(&mut self) -> Result<(), Refusal> {
        let has_begun = self.inbox.has_begun.wait_for(|has_begun| *has_begun).await.is_ok();
        if has_begun { Ok(()) } else { self.reply().await.map(drop) }
    }

    /// The first reply, or the error that has ended the inbox.
    pub(super) async fn reply(&mut self) -> Result<Reply, Refusal> {
        (&mut self.reply).await.unwrap_or_else(|_| Err(shutting_down()))
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        self.inbox.waiting.borrow_mut().requests.remove(&self.id);
    }
}

impl Waiting {
    fn add(&mut self, request: oneshot::Sender<Result<Reply, Refusal>>) -> u64 {
        self.count += 1;
        let id = self.ids.hash_one(self.count);
        self.requests.insert(id, request);
        id
    }

    /// Passes a stored message to its request. Ignores it when no request has its id.
    fn answer(&mut self, message: &[u8], payload: &[u8], account: &Arc<Account>) {
        let [parent, state] = TRACE_HEADERS;
        let [id, error, parent, state] = find_headers(message, [CORRELATION_ID, ERROR, parent, state]);
        let id = id.and_then(|id| str::from_utf8(id).ok()?.parse().ok());
        let Some(request) = id.and_then(|id| self.requests.remove(&id)) else { return };
        let copy = |value: Option<&[u8]>| value.map(Bytes::copy_from_slice);
        let reply = account.take(Purpose::Answer, message.len()).map(|charge| Reply {
            payload: Bytes::copy_from_slice(payload),
            error: copy(error),
            trace: [parent, state].map(copy),
            _charge: charge,
        });
        // A request leaves the table before it drops its receiver.
        drop(request.send(reply));
    }

    fn fail(&mut self, refusal: &Refusal) {
        self.requests.drain().for_each(|(_, request)| drop(request.send(Err(refusal.clone()))));
    }
}

/// Opens the worker's newest inbox.
fn open(worker: &Arc<Worker>) -> Result<ReplyInbox, Refusal> {
    let shards = usize::from(worker.shard.read().config().shards);
    let charge = worker.clients.account.take(Purpose::Reader, shards * PART_BYTES)?;
    let (key, vbucket) = choose_key(worker)?;
    let (begun, has_begun) = watch::channel(false);
    let inbox = ReplyInbox { key: key.clone(), vbucket, has_begun, waiting: Arc::default() };
    *worker.replies.0.borrow_mut() = Some(inbox.clone());
    let waiting = inbox.waiting.clone();
    let worker = worker.clone();
    spawn(async move {
        let _charge = charge;
        let unused = async {
            tokio::time::sleep(SHARED_FOR).await;
            worker.replies.retire(&key);
            begun.closed().await;
        };
        tokio::select! {
            biased;
            Err(refusal) = receive(&worker, key.clone(), &begun, &waiting) => {
                worker.replies.retire(&key);
                waiting.borrow_mut().fail(&refusal);
            }
            () = unused => {}
        }
    });
    Ok(inbox)
}

/// A new key that no second key unseals. Prefers a vbucket that this node leads and that can commit, because its replies need no relay.
fn choose_key(worker: &Worker) -> Result<(Bytes, VBucketId), Refusal> {
    let random = new_token().map_err(|error| Refusal::new(ErrorCode::Unspecified, error.to_string()))?;
    let shard = worker.shard.read();
    let config = shard.config();
    let map = worker.peers.borrowed_map();
    let candidate = |turn: usize| {
        let key = format!("{SEALED_INBOX_PREFIX}{random:.32}{turn}");
        let vbucket = config.vbuckets.vbucket_of(Token::of(b"", key.as_bytes()));
        (Bytes::from(key), vbucket)
    };
    let is_good = |id: VBucketId| {
        let is_led =
            map.vbucket(id).is_some_and(|it| it.leader == Some(config.me) && it.isr.len() >= it.min_isr.into());
        is_led && !worker.clients.service.is_cut_from(&map, id)
    };
    Ok((1..KEY_TRIES_MAX).map(candidate).find(|(_, id)| is_good(*id)).unwrap_or_else(|| candidate(0)))
}

/// Reads an inbox until its subscription fails. A gap needs no action: the requests of lost replies time out.
async fn receive(
    worker: &Arc<Worker>,
    key: Bytes,
    begun: &watch::Sender<bool>,
    waiting: &AtomicRefCell<Waiting>,
) -> Result<Infallible, Refusal> {
    let open = Open { patterns: vec![key.clone()], key_partitions: vec![key], ..Open::default() };
    let id = worker.open_subscription(None, open, Vec::new(), "")?;
    let _open = OnDrop(|| worker.close_subscription(id));
    let mut bulk = Bulk::default();
    loop {
        let Some(frame) = poll_fn(|cx| bulk.poll(cx, || worker.poll_frame(id, cx))).await else {
            unreachable!("no `until` ends the subscription")
        };
        let frame = frame?;
        // The first frame confirms the subscription.
        begun.send_if_modified(|has_begun| !std::mem::replace(has_begun, true));
        let scanned = scan_delivery(frame.split_at(PREFIX_LEN).1, |_, message, fields, _| {
            waiting.borrow_mut().answer(message, fields.payload.of(message), &worker.clients.account);
        });
        scanned.map_err(|error| Refusal::new(ErrorCode::Unspecified, format!("a reply cannot be decoded: {error}")))?;
    }
}
