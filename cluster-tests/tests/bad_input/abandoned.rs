//! An HTTP request that its client never finishes.
//!
//! The test waits 30 seconds for the node's time limit. Tests start in alphabetical order, so the name of this module
//! lets the other tests run during the wait.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::http_api::assert_nothing_stored;
use crate::victim::Victim;

#[tokio::test]
async fn unfinished_body_times_out_and_is_not_stored() {
    let victim = Victim::start(1).await;
    let begin = async |body: &str| {
        let mut stream = TcpStream::connect(victim.address()).await.unwrap();
        let request = format!("POST /v1/push/k HTTP/1.0\r\ncontent-length: 10\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    };
    drop(begin("cut").await);
    for mut stream in [begin("").await, begin("half").await] {
        let mut answer = String::new();
        tokio::time::timeout(Duration::from_secs(90), stream.read_to_string(&mut answer)).await.unwrap().unwrap();
        assert!(answer.starts_with("HTTP/1.0 408") && answer.contains("TIMED_OUT"), "{answer}");
    }
    assert_nothing_stored(&victim).await;
    victim.assert_unharmed().await;
}
