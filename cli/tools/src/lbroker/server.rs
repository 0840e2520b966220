//! `lbroker server`: connects clients of the lbroker protocol to a broky cluster, until a signal stops the server.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use broky_flags::lbroker::ServerArgs;
use broky_shell::exit::{CONFIG, OrExit as _, UNAVAILABLE, fail};
use broky_shell::say;
use broky_shell::signals::{Ending, Signals};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

use super::connection::Connection;
use super::gateway::{Gateway, LogFormat};
use crate::node::LocalNode;

/// At shutdown, the server waits at most this long for the cluster to store the published messages.
const FINISH_WITHIN: Duration = Duration::from_secs(2);
/// If the server has started its own broky node, it checks at this interval that the node still runs.
const CHECK_NODE_EVERY: Duration = Duration::from_millis(500);
/// TCP keep-alive probes begin when a client has sent nothing for this long.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// The pause after an error of the listener, for example when the process has too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn run(args: &ServerArgs, log: Option<LogFormat>) -> anyhow::Result<()> {
    let mut signals = Signals::of_command()?;
    let address = SocketAddr::new(args.listen, args.port);
    // Listen before connecting to the cluster, so that early clients are not refused. Their connections wait in the
    // kernel until the gateway is ready.
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("cannot listen at {address}")).or_exit(CONFIG)?;

    let mut node = if args.has_cluster() { None } else { Some(LocalNode::start()?) };
    let servers = node.as_ref().map_or(args.server.clone(), |node| vec![node.address.clone()]);
    let ending = tokio::select! {
        ending = serve(args, &servers, &listener, log, &mut signals) => ending?,
        error = node_end(&mut node) => return Err(error),
    };
    ending.outcome()
}

/// Connects to the cluster, and serves clients until a signal arrives.
async fn serve(
    args: &ServerArgs,
    servers: &[String],
    listener: &TcpListener,
    log: Option<LogFormat>,
    signals: &mut Signals<Ending>,
) -> anyhow::Result<Ending> {
    let (gateway, mut subscription) = tokio::select! {
        opened = Gateway::open(args, servers) => opened?,
        ending = signals.next() => return Ok(ending),
    };
    let address = listener.local_addr()?;
    let others = if address.ip().is_loopback() { " on this machine; --listen 0.0.0.0 admits others" } else { "" };
    say!("broky: lbroker clients can connect to {address}{others}");
    let ending = tokio::select! {
        Err(error) = gateway.deliver(&mut subscription) => return Err(error),
        never = gateway.backlog.settle() => match never {},
        never = accept(&gateway, listener, args.connections_max) => match never {},
        never = gateway.keep_reporting(args.metrics_interval, log) => match never {},
        ending = signals.next() => ending,
    };
    if args.has_cluster() {
        gateway.finish(FINISH_WITHIN).await;
    }
    Ok(ending)
}

async fn accept(gateway: &Rc<Gateway>, listener: &TcpListener, connections_max: usize) -> Infallible {
    loop {
        match listener.accept().await {
            Ok((_, peer)) if gateway.hub.borrow().connections() >= connections_max => {
                say!("broky: refused client {peer}: the limit is {connections_max} (--connections-max)");
            }
            Ok((stream, peer)) => {
                // An error means that the client has left. The connection then ends by itself.
                let _ = prepare(&stream);
                tokio::task::spawn_local(Connection::new(gateway, peer).serve(stream));
            }
            Err(error) => {
                say!("broky: cannot accept a client: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Turns off Nagle's algorithm, and turns on TCP keep-alive to detect dead clients.
fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE))
}

/// If this command has started its own broky node, waits until that node exits. Otherwise never returns.
async fn node_end(node: &mut Option<LocalNode>) -> anyhow::Error {
    let Some(node) = node else { return std::future::pending().await };
    while node.is_running() {
        tokio::time::sleep(CHECK_NODE_EVERY).await;
    }
    fail(UNAVAILABLE, "the node of this gateway has ended")
}
