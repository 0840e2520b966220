//! The copier: one thread that copies the bytes of each publisher to all subscribers. It has no keys, stores nothing,
//! confirms nothing and does not poll. So it shows the cost of the kernel and of the generator alone.
//!
//! A client sends [`HELLO`] and a number of eight bytes: the size of its messages, or zero for a subscriber. The copier
//! answers with [`WELCOME`]. Then only payloads follow. The copier forwards whole payloads, so that those of different
//! publishers do not mix.

use std::cell::RefCell;
use std::convert::Infallible;
use std::rc::{Rc, Weak};

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf as _, BytesMut};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};

use super::plan::Plan;
use super::run::{Outgoing, Sink};
use super::target::{Publish, Receive, Target};
use super::units::{narrow, wide};
use super::wire::{BUFFER_BYTES_MAX, Wire, in_time};

const HELLO: &[u8] = b"broky-bench\r\n";
const WELCOME: &[u8] = b"copier\r\n";

/// Opens publishers and subscribers at a copier.
pub(crate) struct Copier {
    plan: Plan,
}

impl Copier {
    async fn connect(&self, announced: usize) -> Result<Client> {
        let address = self.plan.address();
        let hello = [HELLO, &wide(announced).to_be_bytes()].concat();
        let wire = Wire::open(address, &hello, WELCOME).await.with_context(|| format!("copier at {address}"))?;
        Ok(Client { wire, size: self.plan.size, output: Vec::new() })
    }
}

impl Target for Copier {
    type Publisher = Client;
    type Subscriber = Client;
    type Members = Infallible;
    type Requester = Infallible;
    type Responder = Infallible;

    fn new(plan: Plan) -> Self {
        Self { plan }
    }

    async fn publisher(&self) -> Result<Client> {
        self.connect(self.plan.size).await
    }

    async fn subscribers(&self, count: usize) -> Result<Vec<Client>> {
        ensure!(count == 1, "subscribers of the copier cannot share a connection");
        Ok(vec![self.connect(0).await?])
    }

    async fn describe(&self) -> Result<String> {
        Ok("plain copier".to_owned())
    }
}

/// A publisher or a subscriber.
pub(crate) struct Client {
    wire: Wire,
    size: usize,
    output: Vec<u8>,
}

impl Publish for Client {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        self.output.resize(narrow(outgoing.remaining) * self.size, b'.');
        for (payload, stamp) in self.output.chunks_exact_mut(self.size).zip(std::iter::from_fn(|| outgoing.take())) {
            stamp.write_to(payload);
        }
        self.wire.send(&self.output).await
    }
}

impl Receive for Client {
    async fn receive(&mut self, sink: &mut Sink) -> Result<()> {
        let payloads = read_payloads(&mut self.wire, self.size).await?;
        sink.arrived();
        payloads.chunks_exact(self.size).for_each(|payload| sink.message(0, payload));
        Ok(())
    }
}

/// Runs a copier until the process ends.
///
/// # Errors
/// When the copier cannot listen, or cannot accept a connection.
pub(crate) fn serve(address: &str) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting a runtime")?;
    LocalSet::new().block_on(&runtime, async {
        let listener = TcpListener::bind(address).await.with_context(|| format!("listening at {address}"))?;
        let queues = Queues::default();
        loop {
            let (socket, _) = listener.accept().await.context("accepting a connection")?;
            let queues = queues.clone();
            // An error ends only this connection, and its client reports that.
            spawn_local(async move { serve_client(Wire::new(socket)?, &queues).await });
        }
    })
}

/// The unsent bytes of one subscriber. The messages of several publishers leave in one write.
#[derive(Default)]
struct Queue {
    bytes: RefCell<Vec<u8>>,
    filled: Notify,
}

type Queues = Rc<RefCell<Vec<Weak<Queue>>>>;

async fn serve_client(mut wire: Wire, queues: &Queues) -> Result<()> {
    in_time(wire.expect(HELLO)).await?;
    let size = narrow(in_time(read_payloads(&mut wire, size_of::<u64>())).await?.get_u64());
    wire.send(WELCOME).await?;
    if size == 0 {
        return serve_subscriber(wire, queues).await;
    }
    loop {
        let payloads = read_payloads(&mut wire, size).await?;
        for queue in queues.borrow().iter().filter_map(Weak::upgrade) {
            ensure!(queue.bytes.borrow().len() < BUFFER_BYTES_MAX, "a subscriber does not read");
            queue.bytes.borrow_mut().extend_from_slice(&payloads);
            queue.filled.notify_one();
        }
    }
}

async fn serve_subscriber(mut wire: Wire, queues: &Queues) -> Result<()> {
    let queue = Rc::new(Queue::default());
    queues.borrow_mut().retain(|queue| queue.strong_count() > 0);
    queues.borrow_mut().push(Rc::downgrade(&queue));
    let mut bytes = Vec::new();
    loop {
        queue.filled.notified().await;
        bytes = queue.bytes.replace(bytes);
        wire.send(&bytes).await?;
        bytes.clear();
    }
}

/// Waits for a whole payload, and takes all whole payloads from the input.
async fn read_payloads(wire: &mut Wire, size: usize) -> Result<BytesMut> {
    while wire.input.len() < size {
        wire.read().await?;
    }
    Ok(wire.input.split_to(wire.input.len() / size * size))
}
