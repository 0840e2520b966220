//! Two MQTT clients with one client id.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use broky_cluster_tests::wait::DEADLINE;

use crate::node::ServedNode;
use crate::process::until;

/// A CONNECT of MQTT 3.1.1 with the client id `twin`.
const CONNECT: &[u8] = b"\x10\x10\0\x04MQTT\x04\x02\0\0\0\x04twin";

#[test]
fn log_names_a_client_id_that_is_taken_over_again_and_again() {
    let node = ServedNode::start();
    let mut connected = None;
    until("the warning", || {
        let mut client = TcpStream::connect(&node.address).unwrap();
        client.set_read_timeout(Some(DEADLINE)).unwrap();
        client.write_all(CONNECT).unwrap();
        let mut connack = [0; 4];
        client.read_exact(&mut connack).unwrap();
        assert_eq!(connack, [0x20, 2, 0, 0]);
        // The previous connection stays open until this one has taken its place.
        connected.replace(client);
        node.stderr().lines().find(|line| line.contains("its own client id") && line.contains("twin")).map(drop)
    });
    node.stop();
}
