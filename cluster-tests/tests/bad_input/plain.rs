//! Clients that break the plain framing. The crate `net` tests each fault; here a whole node must outlive them.

use broky_client::{Client, Message};
use broky_cluster_tests::outcomes::assert_all_ok;
use broky_cluster_tests::wait::in_time;
use broky_cluster_tests::with_one_and_three_workers;
use broky_net::plain::{Agreed, Kind, offer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::victim::Victim;

with_one_and_three_workers!(
    bad_frame_gets_its_reason_and_ends_the_connection,
    calls_of_a_peer_that_never_reads_end_with_it,
    only_the_calls_of_the_broker_are_served,
    client_offers_the_framing_unless_it_is_told_not_to,
);

async fn connect(victim: &Victim) -> TcpStream {
    let socket = TcpStream::connect(victim.address()).await.unwrap();
    let Ok(Agreed::Plain(socket, _)) = in_time("the answer", offer(socket, u32::MAX)).await else { panic!("declined") };
    socket
}

fn frame(kind: Kind, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&[kind as u8, a, b, c][..], &stream.to_be_bytes(), payload].concat()
}

fn open(stream: u32, path: &str) -> Vec<u8> {
    frame(Kind::Open, stream, format!("{path}\ncontent-type:application/grpc").as_bytes())
}

/// Reads until the node has sent `words`.
async fn expect(socket: &mut TcpStream, words: &str) {
    let mut said = Vec::new();
    while !String::from_utf8_lossy(&said).contains(words) {
        let count = in_time(words, socket.read_buf(&mut said)).await.unwrap();
        assert!(count > 0, "{words:?} is not in {:?}", String::from_utf8_lossy(&said));
    }
}

async fn bad_frame_gets_its_reason_and_ends_the_connection(workers: u16) {
    let victim = Victim::start(workers).await;
    let push = open(1, "/broky.v1.Broker/PushStream");
    for (bytes, words) in [(&[99; 8], "unknown kind 99"), (b"\0\xff\xff\xff\0\0\0\x01", "announces 16777215 bytes")] {
        let mut socket = connect(&victim).await;
        socket.write_all(&[&push[..], bytes].concat()).await.unwrap();
        expect(&mut socket, words).await;
        in_time("the end", socket.read_to_end(&mut Vec::new())).await.unwrap();
    }
    let mut socket = connect(&victim).await;
    socket.write_all(&[push, frame(Kind::Data, 1, b"\0\x7f\0\0\0")].concat()).await.unwrap();
    expect(&mut socket, "broky-code:BATCH_TOO_LARGE").await;
    socket.write_all(&frame(Kind::Data, 1, &[0; 100])[..50]).await.unwrap();
    drop(socket);
    victim.assert_unharmed().await;
}

async fn calls_of_a_peer_that_never_reads_end_with_it(workers: u16) {
    let victim = Victim::start(workers).await;
    let mut socket = connect(&victim).await;
    let flooding = async {
        for first in (1..u32::MAX).step_by(100) {
            let calls: Vec<_> = (first..first + 100).flat_map(|it| open(it, "/broky.v1.Broker/Topology")).collect();
            socket.write_all(&calls).await?;
        }
        std::io::Result::Ok(())
    };
    assert!(in_time("the node closes the connection", flooding).await.is_err());
    victim.assert_unharmed().await;
}

async fn only_the_calls_of_the_broker_are_served(workers: u16) {
    let victim = Victim::start(workers).await;
    let mut socket = connect(&victim).await;
    socket.write_all(&open(1, "/v1/push")).await.unwrap();
    expect(&mut socket, "404").await;
    drop(socket);
    victim.assert_unharmed().await;
}

async fn client_offers_the_framing_unless_it_is_told_not_to(workers: u16) {
    let victim = Victim::start(workers).await;
    for is_grpc_only in [false, true] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let builder = Client::builder().address(listener.local_addr().unwrap().to_string()).grpc_only(is_grpc_only);
        let mut node = TcpStream::connect(victim.address()).await.unwrap();
        let (answered, answer) = tokio::sync::oneshot::channel();
        let carrying = tokio::spawn(async move {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut opening = [0; broky_net::plain::OFFER_BYTES];
            client.read_exact(&mut opening).await.unwrap();
            node.write_all(&opening).await.unwrap();
            let mut first = [0];
            node.peek(&mut first).await.unwrap();
            answered.send(first).unwrap();
            tokio::io::copy_bidirectional(&mut client, &mut node).await
        });
        let client = builder.connect().await.unwrap();
        assert_eq!(answer.await.unwrap(), if is_grpc_only { [0] } else { *b"b" });
        assert_all_ok(&client.push(&[Message::new("k", "x")]).await.unwrap());
        client.close().await;
        carrying.abort();
    }
    victim.assert_unharmed().await;
}
