//! Tests each kind of call against a proxy that answers in the place of its node.

use std::sync::Arc;
use std::time::Duration;

use broky_client::{
    CallError, Client, ConnectError, GroupError, Message, SubscribeError, SubscribeOptions, TopologyError,
};
use bytes::Bytes;
use h2::Reason;
use http::Response;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::group::{next, push};
use crate::support::{Broker, in_time};

/// How the proxy answers each call while its node is away.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// A web page with this HTTP status.
    Page(u16),
    /// This HTTP status, and the gRPC status UNAVAILABLE.
    Unavailable(u16),
    /// A gRPC response that ends without a status.
    NoStatus,
    Reset(Reason),
    GoAway(Reason),
}

const PASSING: [Fault; 13] = [
    Fault::Page(200),
    Fault::Page(429),
    Fault::Page(500),
    Fault::Page(502),
    Fault::Page(503),
    Fault::Page(504),
    Fault::Unavailable(204),
    Fault::NoStatus,
    Fault::Reset(Reason::NO_ERROR),
    Fault::Reset(Reason::REFUSED_STREAM),
    Fault::Reset(Reason::INTERNAL_ERROR),
    Fault::GoAway(Reason::NO_ERROR),
    Fault::GoAway(Reason::ENHANCE_YOUR_CALM),
];

/// The only way to a node. A change of `fault` closes all connections.
struct Proxy {
    broker: Broker,
    address: String,
    fault: watch::Sender<Option<Fault>>,
    /// The paths of the calls that got a fault.
    failed: Arc<watch::Sender<Vec<String>>>,
}

impl Proxy {
    async fn start(fault: Option<Fault>) -> Self {
        let broker = Broker::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        broker.lock().map.nodes = vec![address.clone()];
        let proxy = Self { broker, address, fault: watch::Sender::new(fault), failed: Arc::default() };
        tokio::spawn(accept(listener, proxy.broker.address(), proxy.fault.subscribe(), proxy.failed.clone()));
        proxy
    }

    fn client(&self) -> Client {
        let builder = Client::builder().address(&self.address);
        builder.backoff(Duration::from_millis(1), Duration::from_millis(20)).connect_lazily().unwrap()
    }

    /// Waits until the client has repeated a call of this method after a fault.
    async fn until_retried(&self, method: &str) {
        let is_retried = |paths: &Vec<String>| paths.iter().filter(|path| path.ends_with(method)).count() >= 2;
        in_time(self.failed.subscribe().wait_for(is_retried)).await.unwrap();
    }
}

async fn accept(
    listener: TcpListener,
    node: String,
    mut faults: watch::Receiver<Option<Fault>>,
    failed: Arc<watch::Sender<Vec<String>>>,
) {
    while let Ok((socket, _)) = listener.accept().await {
        socket.set_nodelay(true).unwrap();
        let fault = *faults.borrow_and_update();
        let served = serve(socket, node.clone(), fault, failed.clone());
        let mut faults = faults.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = served => {}
                _ = faults.changed() => {}
            }
        });
    }
}

async fn serve(
    mut socket: TcpStream,
    node: String,
    fault: Option<Fault>,
    failed: Arc<watch::Sender<Vec<String>>>,
) -> Option<()> {
    let Some(fault) = fault else {
        let mut node = TcpStream::connect(node).await.ok()?;
        return tokio::io::copy_bidirectional(&mut socket, &mut node).await.ok().map(drop);
    };
    let mut connection = h2::server::handshake(socket).await.ok()?;
    loop {
        let (request, mut responder) = connection.accept().await?.ok()?;
        let path = request.uri().path().to_owned();
        let head = |status, kind| Response::builder().status(status).header("content-type", kind);
        match fault {
            Fault::Page(status) => {
                let mut body = responder.send_response(head(status, "text/html").body(()).unwrap(), false).ok()?;
                body.send_data(Bytes::from("<html>\r\n<h1>Sorry</h1>\r\n</html>\r\n"), true).ok()?;
            }
            Fault::Unavailable(status) => {
                let head = head(status, "application/grpc").header("grpc-status", "14");
                responder.send_response(head.body(()).unwrap(), true).ok()?;
            }
            Fault::NoStatus => drop(responder.send_response(head(200, "application/grpc").body(()).unwrap(), true)),
            Fault::Reset(reason) => responder.send_reset(reason),
            // The first call of each connection asks for heartbeats, and must not hide the second one.
            Fault::GoAway(_) if path.ends_with("Heartbeats") => {}
            Fault::GoAway(reason) => connection.abrupt_shutdown(reason),
        }
        failed.send_modify(|paths| paths.push(path));
    }
}

#[tokio::test]
async fn subscription_continues_after_the_faults_of_a_proxy() {
    for fault in PASSING {
        let proxy = Proxy::start(None).await;
        let client = proxy.client();
        let mut subscription = in_time(client.subscribe(SubscribeOptions::new(["*"]))).await.unwrap();
        proxy.fault.send_replace(Some(fault));
        tokio::select! {
            batch = subscription.next_batch() => panic!("{fault:?}: {:?}", batch.map(Result::err)),
            () = proxy.until_retried("Subscribe") => {}
        }
        proxy.fault.send_replace(None);
        push(&client, 0..1).await;
        assert_eq!(in_time(subscription.next_batch()).await.unwrap().unwrap().messages().count(), 1, "{fault:?}");
    }
}

#[tokio::test]
async fn member_and_producer_continue_after_the_faults_of_a_proxy() {
    for fault in PASSING {
        let proxy = Proxy::start(None).await;
        let client = proxy.client();
        let mut member = in_time(async { client.group("g", ["*"]).await }).await.unwrap();
        proxy.fault.send_replace(Some(fault));
        let producer = client.producer().unwrap();
        let ticket = producer.push(Message::new("k", "0")).await.unwrap();
        proxy.until_retried("Consume").await;
        proxy.until_retried("PushStream").await;
        proxy.fault.send_replace(None);
        in_time(ticket).await.unwrap();
        assert_eq!(next(&mut member).await.payload(), b"0", "{fault:?}");
    }
}

#[tokio::test]
async fn single_calls_report_the_faults_of_a_proxy_as_retryable() {
    for fault in PASSING {
        let proxy = Proxy::start(Some(fault)).await;
        let client = proxy.client();
        let error = in_time(client.topology()).await.unwrap_err();
        assert!(matches!(&error, TopologyError::Call(call) if call.is_retryable()), "{fault:?}: {error}");
        let error = in_time(client.push(&[Message::new("k", "0")])).await.unwrap_err();
        assert!(error.is_unknown(), "{fault:?}: {error}");
    }
}

#[tokio::test]
async fn first_connection_does_not_take_a_proxy_for_its_node() {
    for fault in [Fault::Page(502), Fault::Unavailable(200), Fault::Unavailable(204)] {
        let proxy = Proxy::start(Some(fault)).await;
        let error = in_time(Client::connect([&proxy.address])).await.unwrap_err();
        assert!(matches!(error, ConnectError::Unreachable { .. }) && error.is_retryable(), "{fault:?}: {error}");
    }
}

#[tokio::test]
async fn rejection_by_a_proxy_is_permanent() {
    for status in [400, 401, 403, 404] {
        let proxy = Proxy::start(Some(Fault::Page(status))).await;
        let client = proxy.client();
        let error = in_time(client.subscribe(SubscribeOptions::new(["*"]))).await.unwrap_err();
        assert!(matches!(error, SubscribeError::Open(CallError::Invalid(_))), "{status}: {error}");
        let error = in_time(async { client.group("g", ["*"]).await }).await.unwrap_err();
        assert!(matches!(error, GroupError::Open(CallError::Invalid(_))), "{status}: {error}");
    }
}
