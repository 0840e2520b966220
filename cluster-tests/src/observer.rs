//! Reads the state of a cluster from its nodes: the cluster map from the peer port, and the rest from the admin HTTP
//! interface.
//!
//! The client protocol reports the leader of a vbucket, but not its followers. So the observer requests the whole map
//! from the peer port, which is meant for other nodes. The observer need not be a member of the cluster. Every request
//! has a time limit, because a paused node accepts connections and never replies.

use std::collections::HashMap;
use std::future::Future;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use broky_net::tls::Stream;
use broky_proto::frame::{Deframer, encode};
use broky_proto::id::{MapVersion, Member, VBucketId};
use broky_proto::peer::{Hello, Purpose, REPLY_BYTES, Reply};
use broky_proto::peer_v1::{PullMapRequest, PullMapResponse};
use broky_ring::map::{ClusterMap, MapDiff, VBucket};
use bytes::Bytes;
use h2::client::SendRequest;
use http::Request;
use prost::Message as _;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::error::HarnessError;
use crate::grpc::settings;
use crate::launch::supervisor::Supervisor;
use crate::metrics::Metrics;
use crate::secure;

/// Time limit of a request.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// Shortest interval between two polls of the cluster map.
///
/// Cluster maps are large, so constant polling would load the nodes and the harness.
const PERIOD_MIN: Duration = Duration::from_millis(20);
/// Longest interval between two polls of the cluster map.
const PERIOD_MAX: Duration = Duration::from_millis(500);
/// Scales the pause between two polls of the cluster map: the pause is 1/20 of the time waited so far. After 2 s, for
/// example, the pause is 100 ms. So long waits need few polls, and overshoot by at most about 5 %.
const LOOKS: u32 = 20;
/// Maximum number of vbuckets that [`describe_except`] lists.
const SHOWN_MAX: usize = 8;
/// Size limit for a received cluster map. The limit is larger than any real map.
const MAP_BYTES_MAX: usize = 16 << 20;

/// Pulls the whole cluster map from one node.
///
/// # Errors
/// When the node does not reply in time, or when `peer` is not the peer address of a node.
pub async fn pull_map(peer: SocketAddr) -> Result<ClusterMap, HarnessError> {
    Connections::default().pull_map(peer).await
}

/// The open connections to peer ports. Repeated polls of the cluster map reuse them, because a TLS handshake for each
/// poll would take a fifth of a core from the cluster.
#[derive(Default)]
struct Connections(HashMap<SocketAddr, Connection>);

struct Connection {
    send: SendRequest<Bytes>,
    /// The task that reads and writes the socket. It ends when this value is dropped.
    _driver: JoinSet<Result<(), h2::Error>>,
}

impl Connections {
    async fn pull_map(&mut self, peer: SocketAddr) -> Result<ClusterMap, HarnessError> {
        in_time(format!("pull the map of {peer}"), async {
            let connection = match self.0.remove(&peer) {
                Some(connection) => connection,
                None => connect(peer).await?,
            };
            let map = pull(peer, connection.send.clone()).await?;
            self.0.insert(peer, connection);
            Ok(map)
        })
        .await
    }

    async fn newest_map(&mut self, cluster: &Supervisor) -> Result<ClusterMap, HarnessError> {
        let mut newest: Result<ClusterMap, _> = Err(HarnessError::answer("the cluster map", "no node runs"));
        for (_, node) in cluster.running() {
            match (self.pull_map(node.spec.peer).await, &newest) {
                (Ok(map), Ok(known)) if map.version() <= known.version() => {}
                (Ok(map), _) => newest = Ok(map),
                (Err(error), Err(_)) => newest = Err(error),
                (Err(_), Ok(_)) => {}
            }
        }
        newest
    }
}

async fn connect(peer: SocketAddr) -> Result<Connection, HarnessError> {
    let asked = || format!("pull the map of {peer}");
    let fail = |words: &dyn std::fmt::Display| HarnessError::answer(asked(), words);
    let socket = TcpStream::connect(peer).await.map_err(HarnessError::io(asked()))?;
    socket.set_nodelay(true).map_err(HarnessError::io(asked()))?;
    let mut stream = Stream::Plain(socket);
    if let Some(tls) = secure::peer() {
        stream = tls.connect_peer(stream).await.map_err(HarnessError::io(asked()))?;
    }
    let hello = Hello { purpose: Purpose::Control, shard: 0, cluster: None, from: None, to: None };
    stream.write_all(&hello.encode()).await.map_err(HarnessError::io(asked()))?;
    stream.flush().await.map_err(HarnessError::io(asked()))?;
    let mut reply = [0; REPLY_BYTES];
    stream.read_exact(&mut reply).await.map_err(HarnessError::io(asked()))?;
    match Reply::decode(&reply) {
        Ok(Reply::Ok) => {}
        other => return Err(fail(&format!("{other:?}"))),
    }
    let (send, connection) = settings().handshake(stream).await.map_err(|error| fail(&error))?;
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    Ok(Connection { send, _driver: driver })
}

async fn pull(peer: SocketAddr, send: SendRequest<Bytes>) -> Result<ClusterMap, HarnessError> {
    let fail = |words: &dyn std::fmt::Display| HarnessError::answer(format!("pull the map of {peer}"), words);
    let request = Request::post("http://peer/broky.peer.v1.Control/PullMap")
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let request = request.body(()).map_err(|error| fail(&error))?;
    let mut ready = send.ready().await.map_err(|error| fail(&error))?;
    let (answer, mut body) = ready.send_request(request, false).map_err(|error| fail(&error))?;
    body.send_data(encode(&PullMapRequest::default()), true).map_err(|error| fail(&error))?;
    let mut answer = answer.await.map_err(|error| fail(&error))?.into_body();
    let mut deframer = Deframer::new(MAP_BYTES_MAX);
    let message = loop {
        if let Some(message) = deframer.next_message().map_err(|error| fail(&error))? {
            break message;
        }
        let Some(data) = answer.data().await else { return Err(fail(&"no map")) };
        let data = data.map_err(|error| fail(&error))?;
        // Ignore the result: `release_capacity` fails only for more bytes than were received, and these bytes have just
        // arrived.
        let _ = answer.flow_control().release_capacity(data.len());
        deframer.push(data);
    };
    let response = PullMapResponse::decode(message).map_err(|error| fail(&error))?;
    let diff: MapDiff = postcard::from_bytes(&response.diff).map_err(|error| fail(&error))?;
    let mut map = ClusterMap::default();
    if diff.version > MapVersion(0) {
        map.merge(diff).map_err(|error| fail(&error))?;
    }
    Ok(map)
}

/// Requests the cluster map from all running nodes, and returns the newest one.
///
/// # Errors
/// When no node replies.
pub async fn newest_map(cluster: &Supervisor) -> Result<ClusterMap, HarnessError> {
    Connections::default().newest_map(cluster).await
}

/// Polls the cluster map until the newest one satisfies the condition `is_met`, and returns this map.
///
/// # Errors
/// When the wait takes longer than `limit`, or when a node ends by itself.
pub async fn until_map(
    cluster: &mut Supervisor,
    what: &str,
    limit: Duration,
    is_met: impl Fn(&ClusterMap) -> bool,
) -> Result<ClusterMap, HarnessError> {
    let (begun, mut connections) = (Instant::now(), Connections::default());
    loop {
        let map = connections.newest_map(cluster).await;
        if let Ok(map) = &map
            && is_met(map)
        {
            return Ok(map.clone());
        }
        cluster.check()?;
        if begun.elapsed() > limit {
            let seen = map.map_or_else(|error| error.to_string(), |map| describe(&map));
            return Err(HarnessError::Late { what: what.to_owned(), limit, seen });
        }
        tokio::time::sleep((begun.elapsed() / LOOKS).clamp(PERIOD_MIN, PERIOD_MAX)).await;
    }
}

/// Whether every vbucket has a leader and the configured number of copies in sync. Some copies may still have to move
/// to other nodes.
#[must_use]
pub fn is_full(map: &ClusterMap) -> bool {
    let wanted = usize::from(map.copies().replicas).min(map.nodes().count());
    map.vbucket_count().is_some() && map.vbuckets().all(|(_, vb)| vb.leader.is_some() && vb.isr.len() == wanted)
}

/// Whether the map is full ([`is_full`]), and every vbucket has its copies and its leader on the nodes that the
/// placement algorithm chose.
#[must_use]
pub fn is_settled(map: &ClusterMap) -> bool {
    let is_home = |vb: &VBucket| {
        vb.learners.is_empty()
            && vb.leader.map(|leader| leader.node) == vb.target.leader()
            && vb.replicas.len() == vb.target.0.len()
            && vb.replicas.iter().all(|node| vb.target.contains(*node))
    };
    is_full(map) && map.vbuckets().all(|(_, vb)| is_home(vb))
}

/// A one-line summary of the cluster map.
#[must_use]
pub fn describe(map: &ClusterMap) -> String {
    let count = |is: &dyn Fn(&VBucket) -> bool| map.vbuckets().filter(|(_, vb)| is(vb)).count();
    let nodes: Vec<_> = map
        .nodes()
        .map(|(id, node)| {
            let leads = count(&|vb| vb.leader.is_some_and(|leader| leader.node == id));
            let in_sync = count(&|vb| vb.isr.iter().any(|member| member.node == id));
            format!("{} {:?} leads {leads} in sync {in_sync}", node.name, node.liveness)
        })
        .collect();
    format!(
        "map {} of {}: {} vbuckets, {} without leader, {} with fewer than their copies in sync, {} learning; {}",
        map.version(),
        map.cluster(),
        map.vbuckets().count(),
        count(&|vb| vb.leader.is_none()),
        count(&|vb| vb.isr.len() < vb.replicas.len()),
        count(&|vb| !vb.learners.is_empty()),
        nodes.join(", ")
    )
}

/// A one-line summary of the cluster map, and some of the vbuckets that fail the condition `is_fine`.
#[must_use]
pub fn describe_except(map: &ClusterMap, is_fine: impl Fn(VBucketId) -> bool) -> String {
    let name = |member: &Member| map.node(member.node).map_or_else(|| member.to_string(), |node| node.name.clone());
    let wrong: Vec<_> = map
        .vbuckets()
        .filter(|(id, _)| !is_fine(*id))
        .take(SHOWN_MAX)
        .map(|(id, vb)| {
            let leader = vb.leader.as_ref().map_or_else(|| "nobody".to_owned(), name);
            let in_sync: Vec<_> = vb.isr.iter().map(name).collect();
            format!("vbucket {id} led by {leader} in epoch {}, in sync {}", vb.epoch, in_sync.join(" "))
        })
        .collect();
    format!("{}; among the others {}", describe(map), wrong.join(", "))
}

/// Drains a node in the same way as `broky drain`. Waits until the node has no copies and no raft vote, and every
/// vbucket has all its copies in sync on other nodes.
///
/// # Errors
/// When the node refuses the request, or when the drain takes longer than `limit`.
pub async fn drain(cluster: &mut Supervisor, at: usize, limit: Duration) -> Result<(), HarnessError> {
    let (name, address) = (cluster.node(at)?.name.clone(), cluster.node(at)?.spec.admin);
    admin(address, "POST", &format!("/nodes/{name}/drain")).await?;
    let is_empty = |map: &ClusterMap| {
        let node = map.nodes().find(|(_, node)| node.name == name).map(|(id, _)| id);
        let is_whole = |vb: &VBucket| vb.isr.len() >= vb.target.0.len() && vb.learners.is_empty();
        node.is_none_or(|id| map.copies_at(id) == 0) && map.vbuckets().all(|(_, vb)| is_whole(vb))
    };
    until_map(cluster, &format!("{name} is empty"), limit, is_empty).await?;
    let deadline = Instant::now() + limit;
    while votes(cluster, &name).await {
        if Instant::now() > deadline {
            let (what, seen) = (format!("{name} gives up its vote"), "it votes".to_owned());
            return Err(HarnessError::Late { what, limit, seen });
        }
        tokio::time::sleep(PERIOD_MIN).await;
    }
    Ok(())
}

/// Whether a node is a voter of the raft group, according to at least one running node.
async fn votes(cluster: &Supervisor, name: &str) -> bool {
    for (_, node) in cluster.running() {
        let Ok(status) = status(node.spec.admin).await else { continue };
        let voters = status.pointer("/cluster/raft/voters").and_then(Value::as_array);
        if voters.into_iter().flatten().any(|voter| voter == name) {
            return true;
        }
    }
    false
}

/// The name of the raft leader, according to the first node that knows the raft leader.
pub async fn raft_leader(cluster: &Supervisor) -> Option<String> {
    for (_, node) in cluster.running() {
        let Ok(status) = status(node.spec.admin).await else { continue };
        if let Some(leader) = status.pointer("/cluster/raft/leader").and_then(Value::as_str) {
            return Some(leader.to_owned());
        }
    }
    None
}

/// The state of a node, as JSON.
///
/// # Errors
/// When the node does not reply, or when the text is not JSON.
pub async fn status(address: SocketAddr) -> Result<Value, HarnessError> {
    let text = admin(address, "GET", "/status").await?;
    serde_json::from_str(&text).map_err(|error| HarnessError::answer("status", error))
}

/// The metrics of a node.
///
/// # Errors
/// When the node does not reply, or when the text is not in Prometheus' format.
pub async fn metrics(address: SocketAddr) -> Result<Metrics, HarnessError> {
    let text = admin(address, "GET", "/metrics").await?;
    Metrics::parse(&text).map_err(|words| HarnessError::answer("metrics", words))
}

/// Sends a request to a node's admin HTTP interface. Returns the body of the response.
///
/// # Errors
/// When the node does not reply in time, or when the status is not 200.
pub async fn admin(address: SocketAddr, method: &str, path: &str) -> Result<String, HarnessError> {
    let asked = format!("{method} {path} at {address}");
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.map_err(HarnessError::io(&*asked))?;
        let token = crate::program::admin::ADMIN_TOKEN;
        let headers = format!("host: {address}\r\nauthorization: Bearer {token}\r\ncontent-length: 0\r\n");
        let request = format!("{method} {path} HTTP/1.0\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await.map_err(HarnessError::io(&*asked))?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.map_err(HarnessError::io(&*asked))?;
        Ok(answer)
    };
    let answer = in_time(asked.clone(), exchange).await?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    match head.split(' ').nth(1) {
        Some("200") => Ok(body.to_owned()),
        _ => Err(HarnessError::answer(asked, format!("{head} {body}"))),
    }
}

async fn in_time<T>(what: String, asking: impl Future<Output = Result<T, HarnessError>>) -> Result<T, HarnessError> {
    let late = HarnessError::Late { what, limit: ANSWER_LIMIT, seen: "no answer".to_owned() };
    tokio::time::timeout(ANSWER_LIMIT, asking).await.unwrap_or(Err(late))
}
