//! Reads and writes single retained values, as compare-and-set needs it.

use std::sync::Arc;

use broky_proto::exact_pattern;
use broky_proto::id::{Offset, Token};
use broky_proto::v1::ValueRequest;
use bytes::Bytes;

use crate::client::Client;
use crate::message::Message;
use crate::producer::{OnBacklogFull, ProducerOptions, PushError};
use crate::stream::ask;
use crate::subscription::{Received, SubscribeError, SubscribeOptions};
use crate::transport::{CallError, ConnectError, Method};

impl Client {
    /// The retained value of a key without a key_partition. The read sees every write that was acknowledged before it began. It
    /// fails when no leader can confirm that: see [`Client::stale_value`].
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use broky_client::Message;
    ///
    /// loop {
    ///     let next = match client.value("visits").await? {
    ///         None => Message::new("visits", "1").if_absent(),
    ///         Some(old) => {
    ///             let count: u64 = std::str::from_utf8(old.payload())?.parse()?;
    ///             Message::new("visits", (count + 1).to_string()).if_offset(old.offset())
    ///         }
    ///     };
    ///     match client.set_value(next).await {
    ///         Err(error) if error.is_condition_failed() => {}
    ///         result => return Ok(result.map(drop)?),
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`SubscribeError`].
    pub async fn value(&self, key: impl Into<Bytes>) -> Result<Option<Received>, SubscribeError> {
        self.value_in(key, "").await
    }

    /// Like [`Client::value`]. A key can have a value in each key_partition.
    ///
    /// # Errors
    /// See [`SubscribeError`].
    pub async fn value_in(
        &self,
        key: impl Into<Bytes>,
        key_partition: impl Into<Bytes>,
    ) -> Result<Option<Received>, SubscribeError> {
        if self.shared.is_closed() {
            return Err(SubscribeError::Connect(ConnectError::Closed));
        }
        let request = ValueRequest { key_partition: key_partition.into(), key: key.into() };
        let token = Token::of(&request.key_partition, &request.key);
        let map = self.shared.feed.subscribe();
        let leader = move || -> Option<Arc<str>> {
            let map = map.borrow();
            let map = map.as_ref()?;
            let (leader, _) = map.leader(map.vbucket_count().vbucket_of(token))?;
            (!leader.address.is_empty()).then(|| leader.address.as_str().into())
        };
        // prost decodes `Bytes` as field 1 of a message. So the value in the `ValueResponse` keeps its encoding.
        let value: Bytes = ask(&self.shared, Method::Value, &request, leader).await?;
        (!value.is_empty()).then(|| checked(value)).transpose()
    }

    /// Like [`Client::value_in`], but accepts a value that may be old. Any in-sync copy answers, also at a node that is cut off
    /// from the cluster. An empty key_partition stands for the key.
    ///
    /// # Errors
    /// See [`SubscribeError`].
    pub async fn stale_value(
        &self,
        key: impl Into<Bytes>,
        key_partition: impl Into<Bytes>,
    ) -> Result<Option<Received>, SubscribeError> {
        let key = key.into();
        let options = SubscribeOptions::new([exact_pattern(&key)]);
        let partition = Some(key_partition.into()).filter(|it| !it.is_empty()).unwrap_or(key);
        let mut values = self.subscription(options.key_partitions([partition])).all_values().stale().await?;
        let limit = self.shared.pool.connect_timeout();
        loop {
            let batch = match tokio::time::timeout(limit, values.next_batch()).await {
                Ok(batch) => batch.ok_or(SubscribeError::Connect(ConnectError::Closed))??,
                Err(_) if values.outage().is_some() => return Err(SubscribeError::Open(CallError::TimedOut(limit))),
                // A large value can take long on a slow link.
                Err(_) => continue,
            };
            let value = batch.messages().rposition(|it| it.is_retained()).and_then(|at| batch.received(at));
            if value.is_some() || batch.has_latest() {
                return Ok(value);
            }
        }
    }

    /// Pushes a message with `retain`, and returns its offset after the commit. The client retries safely, as a `Producer` does.
    ///
    /// # Errors
    /// See [`PushError`], and [`PushError::is_condition_failed`].
    pub async fn set_value(&self, message: Message) -> Result<Offset, PushError> {
        let producer = match self.requests.of_values.get() {
            Some(producer) => producer,
            None => {
                let options = ProducerOptions {
                    message_bytes_max: usize::MAX,
                    want_positions: true,
                    ..ProducerOptions::default()
                };
                let producer = self.producer_with(options).map_err(|_| PushError::Closed)?;
                // A waiting value would delay the renewals of locks.
                producer.on_backlog_full(OnBacklogFull::FailOne);
                self.requests.of_values.get_or_init(|| producer)
            }
        };
        let position = producer.send(message.retain(true)).await?.position;
        position
            .map(|it| it.offset)
            .ok_or_else(|| PushError::Unknown { reason: "the value is stored, but its offset is not known".into() })
    }
}

/// Decodes a value, and verifies its checksum.
fn checked(encoded: Bytes) -> Result<Received, SubscribeError> {
    let invalid = || SubscribeError::InvalidDelivery("the value is no message".to_owned());
    let value = Received::decode(encoded, true).ok_or_else(invalid)?;
    let view = value.view();
    let mut hasher = crc32fast::Hasher::new();
    [view.key_partition(), view.key(), view.payload()].into_iter().for_each(|part| hasher.update(part));
    let actual = hasher.finalize();
    if actual != view.crc32() {
        return Err(SubscribeError::Corrupted {
            vbucket: view.vbucket(),
            offset: view.offset(),
            expected: view.crc32(),
            actual,
        });
    }
    Ok(value)
}
