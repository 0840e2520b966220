//! Checks the large MQTT messages that a release has stored once for several sessions.

use std::net::SocketAddr;

use broky_cluster_tests::mqtt_client::{CONNACK, Hello, packet, text};
use broky_cluster_tests::wait::in_time;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::cluster::Cluster;
use crate::process::until;

const PUBLISH: u8 = 0x32;
const REPEATED_PUBLISH: u8 = 0x3a;
const PUBACK: u8 = 0x40;

/// `add_bodies` in the script `write-state` has left these sessions. The cluster must already accept MQTT.
pub(super) async fn assert_bodies_reach_each_session(cluster: &Cluster) {
    until_stored_bodies(cluster, 2);
    let address = cluster.nodes[0].address.parse().unwrap();
    // The sessions read one after the other, so a body that ends with its first reader fails the test.
    let mut connections = Vec::new();
    for (client_id, first) in [("updating", REPEATED_PUBLISH), ("asleep-1", PUBLISH), ("asleep-2", PUBLISH)] {
        let mut stream = resume(address, client_id).await;
        acknowledge(&mut stream, first, &b"first".repeat(400)).await;
        acknowledge(&mut stream, PUBLISH, &b"second".repeat(4_000)).await;
        connections.push(stream);
    }
    until_stored_bodies(cluster, 0);
}

fn until_stored_bodies(cluster: &Cluster, count: u32) {
    // A busy node answers without metrics.
    let stored = |admin: &str| -> Option<u32> {
        let page = crate::admin::get(admin, "/metrics");
        page.lines().find_map(|line| line.strip_prefix("broky_mqtt_stored_bodies "))?.parse().ok()
    };
    let total = || cluster.nodes.iter().map(|node| stored(&node.admin)).sum::<Option<u32>>();
    until(&format!("the nodes store {count} bodies"), || total().filter(|total| *total == count));
}

async fn resume(address: SocketAddr, client_id: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&Hello { client_id, session_expiry_s: 86_400, ..Hello::default() }.encode()).await.unwrap();
    let (first, body) = in_time("the CONNACK", read_packet(&mut stream)).await;
    assert_eq!((first, &body[..2]), (CONNACK, &[1, 0][..]), "the session {client_id} is lost");
    stream
}

/// Expects a message with this first byte and this payload, and sends its PUBACK.
async fn acknowledge(stream: &mut TcpStream, expected_first: u8, payload: &[u8]) {
    let (first, body) = in_time("a large message", read_packet(stream)).await;
    assert_eq!(first, expected_first);
    let (packet_id, rest) = body.strip_prefix(&text("firmware")[..]).unwrap().split_at(2);
    // The zero is the length of the properties.
    assert!(rest.strip_prefix(&[0]) == Some(payload), "another payload: {}", rest.escape_ascii());
    stream.write_all(&packet(PUBACK, &[packet_id])).await.unwrap();
}

/// The first byte and the body of a packet. `MqttClient` reads only short ones.
async fn read_packet(stream: &mut TcpStream) -> (u8, Vec<u8>) {
    let first = stream.read_u8().await.unwrap();
    let mut length = 0;
    for shift in [0, 7, 14, 21] {
        let byte = stream.read_u8().await.unwrap();
        length |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            break;
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.unwrap();
    (first, body)
}
