//! A lock with a lease and a fencing number, made of one retained value.
//!
//! The holder creates the value if it is absent, with the lease as its time to live. It renews the lease by replacing the value
//! at its known offset. Offsets only grow, so the offset of the creation is the fencing number.
//!
//! The holder counts its lease from before it has sent the value, and the leader from when it has stored it. So the lease ends
//! at the holder first. Source: Kleppmann, "How to do distributed locking" (2016).
//!
//! The value can also vanish before its lease ends. [`signs`] watches for that.

mod signs;

use std::future::IntoFuture;
use std::pin::Pin;
use std::time::Duration;

use broky_proto::id::Offset;
use bytes::Bytes;
use thiserror::Error;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use self::signs::Signs;
use crate::backoff::{Backoff, random};
use crate::client::Client;
use crate::message::Message;
use crate::name::program_at_host;
use crate::producer::PushError;
use crate::timeout::TIMEOUT_MAX;

const LEASE_MIN: Duration = Duration::from_millis(100);
const LEASE_MAX: Duration = Duration::from_secs(86_400);
/// The pause between two attempts doubles within these bounds.
const RETRY_FIRST: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(200);

/// The builder that [`Client::lock`] returns. Await it to take the lock.
#[must_use = "the lock is taken when this value is awaited"]
pub struct LockBuilder {
    client: Client,
    key: Bytes,
    lease: Duration,
    wait: Duration,
}

/// A lock that this process has taken. A background task renews its lease. Dropping this value releases the lock.
#[derive(Debug)]
pub struct Lock {
    fence: u64,
    /// The end of the lease. The sender ends with the background task.
    until: watch::Receiver<Instant>,
    _release: oneshot::Sender<()>,
}

/// Why a lock was not taken.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another holder has the lock. The value of the key is its name. Retry later.
    #[error("the lock is in use")]
    InUse,
    /// The push has failed. If its outcome is unknown, the lock may be in use for one lease.
    #[error("the lock is not taken: {0}")]
    Push(#[source] PushError),
}

impl Client {
    /// Prepares to take the lock with this key. The user needs the permission to push to the key.
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), broky_client::LockError> {
    /// let lock = client.lock("lock.backup").lease(std::time::Duration::from_secs(5)).await?;
    /// println!("pass {} to the storage, which rejects lower numbers", lock.fence());
    /// lock.release().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, key: impl Into<Bytes>) -> LockBuilder {
        LockBuilder { client: self.clone(), key: key.into(), lease: Duration::from_secs(10), wait: Duration::ZERO }
    }
}

impl LockBuilder {
    /// Sets for how long a holder that is dead, paused or cut off keeps the lock. Default 10 s, from 100 ms to a day. With less
    /// than 5 s, a failover can cost a healthy holder its lock.
    pub fn lease(self, lease: Duration) -> Self {
        Self { lease: lease.clamp(LEASE_MIN, LEASE_MAX), ..self }
    }

    /// Sets how long to wait for a lock that is in use. Default: not at all. Waiting processes have no order.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait: wait.min(TIMEOUT_MAX), ..self }
    }

    async fn take(self) -> Result<Lock, LockError> {
        let deadline = Instant::now() + self.wait;
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
        let value = Message::new(self.key.clone(), program_at_host())
            .ttl_ms(self.lease.as_millis().try_into().unwrap_or(u32::MAX));
        loop {
            let signs = Signs::new(&self.client, self.key.clone());
            let failure = match self.store(value.clone().if_absent()).await {
                Ok((offset, until)) if Instant::now() < until => {
                    let (release, released) = oneshot::channel();
                    let (renewed, until) = watch::channel(until);
                    tokio::spawn(async move {
                        tokio::select! {
                            () = self.hold(value, offset, &signs, renewed, released) => {}
                            () = signs.watch(&self.client) => {}
                        }
                    });
                    return Ok(Lock { fence: offset.0, until, _release: release });
                }
                Ok(_) => LockError::Push(PushError::Unknown { reason: "the commit took longer than the lease".into() }),
                Err(error) if error.is_condition_failed() => LockError::InUse,
                Err(error) if error.is_retryable() => LockError::Push(error),
                Err(error) => return Err(LockError::Push(error)),
            };
            if deadline <= Instant::now() {
                return Err(failure);
            }
            sleep(backoff.next_wait(random())).await;
        }
    }

    /// Renews the lease until the lock is released or lost.
    async fn hold(
        &self,
        value: Message,
        mut offset: Offset,
        signs: &Signs,
        renewed: watch::Sender<Instant>,
        mut released: oneshot::Receiver<()>,
    ) {
        let mut until = *renewed.borrow();
        let mut renew_at = until - self.lease * 2 / 3;
        loop {
            tokio::select! {
                biased;
                _ = &mut released => break,
                () = signs.replaced(offset) => return,
                () = signs.doubt() => {}
                () = sleep_until(renew_at) => {}
            }
            match timeout_at(until, self.store(value.clone().if_offset(offset))).await {
                // A lease that has ended stays so, because the application may have seen its end.
                _ if until <= Instant::now() => return,
                Ok(Ok(stored)) => {
                    (offset, until) = stored;
                    renew_at = until - self.lease * 2 / 3;
                }
                Ok(Err(error)) if error.is_retryable() => renew_at = until.min(Instant::now() + RETRY_MAX),
                Ok(Err(_)) | Err(_) => return,
            }
            renewed.send_replace(until);
        }
        // After a failure, the lease ends by itself.
        let _ = timeout_at(until, self.client.set_value(Message::new(self.key.clone(), "").if_offset(offset))).await;
    }

    /// Returns the offset of the value, and the end of its lease. The last tenth covers clocks that differ, and lets the work stop.
    async fn store(&self, value: Message) -> Result<(Offset, Instant), PushError> {
        let until = Instant::now() + self.lease * 9 / 10;
        Ok((self.client.set_value(value).await?, until))
    }
}

impl IntoFuture for LockBuilder {
    type Output = Result<Lock, LockError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.take())
    }
}

impl Lock {
    /// A number that is higher for each later holder. In a later cluster, that depends on the wall clocks.
    ///
    /// A holder can be paused right after [`Lock::is_held`]. So pass this number with each write, and let the
    /// receiver reject numbers below the highest one that it has seen.
    #[must_use]
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// Whether the lease still runs, and the client knows of no loss of the lock.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.until.has_changed().is_ok() && Instant::now() < *self.until.borrow()
    }

    /// Waits until the lock is lost or released.
    pub fn lost(&self) -> impl Future<Output = ()> + use<> {
        let mut until = self.until.clone();
        async move { while until.changed().await.is_ok() {} }
    }

    /// Releases the lock, and waits until others can take it. That takes at most the rest of the lease.
    pub async fn release(self) {
        let ended = self.lost();
        drop(self);
        ended.await;
    }
}
