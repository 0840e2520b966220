//! [`Client`], the handle that opens producers and subscriptions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use broky_proto::v1::{GroupAction, TopologyResponse};
use bytes::Bytes;
use prost::Message as _;

use crate::backoff::Backoff;
use crate::builder::ClientBuilder;
use crate::group::Orders;
use crate::group::{GroupBuilder, GroupChangeBuilder, GroupChangeError, GroupChanged, GroupSeek, Session};
use crate::message::{AsMessage, Message};
use crate::producer::{Lanes, Producer, ProducerOptions, PushError, PushNumbers, Receipt, unary};
use crate::request::{ReplyError, Request, Requests, reply};
use crate::stream::ConfirmLimit;
use crate::subscription::{
    MessageView, Opener, SharedPositions, SubscribeError, SubscribeOptions, Subscription, Turns, Upstream,
};
use crate::sync::lock;
use crate::topology::{Feed, Topology, TopologyError, TopologyWatch};
use crate::transport::{Attempt, CallError, ConnectError, Dialing, Pool, ask_topology};

/// A client of a broky cluster. A clone is another handle to the same client.
///
/// The client needs the address of one running node, and learns the other addresses from that node. Every node accepts
/// every request. The client uses a learnt address only if it leads to the same cluster.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    /// The producer and the subscription that `request` and `reply` use. They must end when the last `Client` is
    /// dropped, so they are not in `Shared`. The subscription holds an `Arc<Shared>`, and would form a reference cycle
    /// there.
    pub(crate) requests: Arc<Requests>,
}

/// The state that all handles, producers, subscriptions and group members of a client share.
pub(crate) struct Shared {
    pub(crate) pool: Arc<Pool>,
    pub(crate) backoff: Backoff,
    pub(crate) confirm_limit: ConfirmLimit,
    pub(crate) resumes: Turns,
    is_closed: AtomicBool,
    pub(crate) orders: Orders,
    pub(crate) positions: Arc<SharedPositions>,
    pub(crate) feed: Arc<Feed>,
    producers: Mutex<Vec<Weak<Lanes>>>,
    upstreams: Mutex<Vec<Weak<Upstream>>>,
    members: Mutex<Vec<Weak<Session>>>,
}

impl Client {
    pub(crate) fn new(pool: Arc<Pool>, backoff: Backoff) -> Self {
        let shared = Shared {
            feed: Arc::new(Feed::new(Arc::clone(&pool), backoff)),
            pool,
            backoff,
            confirm_limit: ConfirmLimit::default(),
            resumes: Turns::default(),
            is_closed: AtomicBool::new(false),
            orders: Orders::default(),
            positions: Arc::default(),
            producers: Mutex::default(),
            upstreams: Mutex::default(),
            members: Mutex::default(),
        };
        Self { shared: Arc::new(shared), requests: Arc::default() }
    }

    /// Connects to a cluster with the default settings of [`ClientBuilder`]. Each address is a node's client address,
    /// `host:port`.
    ///
    /// # Errors
    /// When no address answers; see [`ConnectError`].
    pub async fn connect(addresses: impl IntoIterator<Item = impl Into<String>>) -> Result<Self, ConnectError> {
        Self::builder().addresses(addresses).connect().await
    }

    /// Returns a builder, to set other values than the defaults.
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// A producer with the default options. It connects in the background.
    ///
    /// # Errors
    /// [`ConnectError::Closed`] once the client is closed.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn producer(&self) -> Result<Producer, ConnectError> {
        self.producer_with(ProducerOptions::default())
    }

    /// A producer with these options. A value out of range is replaced by the nearest allowed value. The producer
    /// connects in the background.
    ///
    /// # Errors
    /// [`ConnectError::Closed`] once the client is closed.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn producer_with(&self, options: ProducerOptions) -> Result<Producer, ConnectError> {
        self.start_producer(options, Dialing::Dedicated)
    }

    pub(crate) fn start_producer(&self, options: ProducerOptions, dialing: Dialing) -> Result<Producer, ConnectError> {
        if self.shared.is_closed() {
            return Err(ConnectError::Closed);
        }
        let producer = Producer::start(options, dialing, &self.shared);
        register(&self.shared.producers, &producer.lanes);
        Ok(producer)
    }

    /// Pushes a batch in one call and returns the outcome of each message, with its position. The call neither retries
    /// nor deduplicates: if an outcome is unknown, the message may or may not be stored. A [`Producer`] retries and
    /// deduplicates, and is faster. Only a producer waits for a group with a full backlog; this call returns the
    /// rejection ([`PushError::is_backlog_full`]).
    ///
    /// # Errors
    /// When all messages fail for the same reason; see [`PushError`].
    pub async fn push(&self, messages: &[impl AsMessage]) -> Result<Vec<Result<Receipt, PushError>>, PushError> {
        unary::push(&self.shared, None, messages).await
    }

    /// Pushes a batch like [`Client::push`], but the broker deduplicates by producer id and sequence. Use this method
    /// to copy messages that have numbers of their own, such as the records of another log. The program can repeat a
    /// batch after an error, and also after a restart. Then `Receipt::duplicate` marks the messages that were already
    /// stored.
    ///
    /// All messages must have the same `key_partition`. Push the next batch only when each message of the previous one
    /// is stored. Sequences must ascend, and may leave numbers out between two batches. In each vbucket, the broker
    /// remembers a producer id for at least two minutes.
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use broky_client::{Message, PushNumbers};
    ///
    /// let messages = [Message::new("orders", "one chair"), Message::new("orders", "two chairs")];
    /// let numbers = PushNumbers { producer_id: 17.try_into()?, epoch: 1, sequence: 1 };
    /// client.push_numbered(numbers, &messages).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When all messages fail for the same reason; see [`PushError`].
    pub async fn push_numbered(
        &self,
        numbers: PushNumbers,
        messages: &[impl AsMessage],
    ) -> Result<Vec<Result<Receipt, PushError>>, PushError> {
        unary::push(&self.shared, Some(numbers), messages).await
    }

    /// Opens a subscription, and returns once the node has confirmed it. From then on the subscription delivers every
    /// matching committed message, or reports the loss of the message as a gap.
    ///
    /// This call retries until the connect timeout has passed. Once the subscription is open, it reconnects without a
    /// time limit.
    ///
    /// # Errors
    /// See [`SubscribeError`].
    pub async fn subscribe(&self, options: SubscribeOptions) -> Result<Subscription, SubscribeError> {
        self.subscription(options).await
    }

    /// Prepares a subscription. The returned [`Opener`] also takes a name and an end position. Await it to open the
    /// subscription, as [`Client::subscribe`] does.
    pub fn subscription(&self, options: SubscribeOptions) -> Opener {
        Opener::new(Arc::clone(&self.shared), options)
    }

    /// Prepares the membership in a consumer group that reads messages with these patterns. Await the returned
    /// [`GroupBuilder`] to join. The group delivers each message to one of its members. Without patterns, the group must
    /// exist: see [`Client::join_group`].
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), broky_client::GroupError> {
    /// use broky_client::GroupEvent;
    ///
    /// let mut member = client.group("billing", ["orders.*"]).await?;
    /// while let Some(event) = member.next().await {
    ///     match event? {
    ///         GroupEvent::Message(message) => {
    ///             println!("{:?}", message.payload());
    ///             message.ack();
    ///         }
    ///         GroupEvent::Gap(gap) => println!("{}", member.loss(gap)),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn group(&self, name: impl Into<String>, patterns: impl IntoIterator<Item = impl Into<Bytes>>) -> GroupBuilder {
        let patterns = patterns.into_iter().map(Into::into).collect();
        GroupBuilder::new(Arc::clone(&self.shared), name.into(), patterns)
    }

    /// Prepares the membership in an existing group, whatever its patterns are. If the group does not exist, the join
    /// fails with `GroupError::Mismatch`.
    pub fn join_group(&self, name: impl Into<String>) -> GroupBuilder {
        GroupBuilder::new(Arc::clone(&self.shared), name.into(), Vec::new())
    }

    /// Prepares a new consumer group, which collects matching messages before its first member joins. Await the returned
    /// builder to create it. If the group exists with the stated patterns and options, the call changes nothing.
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), broky_client::GroupChangeError> {
    /// use broky_client::{GroupSeek, WhenFull};
    ///
    /// client.create_group("billing", ["orders.*"]).backlog_max(64 << 20).when_full(WhenFull::Reject).await?;
    /// client.update_group("billing").dead_letter_key("failed").max_attempts(5).await?;
    /// client.seek_group("billing", GroupSeek::Earliest).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn create_group(
        &self,
        name: impl Into<String>,
        patterns: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> GroupChangeBuilder {
        GroupChangeBuilder::new(Arc::clone(&self.shared), name.into(), GroupAction::Create).patterns(patterns)
    }

    /// Like [`Client::create_group`], with the defaults of a job queue. Its only pattern is its name, and it rejects jobs when it is
    /// full. It retries a job after 1 s, and doubles that wait up to an hour. After 20 attempts, about eight hours, the job is a dead
    /// letter.
    pub fn create_queue(&self, name: impl Into<String>) -> GroupChangeBuilder {
        GroupChangeBuilder::new(Arc::clone(&self.shared), name.into(), GroupAction::Create).queue()
    }

    /// Whether it is certain that no group reads the messages with this key. An empty `key_partition` stands for the key.
    #[doc(hidden)]
    pub async fn lacks_group(&self, key: Bytes, key_partition: Bytes) -> bool {
        let request = broky_proto::v1::RespondersRequest { key, key_partition, age_ms: 0, groups_only: true };
        let asked = crate::stream::ask(&self.shared, crate::transport::Method::Responders, &request, || None);
        matches!(Box::pin(asked).await, Ok(broky_proto::v1::RespondersResponse { are_absent: true }))
    }

    /// Deletes a group without members. Returns the number of jobs that it had, or `None` when no group has this name.
    ///
    /// # Errors
    /// See [`GroupChangeError`]. `Mismatch` names the members that still run.
    pub async fn delete_group(&self, name: impl Into<String>) -> Result<Option<u64>, GroupChangeError> {
        GroupChangeBuilder::new(Arc::clone(&self.shared), name.into(), GroupAction::Delete).delete().await
    }

    /// Prepares an update of a group's options or patterns. Await the returned builder to apply it. The group keeps its
    /// backlog and the options that the update does not state. Running members follow.
    pub fn update_group(&self, name: impl Into<String>) -> GroupChangeBuilder {
        GroupChangeBuilder::new(Arc::clone(&self.shared), name.into(), GroupAction::Update)
    }

    /// Moves the position of a group, to skip messages or to process them again. Running members follow.
    ///
    /// # Errors
    /// See [`GroupChangeError`].
    pub async fn seek_group(&self, name: impl Into<String>, to: GroupSeek) -> Result<GroupChanged, GroupChangeError> {
        GroupChangeBuilder::seek(Arc::clone(&self.shared), name.into(), to).await
    }

    /// Prepares a request: a message to which another program replies. Await the returned [`Request`] to send the
    /// request and get the reply. A request without a responder fails at once: see [`RequestError::NoReply`](crate::RequestError::NoReply).
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), broky_client::RequestError> {
    /// use std::time::Duration;
    ///
    /// use broky_client::Message;
    ///
    /// let price = client.request(Message::new("price.get", "tea")).timeout(Duration::from_secs(2)).await?;
    /// println!("{:?}", price.payload());
    /// # Ok(())
    /// # }
    /// ```
    pub fn request(&self, message: Message) -> Request {
        Request::new(self.clone(), message)
    }

    /// Replies to a request that a subscription or a group has delivered. Returns once the reply is committed. When
    /// several programs reply, the requester gets the first reply.
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use broky_client::GroupEvent;
    ///
    /// let mut member = client.group("prices", ["price.get"]).await?;
    /// while let Some(event) = member.next().await {
    ///     if let GroupEvent::Message(request) = event? {
    ///         client.reply(request.view(), "17").await?;
    ///         request.ack();
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`ReplyError`].
    pub async fn reply(&self, request: MessageView<'_>, payload: impl Into<Bytes>) -> Result<(), ReplyError> {
        reply(self, request, Ok(payload.into())).await
    }

    /// Reports to the requester that its request failed. The requester gets `RequestError::Failed` with this reason.
    /// Returns once the report is committed.
    ///
    /// # Errors
    /// See [`ReplyError`].
    pub async fn reply_error(&self, request: MessageView<'_>, reason: impl Into<String>) -> Result<(), ReplyError> {
        reply(self, request, Err(reason.into())).await
    }

    /// Asks one node for its current cluster map. Another node may have a newer map.
    pub async fn topology(&self) -> Result<Topology, TopologyError> {
        match self.ask_topology().await {
            Err(TopologyError::Call(error)) if error.is_renewal() => self.ask_topology().await,
            result => result,
        }
    }

    async fn ask_topology(&self) -> Result<Topology, TopologyError> {
        let (connection, place) = self.shared.pool.connection(Dialing::Shared, None, None).await?;
        let call = async {
            let mut responses = ask_topology(&connection, place).await?;
            let message = responses.next().await.ok_or_else(|| CallError::invalid("no topology in the answer"))?;
            TopologyResponse::decode(message?).map_err(CallError::invalid)
        };
        let response = connection
            .life()
            .while_moving(self.shared.pool.connect_timeout(), call)
            .await
            .inspect_err(|_| connection.suspect())
            .inspect_err(|error| self.shared.pool.handle_call_error(&connection, error))?;
        Ok(Topology::new(response)?)
    }

    /// Watches the cluster map: yields the current map, then each newer one. All watches and producers of a client
    /// share one stream. When that stream breaks, the client opens another one to any node. Map versions only increase.
    /// The exception is a new cluster at a given address: it has another cluster id, and its versions start again.
    ///
    /// # Errors
    /// [`ConnectError::Closed`] once the client is closed.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn watch_topology(&self) -> Result<TopologyWatch, ConnectError> {
        if self.shared.is_closed() {
            return Err(ConnectError::Closed);
        }
        Ok(TopologyWatch::new(&self.shared.feed))
    }

    /// Closes the client. Subscriptions end, and producers take no more messages. Members of groups send their
    /// settlements and leave. The call waits until every pushed message has an outcome, as [`Producer::flush`]
    /// does.
    pub async fn close(&self) {
        self.shared.is_closed.store(true, Ordering::Relaxed);
        for upstream in registered(&self.shared.upstreams) {
            upstream.close();
        }
        let members = registered(&self.shared.members);
        members.iter().for_each(|member| member.leave());
        for member in members {
            member.finished().await;
        }
        let producers = registered(&self.shared.producers);
        producers.iter().for_each(|lanes| lanes.close());
        for lanes in producers {
            lanes.finished().await;
        }
        self.shared.feed.stop();
        self.shared.pool.close();
    }

    /// Connects to the first node that answers.
    pub(crate) async fn probe(&self) -> Result<(), ConnectError> {
        let pool = &self.shared.pool;
        let mut attempts = Vec::new();
        for address in pool.order(None, None) {
            match pool.probe(&address).await {
                Ok((connection, responses)) => {
                    pool.keep(&connection);
                    if let Some(responses) = responses {
                        self.shared.feed.start(Some((connection, responses)));
                    }
                    return Ok(());
                }
                Err(error) => attempts.push(Attempt { address: address.to_string(), error }),
            }
        }
        Err(ConnectError::Unreachable { attempts })
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("is_closed", &self.shared.is_closed()).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

impl Shared {
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Registers a member of a group, so that [`Client::close`] can end it.
    pub(crate) fn register_member(&self, member: &Arc<Session>) {
        register(&self.members, member);
    }

    /// Registers a subscription, so that [`Client::close`] can end it.
    pub(crate) fn register(&self, upstream: &Arc<Upstream>) {
        register(&self.upstreams, upstream);
    }
}

/// Adds a producer, subscription or group member to the client's list. Before the vector would reallocate, removes the
/// entries that were dropped. So short-lived subscriptions do not make the list grow.
fn register<T>(list: &Mutex<Vec<Weak<T>>>, entry: &Arc<T>) {
    let mut list = lock(list);
    if list.len() == list.capacity() {
        list.retain(|entry| entry.strong_count() > 0);
        let live = list.len();
        list.reserve(live + 1);
    }
    list.push(Arc::downgrade(entry));
}

fn registered<T>(list: &Mutex<Vec<Weak<T>>>) -> Vec<Arc<T>> {
    lock(list).iter().filter_map(Weak::upgrade).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_of_dead_entries_does_not_grow() {
        let list = Mutex::default();
        for number in 0..10_000 {
            register(&list, &Arc::new(number));
        }
        assert!(lock(&list).capacity() < 64);
    }
}
