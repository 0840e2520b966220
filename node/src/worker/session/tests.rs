//! Tests of a caller that uses a [`Session`] without any protocol.

use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{
    ConsumeRequest, ErrorCode, Join, Message, Open, OutcomeKind, PushRequest, SubscribeRequest, subscribe_request,
};
use broky_ring::state::ClusterState;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::HeaderMap;
use prost::Message as _;
use tokio::task::spawn_local;

use super::push::{IN_FLIGHT_BYTES_MAX, IN_FLIGHT_MAX};
use super::*;
use crate::access::Access;
use crate::threads::Cell;
use crate::worker::Connection;
use crate::worker::testing::found;

const USERS: &str = r#"
[users.shop]
certificate = "shop"
push = ["orders.*"]
subscribe = ["orders.*"]
groups = ["shop"]

[users.slow]
certificate = "slow"
push = ["*"]
limit = { bytes = "1KiB/s", connections = 1 }
"#;

/// A worker that commits nothing until the test starts its task `keep_flushing`.
fn worker() -> Arc<Worker> {
    let name = format!("broky-session-{}-{:?}.toml", std::process::id(), std::thread::current().id());
    let file = std::env::temp_dir().join(name);
    std::fs::write(&file, USERS).unwrap();
    let access = Access::new(file.clone());
    std::fs::remove_file(file).unwrap();
    found(&mut ClusterState::new(), access.unwrap())
}

fn connect(worker: &Arc<Worker>, certificate: &str) -> Result<Session, Refusal> {
    let connection = Connection::open(worker, None);
    connection.note_tls(true, Some(certificate.to_owned()));
    connection.session(&HeaderMap::new()).now_or_never().unwrap()
}

fn request(key: &'static str, payload_bytes: usize) -> Bytes {
    let message = Message { key: key.into(), payload: vec![7; payload_bytes].into(), ..Message::default() };
    PushRequest { messages: vec![message], ..PushRequest::default() }.encode_to_vec().into()
}

/// Offers `request` to a session without end, and returns how many the session takes while no time passes.
fn taken_at_once(session: &Session, request: Bytes) -> usize {
    let taken = Arc::new(Cell::new(0));
    let counter = taken.clone();
    let mut call = session.push(stream::repeat(Ok(request)).inspect(move |_| counter.set(counter.get() + 1)));
    for _ in 0..100 {
        assert!(call.poll(&mut Context::from_waker(Waker::noop()), drop).is_pending());
    }
    taken.get()
}

#[tokio::test(flavor = "local")]
async fn unknown_user_gets_no_session() {
    assert_eq!(connect(&worker(), "stranger").err().map(|refusal| refusal.code), Some(ErrorCode::Unauthenticated));
}

#[tokio::test(flavor = "local")]
async fn push_is_bound_by_permissions() {
    let test = async {
        let worker = worker();
        spawn_local(worker.clone().keep_flushing());
        let requests = stream::iter([Ok(request("orders.eu", 1)), Ok(request("salaries", 1))]);
        let (mut call, mut outcomes) = (connect(&worker, "shop").unwrap().push(requests), Vec::new());
        poll_fn(|cx| call.poll(cx, |response| outcomes.extend(response.outcomes))).await.unwrap();
        let outcomes: Vec<_> = outcomes.iter().map(|outcome| (outcome.kind(), outcome.code())).collect();
        assert_eq!(
            outcomes,
            [(OutcomeKind::Committed, ErrorCode::Unspecified), (OutcomeKind::Rejected, ErrorCode::Denied)]
        );
    };
    tokio::time::timeout(Duration::from_secs(30), test).await.unwrap();
}

/// Requests of one producer with so many values each. All have the same key.
fn values(counts: &[u64]) -> Vec<Result<Bytes, Refusal>> {
    let value = Message { key: "orders.eu".into(), payload: "1".into(), retain: true, ..Message::default() };
    let mut sequence = 1;
    let encode = |count: &u64| {
        let messages = (0..*count).map(|_| value.clone()).collect();
        let request = PushRequest {
            messages,
            producer_id: 7,
            producer_epoch: 1,
            sequence,
            want_positions: true,
            ..PushRequest::default()
        };
        sequence += count;
        Ok(request.encode_to_vec().into())
    };
    counts.iter().map(encode).collect()
}

#[tokio::test(flavor = "local")]
async fn small_push_overtakes_only_the_bulk_of_another_call() {
    let test = async {
        let worker = worker();
        worker.pushes.small_traffic.note_for_ever();
        let session = connect(&worker, "shop").unwrap();
        let mut bulk = session.push(stream::iter(values(&[200, 1])));
        assert!(bulk.poll(&mut Context::from_waker(Waker::noop()), drop).is_pending());
        let messages = vec![Message { key: "orders.eu".into(), ..Message::default() }];
        let small = PushRequest { messages, want_positions: true, ..PushRequest::default() }.encode_to_vec();
        let small = session.push_one(stream::iter([Ok(small.into())])).await.unwrap().unwrap().positions[0].offset;
        let mut positions = Vec::new();
        poll_fn(|cx| bulk.poll(cx, |response| positions.extend(response.positions))).await.unwrap();
        assert!(positions.iter().flat_map(|it| it.offset..it.offset + u64::from(it.count)).eq(small + 1..small + 202));
    };
    tokio::time::timeout(Duration::from_secs(30), test).await.unwrap();
}

#[tokio::test(flavor = "local")]
async fn bulk_of_a_dropped_call_frees_its_room() {
    let test = async {
        let worker = worker();
        worker.pushes.small_traffic.note_for_ever();
        let mut bulk = connect(&worker, "shop").unwrap().push(stream::iter(values(&[200])));
        assert!(bulk.poll(&mut Context::from_waker(Waker::noop()), drop).is_pending());
        drop(bulk);
        assert!(worker.clients.account.waiting_bytes() > 0);
        while worker.shard.core().requests.count() + worker.clients.account.waiting_bytes() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), test).await.unwrap();
}

#[tokio::test(flavor = "local")]
async fn subscribe_is_bound_by_permissions_and_size() {
    let session = connect(&worker(), "shop").unwrap();
    let refusal = |pattern: &[u8]| {
        let open = Open { patterns: vec![pattern.to_vec().into()], ..Open::default() };
        let request = SubscribeRequest { request: Some(subscribe_request::Request::Open(open)) };
        let mut call = session.subscribe(stream::iter([Ok(request.encode_to_vec().into())]), String::new());
        // The subscription opens in the second poll.
        (0..2).find_map(|_| match call.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(Err(refusal))) => Some(refusal.code),
            Poll::Ready(_) | Poll::Pending => None,
        })
    };
    assert_eq!([refusal(b"orders.*"), refusal(b"*")], [None, Some(ErrorCode::Denied)]);
    assert_eq!(refusal(&vec![b'a'; SUBSCRIBE_REQUEST_BYTES_MAX]), Some(ErrorCode::LimitExceeded));
}

#[tokio::test(flavor = "local")]
async fn subscription_that_can_move_ends_only_when_its_node_steps_aside() {
    let session = connect(&worker(), "shop").unwrap();
    let subscribe = || session.subscribe(stream::pending(), String::new());
    let [mut moves, stays, mut returned] = [(); 3].map(|()| subscribe());
    moves.leave_when_aside();
    session.worker.note_aside(true);
    returned.leave_when_aside();
    let mut cx = Context::from_waker(Waker::noop());
    let polls = [moves, stays, returned].map(|mut call| call.poll_next(&mut cx).map_err(|refusal| refusal.code));
    assert_eq!(polls, [Poll::Ready(Some(Err(ErrorCode::NotReady))), Poll::Pending, Poll::Pending]);
}

#[tokio::test(flavor = "local")]
async fn join_is_bound_by_permissions() {
    let test = async {
        let session = connect(&worker(), "shop").unwrap();
        for (group, pattern, dead_letter_key) in
            [("other", "orders.eu", "orders.dead"), ("shop", "*", "orders.dead"), ("shop", "orders.eu", "salaries")]
        {
            let options = [("dead_letter_key".to_owned(), dead_letter_key.to_owned())].into();
            let join = Join {
                group: group.into(),
                patterns: vec![pattern.into()],
                options,
                member_id: 1,
                credit: 1,
                ..Join::default()
            };
            let request = ConsumeRequest { request: Some(Request::Join(join)) }.encode_to_vec().into();
            let mut member = session.join(stream::iter([Ok(request)]), String::new());
            let refusal = poll_fn(|cx| member.poll_next(cx)).await.and_then(Result::err);
            assert_eq!(refusal.map(|it| it.code), Some(ErrorCode::Denied), "{group} {pattern} {dead_letter_key}");
        }
    };
    tokio::time::timeout(Duration::from_secs(30), test).await.unwrap();
}

#[tokio::test(flavor = "local")]
async fn push_is_bound_by_the_rate_limit() {
    let session = connect(&worker(), "slow").unwrap();
    assert_eq!(taken_at_once(&session, request("a", 100 << 10)), 1);
    assert_eq!(taken_at_once(&session, request("a", 100 << 10)), 0, "a new call does not evade the limit");
}

#[tokio::test(flavor = "local")]
async fn joins_have_their_own_limit_and_free_the_place_of_their_connection() {
    let worker = worker();
    let [first, second] = [Connection::open(&worker, None), Connection::open(&worker, None)];
    let headers = HeaderMap::new();
    for connection in [&first, &second] {
        connection.note_tls(true, Some("slow".to_owned()));
    }
    first.session(&headers).await.unwrap();
    let _joined = first.join_session(&headers).await.unwrap();
    assert!(second.session(&headers).await.is_ok());
    assert_eq!(second.join_session(&headers).await.err().map(|it| it.code), Some(ErrorCode::Overloaded));
}

#[tokio::test(flavor = "local")]
async fn user_is_bound_by_its_limit_of_connections() {
    let worker = worker();
    assert!(connect(&worker, "slow").is_ok());
    assert_eq!(connect(&worker, "slow").err().map(|refusal| refusal.code), Some(ErrorCode::Overloaded));
}

#[tokio::test(flavor = "local")]
async fn push_is_bound_by_the_requests_in_flight() {
    assert_eq!(taken_at_once(&connect(&worker(), "shop").unwrap(), request("orders.eu", 1)), IN_FLIGHT_MAX);
}

#[tokio::test(flavor = "local")]
async fn push_is_bound_by_the_bytes_in_flight() {
    let (first, large) = (request("orders.eu", 1), request("salaries", 512 << 10));
    let taken = Arc::new(Cell::new(0));
    let counter = taken.clone();
    // The first request gets no outcome, so the rejected requests behind it stay in flight too.
    let rest = stream::repeat(Ok(large.clone())).inspect(move |_| counter.set(counter.get() + 1));
    let mut call = connect(&worker(), "shop").unwrap().push(stream::iter([Ok(first)]).chain(rest));
    for _ in 0..100 {
        assert_eq!(call.poll(&mut Context::from_waker(Waker::noop()), drop), Poll::Pending);
    }
    assert_eq!(taken.get(), IN_FLIGHT_BYTES_MAX.div_ceil(large.len()));
}

#[tokio::test(flavor = "local")]
async fn partly_received_requests_share_one_bound() {
    let session = connect(&worker(), "shop").unwrap();
    let (mut one, mut other) = (session.arrival(), session.arrival());
    assert_eq!(one.note_buffered(20 << 20), Ok(()));
    assert_eq!(other.note_buffered(20 << 20).map_err(|refusal| refusal.code), Err(ErrorCode::Overloaded));
    drop((one, other));
    assert_eq!(session.arrival().note_buffered(20 << 20), Ok(()));
}

#[tokio::test(flavor = "local")]
async fn held_requests_keep_only_large_ones_out() {
    let session = connect(&worker(), "shop").unwrap();
    let held = session.account().take(crate::memory::account::Purpose::Request, 1 << 30).unwrap();
    assert_eq!(session.arrival().note_buffered(100), Ok(()));
    let join = |name_bytes: usize| {
        let join = Join { group: "other".into(), name: "n".repeat(name_bytes), ..Join::default() };
        let request = ConsumeRequest { request: Some(Request::Join(join)) }.encode_to_vec().into();
        let mut member = session.join(stream::iter([Ok(request)]), String::new());
        poll_fn(move |cx| member.poll_next(cx)).map(|end| end.unwrap().unwrap_err().code)
    };
    assert_eq!([join(1 << 20).await, join(1).await], [ErrorCode::Overloaded, ErrorCode::Denied]);
    let messages = vec![Message::default(); 1_000];
    let denied = PushRequest { messages, ..PushRequest::default() }.encode_to_vec();
    let pushed = session.push_one(stream::iter([Ok(denied.into())])).await;
    assert_eq!(pushed.map_err(|refusal| refusal.code), Err(ErrorCode::Overloaded));
    drop(held);
    assert_eq!(join(1 << 20).await, ErrorCode::Denied);
    assert_eq!(session.account().request_bytes(), 0);
}

#[tokio::test(flavor = "local")]
async fn subscription_keeps_no_part_of_its_request() {
    let session = connect(&worker(), "shop").unwrap();
    let open = Open { patterns: vec!["orders.*".into()], key_partitions: vec!["p".into()], ..Open::default() };
    let request =
        Bytes::from(SubscribeRequest { request: Some(subscribe_request::Request::Open(open)) }.encode_to_vec());
    let mut call = session.subscribe(stream::iter([Ok(request.clone())]), String::new());
    poll_fn(|cx| call.poll_next(cx)).await.unwrap().unwrap();
    assert!(request.is_unique());
}
