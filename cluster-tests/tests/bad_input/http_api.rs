//! Wrong requests to the HTTP API, and foreign web pages.

use broky_cluster_tests::http::{EventStream, call, send};
use broky_cluster_tests::launch::embedded::{TestNode, first_offset};
use broky_cluster_tests::wait::in_time;
use broky_cluster_tests::with_one_and_three_workers;
use tokio::net::TcpStream;

use crate::victim::Victim;

with_one_and_three_workers!(
    wrong_requests_get_their_cause,
    body_over_the_limit_is_refused,
    wrong_and_foreign_event_ids_are_refused,
    only_allowed_web_pages_reach_the_node,
    reader_that_never_reads_harms_nobody,
);

const SUBSCRIBE: &str = "/v1/subscribe?pattern=k";

/// Asserts that no message with the key `k` is stored.
pub(crate) async fn assert_nothing_stored(victim: &Victim) {
    let first = first_offset(victim.address()).await;
    assert_eq!(call(victim.address(), "POST /v1/push/k", "", "").await.json()["offset"], first.to_string());
}

async fn wrong_requests_get_their_cause(workers: u16) {
    let victim = Victim::start(workers).await;
    for (line, headers, body, status, words) in [
        ("GET /v1/push/k", "", "", 405, "only POST"),
        ("POST /v1/values", "", "", 405, "only GET"),
        ("POST /v1/push/", "", "", 400, "names no key"),
        ("POST /v1/push/k?ttl=5s", "", "", 400, "unknown parameter"),
        ("POST /v1/push/k?ttl_ms=-1", "", "", 400, "ttl_ms must be"),
        ("POST /v1/push/k?header=a", "", "", 400, "NAME=VALUE"),
        ("POST /v1/push/k?producer=1", "", "", 400, "belong together"),
        ("POST /v1/push/k?token=secret", "", "", 400, "Authorization"),
        ("POST /v1/push/k", "content-encoding: gzip\r\n", "", 400, "Content-Encoding"),
        ("POST /v1/push", "", "{\"key\":\"k\"}\n{\"key\":k}", 400, "line 2"),
        ("POST /v1/request/k?timeout_ms=0", "", "", 400, "at least 1"),
        ("GET /v1/subscribe", "", "", 400, "at least one pattern"),
        ("GET /v1/subscribe?pattern=%5C", "", "", 400, "BAD_PATTERN"),
        ("GET /v1/subscribe?pattern=k&from=now", "", "", 400, "from must be"),
        ("GET /v1/values?pattern=k&from=live", "", "", 400, "unknown parameter"),
    ] {
        let answer = call(victim.address(), line, headers, body).await;
        assert!(answer.status == status && answer.body.contains(words), "{line}: {answer:?}");
        assert_eq!(answer.json()["retry"], false, "{line}");
    }
    assert_nothing_stored(&victim).await;
    victim.assert_unharmed().await;
}

async fn body_over_the_limit_is_refused(workers: u16) {
    let victim = Victim::start(workers).await;
    let chunked = "POST /v1/push/k HTTP/1.1\r\nhost: x\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n";
    let chunks = format!("{chunked}{}0\r\n\r\n", format!("10000\r\n{}\r\n", "x".repeat(1 << 16)).repeat(65));
    for (answer, code) in [
        (call(victim.address(), "POST /v1/push/k", "", vec![0; (1 << 20) + 1]).await, "MESSAGE_TOO_LARGE"),
        (call(victim.address(), "POST /v1/push/k", "", vec![0; 8 << 20]).await, "MESSAGE_TOO_LARGE"),
        (send(victim.address(), chunks.as_bytes()).await, "MESSAGE_TOO_LARGE"),
        (call(victim.address(), "POST /v1/push", "", vec![b'\n'; (4 << 20) + 1]).await, "BATCH_TOO_LARGE"),
        (call(victim.address(), "POST /v1/push", "", "{\"key\":\"k\"}\n".repeat(65_537)).await, "BATCH_TOO_LARGE"),
    ] {
        assert_eq!((answer.status, answer.json()["code"].as_str()), (413, Some(code)), "{answer:?}");
    }
    assert_nothing_stored(&victim).await;
    victim.assert_unharmed().await;
}

#[tokio::test]
async fn refusal_over_http2_lets_the_upload_continue() {
    let victim = Victim::start(1).await;
    let socket = TcpStream::connect(victim.address()).await.unwrap();
    let (mut sender, connection) = h2::client::handshake(socket).await.unwrap();
    let connection = tokio::spawn(connection);
    let request = http::Request::post("http://localhost/v1/push/k").header("content-length", 5 << 20);
    let (response, mut body) = sender.send_request(request.body(()).unwrap(), false).unwrap();
    body.send_data(vec![0; 1 << 20].into(), false).unwrap();
    // The stream's window is smaller than the sent data, so it opens only while the node reads.
    body.reserve_capacity(1);
    let capacity = in_time("the window opens", std::future::poll_fn(|cx| body.poll_capacity(cx))).await;
    assert!(matches!(capacity, Some(Ok(_))), "{capacity:?}");
    assert_eq!(in_time("the answer", response).await.unwrap().status(), 413);
    connection.abort();
    victim.assert_unharmed().await;
}

async fn wrong_and_foreign_event_ids_are_refused(workers: u16) {
    let (victim, other) = (Victim::start(workers).await, TestNode::start(1));
    let id_of = async |address, target| {
        let mut stream = EventStream::open(address, target, "").await.unwrap();
        stream.next().await;
        stream.last_id
    };
    let target = "/v1/subscribe?pattern=a";
    let own = id_of(victim.address(), target).await;
    for (id, status, words) in [
        ("17".to_owned(), 400, "no event id"),
        // Its checksums match, but it names the vbucket 2^32 - 1.
        ("AQcHBwcHBwcHBwcHBwcHBwclwPqA_f____v_____-fPnB5SN-yo".to_owned(), 400, "no event id"),
        (own[..own.len() - 1].to_owned(), 400, "cut or altered"),
        (id_of(victim.address(), "/v1/subscribe?pattern=other").await, 400, "other patterns"),
        (id_of(other.address(), target).await, 409, "FOREIGN_CLUSTER"),
    ] {
        let answer =
            EventStream::open(victim.address(), target, &format!("last-event-id: {id}\r\n")).await.unwrap_err();
        assert!(answer.status == status && answer.body.contains(words), "{answer:?}");
    }
    victim.assert_unharmed().await;
}

async fn only_allowed_web_pages_reach_the_node(workers: u16) {
    let origins = vec!["https://shop.example".parse().unwrap()];
    let victim = Victim::of(TestNode::start_with(workers, |config| config.allowed_origins = origins)).await;
    let lines = [
        "POST /v1/push/k",
        "POST /v1/push",
        "POST /v1/request/k",
        "GET /v1/values?pattern=k",
        "GET /v1/subscribe?pattern=k",
    ];
    for headers in [
        "host: localhost\r\norigin: https://evil.example\r\n",
        "host: localhost\r\norigin: https://shop.example.evil.example\r\n",
        "host: localhost:7400\r\norigin: http://localhost:8000\r\n",
        "host: localhost\r\norigin: null\r\n",
        "host: localhost\r\nsec-fetch-site: cross-site\r\n",
        "host: evil.example\r\n",
        "host: evil.example\r\norigin: http://evil.example\r\n",
        // A node without users does not check tokens, so a token proves nothing.
        "host: evil.example\r\nauthorization: Bearer any\r\n",
    ] {
        for line in lines {
            let answer = call(victim.address(), line, headers, "{\"key\":\"k\"}").await;
            assert_eq!((answer.status, answer.json()["code"].as_str()), (403, Some("DENIED")), "{line} {headers}");
        }
    }
    assert_nothing_stored(&victim).await;
    for (line, status) in [("OPTIONS /v1/push/k", 204), ("POST /v1/push/k", 200), ("GET /v1/values", 400)] {
        let answer = call(victim.address(), line, "host: localhost\r\norigin: https://shop.example\r\n", "").await;
        assert!(answer.status == status && answer.head.contains("allow-origin: https://shop.example"), "{answer:?}");
    }
    assert_eq!(call(victim.address(), "POST /v1/push/k", "host: shop.example\r\n", "").await.status, 200);
    victim.assert_unharmed().await;
}

#[cfg(target_os = "linux")]
async fn assert_kernel_holds_little(victim: &Victim) {
    let address = format!("{:08X}:{:04X}", u32::from_ne_bytes([127, 0, 0, 1]), victim.address().port());
    // Each line has the local address in its second column, and the length of the send queue in its fifth.
    let unsent = async || {
        let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let sockets = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        sockets.filter(|it| it[1] == address).map(|it| u64::from_str_radix(&it[4][..8], 16).unwrap()).max()
    };
    // The file can omit a socket while other tests open and close theirs.
    let bytes = broky_cluster_tests::wait::until("the socket is listed", unsent, |bytes| *bytes > Some(0)).await;
    assert!(bytes < Some(512 << 10), "the kernel holds {bytes:?} bytes");
}

async fn reader_that_never_reads_harms_nobody(workers: u16) {
    let memory_bytes = (16 << 20) * usize::from(workers);
    let victim = Victim::of(TestNode::start_with(workers, |config| config.memory_bytes = memory_bytes)).await;
    let mut stalled = EventStream::open(victim.address(), SUBSCRIBE, "").await.unwrap();
    let pushed = (memory_bytes + (16 << 20)) >> 19;
    for _ in 0..pushed {
        assert_eq!(call(victim.address(), "POST /v1/push/k", "", vec![b'x'; 1 << 19]).await.status, 200);
    }
    #[cfg(target_os = "linux")]
    assert_kernel_holds_little(&victim).await;
    let (mut delivered, mut missed) = (0, 0);
    while delivered + missed < pushed as u64 {
        let event = stalled.next_news().await;
        delivered += u64::from(event["type"] == "message");
        missed += event["messages"].as_u64().unwrap_or_default();
    }
    assert!(missed > 0 && delivered + missed == pushed as u64, "{delivered} + {missed}");
    drop(stalled);
    victim.assert_unharmed().await;
}
