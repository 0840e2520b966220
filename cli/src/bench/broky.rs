//! Measures broky through the Rust client, as any program would use it.
//!
//! The client sends each message to its vbucket's leader. `--read-from` decides which node subscribers read from. With
//! `--key b`, the keys and the pattern are the same as in the NATS benchmark. With several keys, the pattern has a wildcard.

mod jobs;
mod members;
mod request;

use std::cell::OnceCell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use broky_client::{
    Client, MessageRef, Producer, ProducerOptions, SubscribeOptions, Subscription, Ticket, Topology, TopologyNode,
};
use broky_proto::system::group_partition;
use broky_shell::back_pressure::BackPressure;
use broky_shell::connect::builder;
use broky_shell::exit::{OrExit as _, UNAVAILABLE};
use futures_util::future::join_all;

use self::jobs::Enqueuer;
pub(crate) use self::jobs::measure_scheduled;
use self::members::Members;
use self::request::{Requester, Responder};
use super::args::{ReadFrom, name_of};
use super::plan::{Group, Plan};
use super::run::{Outgoing, Replies, Sink};
use super::subject::Subject;
use super::target::{Publish, Receive, Target};

/// Maximum number of group names that `group_name` tries, to get a coordinator on a node that `--read-from` allows.
const NAMES_MAX: u32 = 1_000;
/// Streams per connection of a requester or responder: the client's default.
const REQUEST_STREAMS: usize = 8;
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Opens broky publishers and subscribers for one worker thread of the benchmark.
pub(crate) struct Broky {
    plan: Plan,
    /// The name of the group that this worker thread has created, and the clients of its members.
    group: OnceCell<(String, Vec<Client>)>,
}

impl Broky {
    async fn connect(&self, addresses: &[String], streams: usize) -> Result<Client> {
        let builder = builder(addresses).streams_per_connection(streams);
        let client = builder.connect().await.map_err(|error| name_protocol(error.into()));
        let client = client.with_context(|| format!("connecting to {}", addresses.join(",")));
        client.or_exit(UNAVAILABLE)
    }

    /// Connects to the nodes that subscribers may read from.
    async fn connect_to_sources(&self, streams: usize) -> Result<Client> {
        if self.plan.read_from == ReadFrom::Any {
            return self.connect(&self.plan.addresses, streams).await;
        }
        let topology = self.topology().await?;
        let leader = topology.vbucket_of(b"", Subject::new(&self.plan).of(0));
        let (leader, _) = topology.leader(leader).context("the first key's vbucket has no leader")?;
        let fits = |node: &&TopologyNode| self.plan.read_from.fits(node.address == leader.address);
        let sources: Vec<_> = topology.nodes.iter().filter(fits).map(|node| node.address.clone()).collect();
        ensure!(!sources.is_empty(), "there is no node but the leader");
        let client = self.connect(&sources, streams).await?;
        let is_same = client.topology().await?.cluster_id == topology.cluster_id;
        ensure!(is_same, "the published address {} leads to another cluster; omit --read-from", sources.join(" or "));
        Ok(client)
    }

    /// Picks the name of a new consumer group. The name determines which node coordinates the group. Tries names until
    /// the coordinator is a node that `--read-from` allows.
    async fn group_name(&self) -> Result<String> {
        let topology = self.topology().await?;
        let leader = |partition: &[u8], key: &[u8]| topology.leader(topology.vbucket_of(partition, key));
        let (source, _) = leader(b"", Subject::new(&self.plan).of(0)).context("the first key has no leader")?;
        let names = (0..NAMES_MAX).map(|number| format!("bench-{}-{number}", std::process::id()));
        let mut fitting = names.filter(|name| {
            let coordinator = leader(group_partition(name).as_bytes(), b"");
            coordinator.is_some_and(|(node, _)| self.plan.read_from.fits(node.address == source.address))
        });
        fitting.next().with_context(|| format!("no group has its coordinator at the {}", name_of(self.plan.read_from)))
    }

    async fn topology(&self) -> Result<Topology> {
        Ok(self.connect(&self.plan.addresses, 1).await?.topology().await?)
    }
}

impl Target for Broky {
    type Publisher = Publisher;
    type Subscriber = Subscriber;
    type Members = Members;
    type Requester = Requester;
    type Responder = Responder;

    fn new(plan: Plan) -> Self {
        Self { plan, group: OnceCell::new() }
    }

    async fn publisher(&self) -> Result<Publisher> {
        let client = self.connect(&self.plan.addresses, 1).await?;
        if self.plan.enqueues {
            return Ok(Publisher::Enqueuer(Enqueuer::new(client, self.group_name().await?, self.plan.size)));
        }
        let mut options = ProducerOptions { message_bytes_max: usize::MAX, ..ProducerOptions::default() };
        if let Some(bytes) = self.plan.asked_batch_bytes {
            options.batch_bytes_max = bytes;
        }
        let producer = Arc::new(client.producer_with(options)?);
        tokio::spawn(report_back_pressure(Arc::downgrade(&producer)));
        let payload = vec![b'.'; self.plan.size];
        let subject = Subject::new(&self.plan);
        let confirms = self.plan.confirms;
        Ok(Publisher::Pusher(Pusher { producer, payload, subject, confirms, _ticket: None, _client: client }))
    }

    async fn subscribers(&self, count: usize) -> Result<Vec<Subscriber>> {
        let client = self.connect_to_sources(count).await?;
        let mut subscribers = Vec::with_capacity(count);
        for _ in 0..count {
            let options = SubscribeOptions::new([Subject::pattern(&self.plan)]);
            let subscription = client.subscribe(options).await?;
            subscribers.push(Subscriber { subscription, _client: client.clone() });
        }
        Ok(subscribers)
    }

    async fn members(&self, group: Group) -> Result<Members> {
        let name = self.group_name().await?;
        let mut clients = Vec::with_capacity(group.members.into());
        for _ in 0..group.members {
            clients.push(self.connect(&self.plan.addresses, 1).await?);
        }
        self.group.get_or_init(|| (name.clone(), clients.clone()));
        Members::join(clients, &name, &Subject::pattern(&self.plan), group.credit).await
    }

    async fn requester(&self, replies: Replies) -> Result<Requester> {
        Ok(Requester::new(self.connect(&self.plan.addresses, REQUEST_STREAMS).await?, &self.plan, replies))
    }

    async fn responder(&self) -> Result<Responder> {
        Responder::subscribe(self.connect_to_sources(REQUEST_STREAMS).await?, &self.plan).await
    }

    async fn describe(&self) -> Result<String> {
        let topology = self.topology().await?;
        Ok(format!("broky {}, {} node(s)", env!("CARGO_PKG_VERSION"), topology.nodes.len()))
    }

    /// The group would collect the messages of later runs.
    async fn clean_up(&self) {
        let Some((name, members)) = self.group.get() else { return };
        let deleting = async {
            join_all(members.iter().map(Client::close)).await;
            let client = self.connect(&self.plan.addresses, 1).await.ok()?;
            client.delete_group(name).await.ok()
        };
        // A failure does not change the result. The group is temporary, so it then ends by itself.
        let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT, deleting).await;
    }
}

/// Explains the error that HTTP/2 reports when it reads the text of another protocol as the header of a frame.
fn name_protocol(error: anyhow::Error) -> anyhow::Error {
    let is_foreign = format!("{error:#}").contains("frame with invalid size");
    if is_foreign { error.context("the peer speaks another protocol") } else { error }
}

/// Reports when a group with a full backlog slows the producer, because the benchmark then measures that group.
async fn report_back_pressure(producer: Weak<Producer>) {
    let mut notice = BackPressure::default();
    while let Some(rejection) = producer.upgrade().map(|producer| producer.back_pressure()) {
        notice.look(rejection.as_ref());
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Pushes messages, or with `--enqueue` enqueues jobs.
pub(crate) enum Publisher {
    Pusher(Pusher),
    Enqueuer(Enqueuer),
}

impl Publish for Publisher {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        match self {
            Self::Pusher(pusher) => pusher.publish(outgoing).await,
            Self::Enqueuer(enqueuer) => enqueuer.publish(outgoing).await,
        }
    }

    async fn finish(&mut self) -> Result<()> {
        match self {
            Self::Pusher(pusher) => pusher.finish().await,
            Self::Enqueuer(enqueuer) => enqueuer.finish().await,
        }
    }
}

/// A producer with its own connection.
pub(crate) struct Pusher {
    producer: Arc<Producer>,
    payload: Vec<u8>,
    subject: Subject,
    confirms: bool,
    /// While a ticket exists, the producer asks for a prompt answer.
    _ticket: Option<Ticket>,
    _client: Client,
}

impl Publish for Pusher {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        while let Some(stamp) = outgoing.take() {
            stamp.write_to(&mut self.payload);
            let message = MessageRef::new(self.subject.of(stamp.key), &self.payload);
            // Do not await each message's outcome. `finish` returns an error if any push has failed.
            match self.confirms {
                true => self._ticket = Some(self.producer.push(message).await?),
                false => self.producer.push_detached(message).await?,
            }
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<()> {
        let summary = self.producer.flush().await;
        ensure!(summary.rejected + summary.unknown == 0, "{} rejected, {} unknown", summary.rejected, summary.unknown);
        Ok(())
    }
}

pub(crate) struct Subscriber {
    subscription: Subscription,
    _client: Client,
}

impl Receive for Subscriber {
    async fn receive(&mut self, sink: &mut Sink) -> Result<()> {
        let batch = self.subscription.next_batch().await.context("the subscription ended")??;
        sink.arrived();
        if let Some(gap) = batch.gaps().next() {
            bail!("a gap of {} messages: the window is larger than the node's memory", gap.to.since(gap.from));
        }
        for message in batch.messages() {
            sink.message(0, message.payload());
        }
        Ok(())
    }
}
