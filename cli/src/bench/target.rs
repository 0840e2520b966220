//! The interface to the broker under test. All other code of the benchmark is the same for all brokers.
//!
//! Worker threads share no connections. So these types need not be `Send`, and each worker creates its own [`Target`].

use std::convert::Infallible;

use anyhow::{Result, bail};

use super::plan::{Group, Plan};
use super::run::{Outgoing, Replies, Sink};

const NO_REQUESTS: &str = "--mode request needs broky or --nats";

/// Opens connections to a broker, for one worker thread. A role that the broker lacks has the type [`Infallible`].
pub(crate) trait Target: 'static {
    type Publisher: Publish + 'static;
    type Subscriber: Receive + 'static;
    /// All members of a consumer group.
    type Members: Receive + 'static;
    type Requester: Publish + 'static;
    type Responder: Receive + 'static;

    fn new(plan: Plan) -> Self;

    /// A publisher with its own connection.
    async fn publisher(&self) -> Result<Self::Publisher>;

    /// Opens `count` subscribers, which share a connection if the broker allows it. When this call returns, the broker
    /// has confirmed all subscribers. So every message published from now on reaches them.
    async fn subscribers(&self, count: usize) -> Result<Vec<Self::Subscriber>>;

    /// Opens the members of a consumer group. Each message reaches one of them, which acknowledges it. When this call
    /// returns, the broker has confirmed all members.
    async fn members(&self, _: Group) -> Result<Self::Members> {
        bail!("--members needs broky or --jetstream")
    }

    /// A publisher of requests, with its own connection. It waits for each reply, and passes it to the sink.
    async fn requester(&self, _: Replies) -> Result<Self::Requester> {
        bail!(NO_REQUESTS)
    }

    /// A subscriber that sends the payload of each request back, and passes nothing to its sink.
    async fn responder(&self) -> Result<Self::Responder> {
        bail!(NO_REQUESTS)
    }

    /// A description of the broker, such as its version.
    async fn describe(&self) -> Result<String>;

    /// Cleans up at the broker after the run, so that this run does not slow down a later one.
    async fn clean_up(&self) {}
}

/// Sends messages.
pub(crate) trait Publish {
    /// Sends all messages of `outgoing`, and leaves none in a buffer. Waits while the broker applies backpressure.
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()>;

    /// Waits until the broker has accepted all published messages.
    async fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}

/// Receives messages for one or more subscribers of a connection.
pub(crate) trait Receive {
    /// Number of subscribers that share this receiver. [`Sink::message`] identifies each subscriber by its index.
    fn subscribers(&self) -> usize {
        1
    }

    /// Waits for messages. Then calls [`Sink::arrived`] once, and [`Sink::message`] for each message. Returns after
    /// each read, so that the caller can update the counters.
    async fn receive(&mut self, sink: &mut Sink) -> Result<()>;
}

impl Publish for Infallible {
    async fn publish(&mut self, _: &mut Outgoing<'_>) -> Result<()> {
        match *self {}
    }
}

impl Receive for Infallible {
    async fn receive(&mut self, _: &mut Sink) -> Result<()> {
        match *self {}
    }
}
