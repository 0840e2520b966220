//! Signs that a lock is lost before its lease ends.
//!
//! The value of a lock can vanish early: a new cluster replaces the old one, all its copies are lost, or another program
//! overwrites it. Only the next renewal would show that. So the holder watches the cluster map and the lock's key.
//!
//! A later value of the key proves the loss. Every other sign is only a *doubt*, and the holder renews at once to settle
//! it. So a failover or an outdated map never costs a lock.

use std::future::pending;
use std::time::Duration;

use broky_proto::exact_pattern;
use broky_proto::id::{ClusterId, Epoch, Offset};
use bytes::Bytes;
use tokio::sync::{Notify, watch};

use crate::client::Client;
use crate::subscription::{SubscribeError, SubscribeOptions};
use crate::topology::{Haste, Topology};
use crate::transport::ConnectError;

/// A lock that is released within this time needs no subscription.
const SUBSCRIBE_AFTER: Duration = Duration::from_millis(100);
/// The pause after a failed attempt to subscribe.
const SUBSCRIBE_PAUSE: Duration = Duration::from_secs(1);

/// The cluster, and the leader epoch of the lock's vbucket. Each loss of data changes one of them.
type Term = (ClusterId, Epoch);

/// The signs for one lock.
pub(super) struct Signs {
    key: Bytes,
    /// The term before the lock was taken.
    first_term: Option<Term>,
    /// The offset of the newest value that the subscription has delivered.
    newest: watch::Sender<Offset>,
    doubt: Notify,
    _haste: Haste,
}

impl Signs {
    /// Call this before taking the lock.
    pub(super) fn new(client: &Client, key: Bytes) -> Self {
        let feed = &client.shared.feed;
        let first_term = feed.subscribe().borrow().as_deref().and_then(|map| term(map, &key));
        Self { key, first_term, newest: watch::Sender::default(), doubt: Notify::new(), _haste: feed.haste() }
    }

    /// Collects the signs, and never returns.
    pub(super) async fn watch(&self, client: &Client) {
        tokio::join!(self.watch_map(client), self.watch_key(client), pending::<()>());
    }

    /// Waits until the key has a value after `offset`.
    pub(super) async fn replaced(&self, offset: Offset) {
        // The wait cannot fail, because `self` has the sender.
        let _ = self.newest.subscribe().wait_for(|newest| *newest > offset).await;
    }

    /// Waits until a renewal must show whether the lock is held.
    pub(super) async fn doubt(&self) {
        self.doubt.notified().await;
    }

    async fn watch_map(&self, client: &Client) {
        let Ok(mut maps) = client.watch_topology() else { return };
        let mut known = self.first_term;
        while let Some(map) = maps.next().await {
            if let Some(term) = term(&map, &self.key)
                && known.replace(term) != Some(term)
            {
                self.doubt.notify_one();
            }
        }
    }

    /// Returns when the subscription is refused or ends. For example, the user may have only the permission to push.
    async fn watch_key(&self, client: &Client) {
        tokio::time::sleep(SUBSCRIBE_AFTER).await;
        let options = SubscribeOptions::new([exact_pattern(&self.key)]).key_partitions([self.key.clone()]);
        let mut subscription = loop {
            match client.subscribe(options.clone()).await {
                Ok(subscription) => break subscription,
                Err(SubscribeError::Connect(ConnectError::Unreachable { .. }) | SubscribeError::Open(_)) => {
                    tokio::time::sleep(SUBSCRIBE_PAUSE).await
                }
                Err(_) => return,
            }
        };
        // The subscription has missed the changes until now.
        self.doubt.notify_one();
        while let Some(Ok(batch)) = subscription.next_batch().await {
            if batch.gaps().next().is_some() {
                self.doubt.notify_one();
            }
            if let Some(offset) = batch.messages().filter(|message| message.retain()).map(|it| it.offset()).max() {
                self.newest.send_replace(offset);
            }
        }
    }
}

fn term(map: &Topology, key: &[u8]) -> Option<Term> {
    map.leader(map.vbucket_of(&[], key)).map(|(_, epoch)| (map.cluster_id, epoch))
}
