//! Tests of readiness: `/readyz`, `broky status --ready` and gRPC health give one answer.

use std::time::{Duration, SystemTime};

use broky_cluster_tests::grpc::{Call, Connection};
use broky_cluster_tests::wire::{Wire, framed};
use broky_proto::v1::ErrorCode;

use crate::admin::{get, http, is_ok, until_ready};
use crate::cluster::{Cluster, founders};
use crate::folder::replace;
use crate::node::ServedNode;
use crate::process::{Process, command, run, until};
use crate::tls::Folder;

const SERVING: [u8; 2] = [8, 1];
const NOT_SERVING: [u8; 2] = [8, 2];

async fn health(connection: &mut Connection, method: &str) -> Call {
    let mut call = connection.call_path(&format!("/grpc.health.v1.Health/{method}")).await;
    call.send(framed(0, Wire::new().bytes(1, "")));
    call.half_close();
    call
}

async fn check(address: &str) -> Vec<u8> {
    let mut connection = Connection::open(address.parse().unwrap()).await;
    health(&mut connection, "Check").await.next_bytes().await.unwrap().to_vec()
}

#[tokio::test]
async fn client_port_answers_before_the_founding() {
    let specs = founders(&["a", "b"], &[]);
    let a = ServedNode::spawn(&specs[0]);
    let clients = a.address.clone();
    until("it runs", || is_ok(&a.admin, "/healthz").then_some(()));
    assert_eq!(check(&clients).await, NOT_SERVING);
    let answer = http(&clients, "POST /v1/push/k HTTP/1.0\r\ncontent-length: 0\r\n\r\n");
    assert!(answer.contains(" 503 ") && answer.contains("NOT_READY"), "{answer}");
    let mut connection = Connection::open(clients.parse().unwrap()).await;
    connection.call("Topology").await.end().await.assert_refused(ErrorCode::NotReady, "in no cluster yet");
    let mut watch = health(&mut connection, "Watch").await;
    assert_eq!(watch.next_bytes().await.unwrap(), NOT_SERVING[..]);
    let push = Process::start(&mut command(&["push", "k", "--server", &clients, "--timeout", "30"]));

    let _b = ServedNode::spawn(&specs[1]);
    assert_eq!(watch.next_bytes().await.unwrap(), SERVING[..]);
    assert_eq!(check(&clients).await, SERVING);
    push.finish(b"early\n").with_code(0);
}

#[tokio::test]
async fn node_is_not_ready_without_a_majority() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    let (admin, clients) = (cluster.admin(0).to_owned(), cluster.nodes[0].address.clone());
    let mut connection = Connection::open(clients.parse().unwrap()).await;
    let mut watch = health(&mut connection, "Watch").await;
    assert_eq!(watch.next_bytes().await.unwrap(), SERVING[..]);
    cluster.nodes.truncate(1);
    until("the node is not ready", || (!is_ok(&admin, "/readyz")).then_some(()));
    cluster.nodes[0].process.until_said("sends its clients away");
    assert_eq!(check(&clients).await, NOT_SERVING);
    assert_eq!(watch.next_bytes().await.unwrap(), NOT_SERVING[..]);
    run(&["status", "--ready", "--admin", &admin]).with_code(1);
}

#[test]
fn node_stays_ready_for_an_election() {
    let names = ["a", "b", "c"];
    let mut cluster = Cluster::start(&names);
    cluster.until_replicated();
    let leader = |status: serde_json::Value| names.iter().position(|it| status["cluster"]["raft"]["leader"] == *it);
    let former = until("a raft leader", || leader(cluster.status(0)));
    until_ready(cluster.admin(usize::from(former == 0)));
    drop(cluster.nodes.remove(former));
    until("another raft leader", || {
        assert!(is_ok(cluster.admin(0), "/readyz"));
        leader(cluster.status(0)).filter(|at| *at != former)
    });
}

#[test]
fn next_node_may_stop_as_soon_as_a_restarted_one_is_ready() {
    let specs = founders(&["a", "b", "c"], &[]);
    let mut cluster = Cluster::start_from(&specs, ServedNode::spawn);
    for (spec, (name, next)) in specs.iter().zip([("a", "b"), ("b", "c"), ("c", "a")]) {
        cluster.stop(0);
        cluster.nodes.push(ServedNode::spawn(spec));
        let at = cluster.nodes.len() - 1;
        until_ready(cluster.admin(at));
        let status = cluster.status(at);
        assert!(status["cluster"]["raft"]["voters"].as_array().unwrap().contains(&name.into()), "{status}");
        run(&["status", "--can-stop", next, "--admin", cluster.admin(at)]).with_code(0);
    }
}

/// Replaces the certificate of the node n1. The new one lists only the host `broky.test`.
pub(crate) fn reissue(folder: &Folder, expires: SystemTime) {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    let key = |file| rcgen::KeyPair::from_pem(&std::fs::read_to_string(folder.file(file)).unwrap()).unwrap();
    let mut ca = rcgen::CertificateParams::default();
    ca.distinguished_name.push(rcgen::DnType::CommonName, "broky CA");
    let mut own = rcgen::CertificateParams::new(["broky.test".to_owned()]).unwrap();
    (own.extended_key_usages, own.not_after) = (vec![ClientAuth, ServerAuth], expires.into());
    let own = own.signed_by(&key("n1.key"), &rcgen::Issuer::new(ca, key("ca.key"))).unwrap();
    replace(&folder.file("n1.pem"), own.pem());
}

#[test]
fn node_is_not_ready_while_its_certificate_is_expired() {
    let folder = Folder::new();
    reissue(&folder, SystemTime::now() + Duration::from_secs(5));
    let node = folder.serve(&["--vbuckets", "16"]);
    until("the node is not ready", || (!is_ok(&node.admin, "/readyz")).then_some(()));
    run(&["status", "--ready", "--admin", &node.admin]).with_code(1).saying("certificate of this node has expired");
    assert!(get(&node.admin, "/metrics").contains("\nbroky_ready 0"));
    // The expired certificate stays in the file, as an intermediate that the chain does not need.
    let expired = std::fs::read_to_string(folder.file("n1.pem")).unwrap();
    reissue(&folder, SystemTime::now() + Duration::from_secs(600));
    replace(&folder.file("n1.pem"), std::fs::read_to_string(folder.file("n1.pem")).unwrap() + &expired);
    until_ready(&node.admin);
}
