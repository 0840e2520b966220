//! The gateway between clients of the lbroker protocol and a broky cluster.
//!
//! The gateway pushes each published message to the cluster, and receives all messages through one subscription. It
//! does so even if publisher and subscriber use the same gateway. So subscribers of every gateway get the messages of
//! all publishers, once and in the same order.
//!
//! All these messages have the `key_partition` [`KEY_PARTITION`]. That puts all topics into one vbucket, which keeps
//! the order of messages across topics. The gateway subscribes only to this `key_partition`, because other messages in
//! the cluster need not be msgpack.
//!
//! Everything runs on one thread, so the shared state needs no locks.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};

use broky_client::{
    Batch, MessageRef, OnBacklogFull, Producer, ProducerOptions, PushError, Start, SubscribeError, SubscribeOptions,
    Subscription,
};
use broky_flags::lbroker::ServerArgs;
use broky_proto::system;
use broky_shell::back_pressure::BackPressure;
use broky_shell::connect::{Reach, connect};
use broky_shell::exit::{UNAVAILABLE, fail};
use broky_shell::say;

use super::backlog::{Backlog, Published};
use super::hub::Hub;

/// The gateway pushes all messages with this `key_partition`. So they share one vbucket, and keep their order across
/// topics.
const KEY_PARTITION: &[u8] = b"lbroker";
/// Together, these broky patterns match every message key. `*` alone skips `!system` keys.
const ALL_KEYS: [&str; 2] = ["*", system::ALL];
/// Memory that a message takes in a node besides its topic and its value, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 64;
/// How often to check the connection to the cluster.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The state that all connections share.
pub(super) struct Gateway {
    pub(super) hub: RefCell<Hub>,
    pub(super) command_bytes_max: usize,
    producer: Producer,
    pub(super) backlog: Backlog,
    /// Number of invalid messages that the gateway has skipped in the current metrics interval. A valid message has a
    /// UTF-8 key, and one msgpack value as its payload.
    ignored: Cell<u64>,
}

impl Gateway {
    /// Connects to the cluster. Pass the returned subscription to [`Gateway::deliver`].
    pub(super) async fn open(args: &ServerArgs, servers: &[String]) -> anyhow::Result<(Rc<Self>, Subscription)> {
        let reach = Reach { servers, timeout: args.timeout, is_quiet: false };
        let (client, subscription) = reach
            .retry(async || {
                let client = connect(servers).await?;
                let options = SubscribeOptions::new(ALL_KEYS).key_partitions([KEY_PARTITION]);
                let mut subscription = client.subscription(options).name("lbroker").await?;
                // When the whole cluster restarts and loses its messages, continue with the new cluster instead of
                // failing.
                subscription.follow_new_clusters();
                Ok((client, subscription))
            })
            .await?;
        let options =
            ProducerOptions { message_bytes_max: args.message_max, want_positions: true, ..ProducerOptions::default() };
        let gateway = Self {
            hub: RefCell::new(Hub::new(args.buffer, args.retain.then_some(args.buffer))),
            command_bytes_max: args.message_max,
            producer: client.producer_with(options)?,
            backlog: Backlog::default(),
            ignored: Cell::new(0),
        };
        gateway.producer.on_backlog_full(OnBacklogFull::WaitForever);
        Ok((Rc::new(gateway), subscription))
    }

    /// Sends a message to the cluster. Waits while the cluster is too slow or cannot be reached.
    #[inline]
    pub(super) async fn publish(&self, topic: &str, value: &[u8]) -> Result<Published, PushError> {
        let message = MessageRef { key_partition: KEY_PARTITION, ..MessageRef::new(topic.as_bytes(), value) };
        self.backlog.wait_for_room().await;
        let ticket = self.producer.push(message).await?;
        Ok(self.backlog.add(ticket, topic.len() + value.len() + MESSAGE_OVERHEAD_BYTES))
    }

    /// Passes messages of the cluster to the connections. Returns only after an error.
    pub(super) async fn deliver(&self, subscription: &mut Subscription) -> anyhow::Result<Infallible> {
        let mut is_cut_off = false;
        let mut back_pressure = BackPressure::default();
        loop {
            let next = tokio::time::timeout(CHECK_EVERY, subscription.next_batch()).await;
            back_pressure.look(self.producer.back_pressure().as_ref());
            match (subscription.outage(), is_cut_off) {
                (Some(outage), false) if outage.since.elapsed() >= CHECK_EVERY => {
                    let reason = outage.error.map(|error| format!(": {error}")).unwrap_or_default();
                    say!("broky: no connection to the cluster, so messages wait{reason}");
                    is_cut_off = true;
                }
                (None, true) => {
                    say!("broky: connected to the cluster again");
                    is_cut_off = false;
                }
                _ => {}
            }
            match next {
                Err(_) => {}
                Ok(Some(Ok(batch))) => self.handle_batch(&batch),
                Ok(Some(Err(error))) => restart(subscription, &error).await?,
                Ok(None) => return Err(fail(UNAVAILABLE, "the subscription to the cluster has ended")),
            }
        }
    }

    fn handle_batch(&self, batch: &Batch) {
        if batch.gaps().len() > 0 {
            let missed = batch.gaps().try_fold(0, |sum: u64, gap| sum.checked_add(gap.messages()?));
            let missed = missed.map_or("an unknown number of".to_owned(), |missed| format!("up to {missed}"));
            say!("broky: the cluster lost {missed} messages before this gateway received them");
        }
        let mut hub = self.hub.borrow_mut();
        for message in batch.messages() {
            if !hub.deliver(message.key(), message.payload()) {
                self.ignored.set(self.ignored.get() + 1);
            }
        }
        hub.flush();
        if let Some(last) = batch.messages().next_back() {
            self.backlog.handle_delivery(last.offset());
        }
    }

    /// Reports the metrics in each interval, for as long as the gateway runs.
    pub(super) async fn keep_reporting(&self, interval: Duration, log: Option<LogFormat>) -> Infallible {
        let mut failed_before = 0;
        loop {
            let start = Instant::now();
            tokio::time::sleep(interval).await;
            let report = self.hub.borrow_mut().report(start.elapsed());
            if let Some(format) = log {
                say!("{}", report.line(format == LogFormat::Json));
            }
            if let Some((peer, most)) = report.slowest {
                let missed = report.counters.missed;
                say!("broky: slow clients missed {missed} messages; {peer} missed the most: {most}");
            }
            if report.omitted > 0 {
                say!("broky: {} messages were not retained: they need more memory (--buffer)", report.omitted);
            }
            let ignored = self.ignored.take();
            if ignored > 0 {
                say!("broky: ignored {ignored} messages of other programs: their payload is not one msgpack value");
            }
            let summary = self.producer.summary();
            let failed = summary.rejected + summary.unknown;
            if failed > failed_before {
                say!("broky: the cluster did not store {} messages", failed - failed_before);
                failed_before = failed;
            }
        }
    }

    /// Waits until the cluster has stored the messages that clients have published.
    pub(super) async fn finish(&self, timeout: Duration) {
        if tokio::time::timeout(timeout, self.producer.flush()).await.is_err() {
            say!("broky: some published messages are lost: the cluster did not store them within {timeout:?}");
        }
    }
}

/// The format of the metrics in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LogFormat {
    Text,
    Json,
}

/// Reopens the subscription after an error. It then receives only new messages.
async fn restart(subscription: &mut Subscription, error: &SubscribeError) -> anyhow::Result<()> {
    say!("broky: the subscription to the cluster ended, so messages may be missing: {error}");
    subscription.restart(Start::Live).await.map_err(|error| fail(UNAVAILABLE, error))
}
