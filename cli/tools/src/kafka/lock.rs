//! The lock of a topic. It lets one source copy, while others wait.
//!
//! The lock is an exclusive consumer group in broky, which admits one member at a time. When that member leaves, a
//! waiting source takes over.
//!
//! A source that was paused or cut off notices late that it has lost the lock. Its records do no harm, because broky
//! drops the duplicates. But its positions could replace newer ones. So a source stores positions only while it has a
//! [`Lease`]: recent evidence that it holds the lock.

use std::time::Duration;

use broky_client::{Client, GroupError, GroupMember, GroupMode};
use broky_proto::system::KAFKA_LOCK;
use tokio::sync::watch;
use tokio::time::Instant;

use super::attempts::Attempts;
use super::store::Topic;

/// How long a lease lasts without a renewal.
const LEASE: Duration = Duration::from_secs(3);
const RENEW_EVERY: Duration = Duration::from_millis(500);
/// The lock's group ends after this time without a holder.
const IDLE: Duration = Duration::from_hours(7 * 24);

/// A lock that this process has taken.
pub(super) struct Lock {
    member: GroupMember,
    /// The end of the current lease.
    lease: watch::Sender<Instant>,
    outage: Attempts,
}

/// The permission to store positions. Once it has ended, it never becomes valid again.
#[derive(Clone)]
pub(super) struct Lease(watch::Receiver<Instant>);

impl Lease {
    /// The lease of a source that does not hold the lock.
    pub(super) fn ended() -> Self {
        Self(watch::channel(Instant::now()).1)
    }

    pub(super) fn is_valid(&self) -> bool {
        Instant::now() < *self.0.borrow()
    }
}

impl Lock {
    /// # Errors
    /// `GroupError::Mismatch` when another source has the lock.
    pub(super) async fn take(broky: &Client, topic: &Topic) -> Result<Self, GroupError> {
        let group = broky.group(topic.lock_name(), [KAFKA_LOCK]).mode(GroupMode::Exclusive).idle(IDLE);
        let member = group.credit(1).await?;
        Ok(Self {
            member,
            lease: watch::Sender::new(Instant::now() + LEASE),
            outage: Attempts::new(topic.name.clone()),
        })
    }

    pub(super) fn lease(&self) -> Lease {
        Lease(self.lease.subscribe())
    }

    /// Renews the lease. Returns when the lease has ended, and the lock has a new one. Another source may have copied
    /// in between.
    ///
    /// # Errors
    /// When the lock is lost.
    pub(super) async fn hold(&mut self) -> Result<(), GroupError> {
        let mut is_ended = false;
        loop {
            match tokio::time::timeout(RENEW_EVERY, self.member.next()).await {
                Ok(Some(event)) => drop(event?),
                // The client was closed, because the command ends.
                Ok(None) => std::future::pending().await,
                Err(_) => {}
            }
            let is_late = !self.lease().is_valid();
            if self.member.outage().is_some() {
                self.outage.record_failure(&"broky does not answer");
                continue;
            }
            self.outage.handle_success();
            if !is_late {
                self.lease.send_replace(Instant::now() + LEASE);
            } else if std::mem::replace(&mut is_ended, true) {
                // This is the second look. Right after a pause, the client has not yet noticed a closed connection.
                self.lease = watch::Sender::new(Instant::now() + LEASE);
                return Ok(());
            }
        }
    }

    pub(super) async fn leave(self) {
        self.lease.send_replace(Instant::now());
        self.member.leave().await;
    }
}
