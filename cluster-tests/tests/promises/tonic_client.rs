//! The generated tonic client against a cluster of three nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::member;
use broky_cluster_tests::wait::{in_time, until};
use broky_proto::HEARTBEATS_HEADER;
use broky_proto::error::CODE_METADATA;
use broky_proto::v1::broker_client::BrokerClient;
use broky_proto::v1::{
    ConsumeRequest, ConsumeResponse, Delivery, ErrorCode, GroupAction, HeartbeatsRequest, JobsAction, JobsRequest,
    Message, Open, OutcomeKind, PushRequest, PushResponse, RespondersRequest, Settle, Settlement, SubscribeRequest,
    TopologyRequest, TopologyResponse, UpgradedRequest, ValueRequest, consume_request, subscribe_request,
};
use futures_util::{Stream, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, GrpcMethod, Request, Status, Streaming};

use crate::access::methods;
use crate::backlog::change;

#[path = "../../../proto/examples/tonic_client.rs"]
#[expect(dead_code, reason = "`main` only reads the address and prints the message")]
mod example;

const NAMES: [&str; 3] = ["a", "b", "c"];
/// The nodes of a test's cluster have 16 vbuckets.
const VBUCKET_BITS: u32 = 4;
const GROUP: &str = "jobs";

type Broker = BrokerClient<InterceptedService<Channel, Calls>>;

/// Records the methods that a client has called.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<BTreeSet<String>>>);

impl Interceptor for Calls {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let method = request.extensions().get::<GrpcMethod<'static>>().unwrap().method();
        self.0.lock().unwrap().insert(method.to_owned());
        Ok(request)
    }
}

#[tokio::test]
async fn example_receives_its_message() {
    let node = TestNode::start(1);
    let run = example::push_and_receive(format!("http://{}", node.address()));
    assert_eq!(in_time("the example ends", run).await.unwrap().payload, "one chair");
    node.stop().await;
}

#[tokio::test]
async fn each_node_serves_every_call() {
    // The nodes found their cluster together, so no vbucket moves during the test.
    let nodes = TestNode::start_cluster(&NAMES, 3, |_| ()).await;
    for node in &nodes {
        let endpoint = Endpoint::new(format!("http://{}", node.address())).unwrap();
        let calls = Calls::default();
        let broker = &mut BrokerClient::with_interceptor(endpoint.connect().await.unwrap(), calls.clone());
        let keys = in_time("Topology", keys_of_all_leaders(broker, &nodes)).await;
        in_time("Upgraded", broker.upgraded(UpgradedRequest {})).await.unwrap();
        in_time("Push", check_push(broker, &keys)).await;
        in_time("PushStream", check_push_stream(broker, &keys, node.address().port().into())).await;
        in_time("Consume", check_consume(broker, &keys)).await;
        in_time("Copies", check_copies(broker)).await;
        in_time("Value", check_value(broker, &keys)).await;
        in_time("Heartbeats", check_heartbeats(broker)).await;
        in_time("Responders", check_responders(broker)).await;
        in_time("the errors", check_errors(broker)).await;
        assert_eq!(*calls.0.lock().unwrap(), BTreeSet::from_iter(methods()), "add a check for each new call");
    }
}

async fn check_copies(broker: &mut Broker) {
    let summary = broker.copies(broky_proto::v1::CopiesRequest::default()).await.unwrap().into_inner();
    assert!(!summary.ends.is_empty(), "{summary:?}");
    let beyond = broky_proto::v1::CopiesRequest { shard: summary.shards, ..Default::default() };
    assert!(broker.copies(beyond).await.unwrap_err().message().contains("`shard` is below"));
}

/// Returns one key for each node, whose vbucket this node leads. So each call has local and remote leaders.
async fn keys_of_all_leaders(broker: &mut Broker, nodes: &[TestNode]) -> Vec<String> {
    let mut maps = broker.topology(TopologyRequest {}).await.unwrap().into_inner();
    let mut map = TopologyResponse::default();
    while BTreeSet::from_iter(&map.leaders) != BTreeSet::from_iter(&[1, 2, 3]) {
        map = next(&mut maps).await;
    }
    assert_eq!(map.vbuckets, 1 << VBUCKET_BITS);
    let listed: BTreeSet<_> = map.nodes.iter().map(|node| (node.name.as_str(), node.address.clone())).collect();
    assert_eq!(listed, NAMES.into_iter().zip(nodes.iter().map(|node| node.address().to_string())).collect());
    let key_of = |leader| (0..).map(|n| format!("key.{n}")).find(|key| map.leaders[vbucket(key) as usize] == leader);
    (1..=3).map(|leader| key_of(leader).unwrap()).collect()
}

/// A subscriber gets each message at the position that the push has reported.
async fn check_push(broker: &mut Broker, keys: &[String]) {
    let mut deliveries = subscribe(broker, "key.*").await;
    let response = broker.push(PushRequest { want_positions: true, ..push_of(keys) }).await.unwrap().into_inner();
    assert_eq!(outcomes(&response), [(OutcomeKind::Committed, false); 3], "{response:?}");
    assert_eq!(response.positions.len(), keys.len());
    // A follower can learn of earlier commits after the confirmation, so further messages may arrive.
    let mut delivered = BTreeMap::new();
    for position in response.positions {
        let place = (position.vbucket, position.offset);
        while !delivered.contains_key(&place) {
            let messages = next(&mut deliveries).await.messages;
            delivered.extend(messages.into_iter().map(|message| ((message.vbucket, message.offset), message.payload)));
        }
        let key = &keys[position.first as usize];
        assert_eq!(position.vbucket, vbucket(key));
        assert_eq!(delivered[&place], *key);
    }

    let invalid = Message { uid: "short".into(), ..Message::default() };
    let response = broker.push(PushRequest { messages: vec![invalid], ..PushRequest::default() }).await.unwrap();
    let outcome = &response.get_ref().outcomes[0];
    assert_eq!((outcome.kind(), outcome.code()), (OutcomeKind::Rejected, ErrorCode::Malformed));
}

/// Responses come in the order of the requests, and a repeated request is a duplicate.
async fn check_push_stream(broker: &mut Broker, keys: &[String], producer_id: u64) {
    let requests = [1, 1, 4].map(|sequence| PushRequest { producer_id, sequence, ..push_of(keys) });
    let mut responses = broker.push_stream(stream::iter(requests)).await.unwrap().into_inner();
    for is_duplicate in [false, true, false] {
        let response = next(&mut responses).await;
        assert_eq!(outcomes(&response), [(OutcomeKind::Committed, is_duplicate); 3], "{response:?}");
    }
    assert_eq!(responses.message().await.unwrap(), None);
}

/// All nodes use the same group, so one is its coordinator, and two forward the calls.
async fn check_consume(broker: &mut Broker, keys: &[String]) {
    let create = consume_request::Request::Change(change(GroupAction::Create, GROUP, &["job"], &[]));
    let response = until("the coordinator runs", async || ask(broker, create.clone()).await, is_served).await;
    assert_eq!(response.unwrap().definition.unwrap().patterns, ["job"]);

    let (sender, requests) = mpsc::unbounded_channel();
    let send = |request| sender.send(ConsumeRequest { request: Some(request) }).unwrap();
    send(consume_request::Request::Join(member::join(GROUP, "job", 1)));
    let mut responses = broker.consume(UnboundedReceiverStream::new(requests)).await.unwrap().into_inner();
    let epoch = next(&mut responses).await.joined.unwrap().epoch;

    let job = |key: &String| Message { key_partition: key.clone().into(), key: "job".into(), ..Message::default() };
    let push = PushRequest { messages: keys.iter().map(job).collect(), ..PushRequest::default() };
    let pushed = broker.push(push).await.unwrap().into_inner();
    assert_eq!(outcomes(&pushed), vec![(OutcomeKind::Committed, false); keys.len()]);
    let mut jobs = Vec::new();
    while jobs.len() < keys.len() {
        jobs.extend(next(&mut responses).await.messages);
    }
    assert!(keys.iter().all(|key| jobs.iter().any(|job| job.key_partition == *key)), "{jobs:?}");
    let list = JobsRequest { group: GROUP.into(), action: JobsAction::List.into(), max: 9, ..JobsRequest::default() };
    let mut count_jobs = async || {
        let response = ask(broker, consume_request::Request::Jobs(list.clone())).await.unwrap();
        response.jobs.unwrap().jobs.len()
    };
    assert_eq!(count_jobs().await, keys.len());

    let ack = |job: &Message| Settlement { vbucket: job.vbucket, offset: job.offset, ..Settlement::default() };
    let settlements = jobs.iter().map(ack).collect();
    send(consume_request::Request::Settle(Settle { epoch, settlements, leave: true, ..Settle::default() }));
    while responses.message().await.unwrap().is_some() {}
    until("the jobs are settled", count_jobs, |count| *count == 0).await;
}

/// The node repeats the header in the response of a call that the heartbeats cover.
async fn check_heartbeats(broker: &mut Broker) {
    fn marked<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(HEARTBEATS_HEADER, "mark".parse().unwrap());
        request
    }
    let mut heartbeats = broker.heartbeats(marked(HeartbeatsRequest {})).await.unwrap().into_inner();
    next(&mut heartbeats).await;
    let subscription = broker.subscribe(marked(opening("idle"))).await.unwrap();
    assert_eq!(subscription.metadata().get(HEARTBEATS_HEADER).unwrap(), "mark");
    while !next(&mut heartbeats).await.hears_cluster {}
    let second = broker.heartbeats(marked(HeartbeatsRequest {})).await;
    assert_refused(second, Code::InvalidArgument, ErrorCode::LimitExceeded);
}

/// Any node reads a value at its leader.
async fn check_value(broker: &mut Broker, keys: &[String]) {
    for key in keys {
        let request = ValueRequest { key_partition: key.clone().into(), key: "value".into() };
        for payload in ["set", ""] {
            let ValueRequest { key_partition, key } = request.clone();
            let message = Message { key_partition, key, payload: payload.into(), retain: true, ..Message::default() };
            broker.push(PushRequest { messages: vec![message], ..PushRequest::default() }).await.unwrap();
            let value = broker.value(request.clone()).await.unwrap().into_inner().value;
            assert_eq!(value.map(|it| it.payload), (!payload.is_empty()).then(|| payload.into()));
        }
    }
    let long_key = ValueRequest { key: vec![b'k'; 5_000].into(), ..ValueRequest::default() };
    assert_refused(broker.value(long_key).await, Code::InvalidArgument, ErrorCode::LimitExceeded);
}

async fn check_responders(broker: &mut Broker) {
    let _service = subscribe(broker, "served").await;
    let mut are_absent = async |key: &'static str| {
        let request = RespondersRequest { key: key.into(), ..RespondersRequest::default() };
        broker.responders(request).await.unwrap().into_inner().are_absent
    };
    // The answer is also false while it is not certain.
    until("no responder is found", async || are_absent("unserved").await, |are_absent| *are_absent).await;
    assert!(!are_absent("served").await);
}

/// Refusals arrive in the headers of a response, or in its trailers.
async fn check_errors(broker: &mut Broker) {
    let too_many = PushRequest { messages: vec![Message::default(); 65_537], ..PushRequest::default() };
    assert_refused(broker.push(too_many.clone()).await, Code::InvalidArgument, ErrorCode::BatchTooLarge);
    let mut responses = broker.push_stream(stream::iter([too_many])).await.unwrap().into_inner();
    assert_refused(responses.message().await, Code::InvalidArgument, ErrorCode::BatchTooLarge);

    let mut deliveries = broker.subscribe(opening("ends with \\")).await.unwrap().into_inner();
    assert_refused(deliveries.message().await, Code::InvalidArgument, ErrorCode::BadPattern);

    let joined = ask(broker, consume_request::Request::Join(member::join(GROUP, "other", 2))).await;
    assert_refused(joined, Code::FailedPrecondition, ErrorCode::GroupMismatch);

    let long_key = RespondersRequest { key: vec![b'k'; 4_097].into(), ..RespondersRequest::default() };
    assert_refused(broker.responders(long_key).await, Code::InvalidArgument, ErrorCode::LimitExceeded);
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, status: Code, code: ErrorCode) {
    let error = result.unwrap_err();
    assert_eq!(error.code(), status, "{error}");
    assert_eq!(error.metadata().get(CODE_METADATA).unwrap(), code.name(), "{error}");
    assert!(!error.message().is_empty());
}

fn is_served<T>(result: &Result<T, Status>) -> bool {
    !result.as_ref().is_err_and(|error| error.code() == Code::Unavailable)
}

async fn next<T>(responses: &mut Streaming<T>) -> T {
    responses.message().await.unwrap().unwrap()
}

/// Makes a `Consume` call with one request, and returns the first response.
async fn ask(broker: &mut Broker, request: consume_request::Request) -> Result<ConsumeResponse, Status> {
    let requests = stream::iter([ConsumeRequest { request: Some(request) }]);
    Ok(broker.consume(requests).await?.into_inner().message().await?.unwrap())
}

/// Returns a confirmed subscription.
async fn subscribe(broker: &mut Broker, pattern: &'static str) -> Streaming<Delivery> {
    let mut deliveries = broker.subscribe(opening(pattern)).await.unwrap().into_inner();
    assert_eq!(next(&mut deliveries).await.confirmed.unwrap().vbuckets, 1 << VBUCKET_BITS);
    deliveries
}

fn opening(pattern: &'static str) -> impl Stream<Item = SubscribeRequest> {
    let open = Open { patterns: vec![pattern.into()], ..Open::default() };
    stream::iter([SubscribeRequest { request: Some(subscribe_request::Request::Open(open)) }])
}

/// One message for each key, whose payload is the key.
fn push_of(keys: &[String]) -> PushRequest {
    let message = |key: &String| Message { key: key.clone().into(), payload: key.clone().into(), ..Message::default() };
    PushRequest { messages: keys.iter().map(message).collect(), ..PushRequest::default() }
}

/// The outcome of each message, and whether the message is a duplicate.
fn outcomes(response: &PushResponse) -> Vec<(OutcomeKind, bool)> {
    response.outcomes.iter().flat_map(|it| vec![(it.kind(), it.duplicate); it.count as usize]).collect()
}

fn vbucket(key: &str) -> u32 {
    crc32fast::hash(key.as_bytes()) >> (32 - VBUCKET_BITS)
}
