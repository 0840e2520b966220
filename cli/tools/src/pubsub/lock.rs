//! A lock per topic, which allows only one `pubmsg` publisher in the whole cluster.
//!
//! The lock is an exclusive consumer group, which admits one member. The publisher that is this member holds the lock.
//! The group's pattern matches no message. When the publisher's connection ends, even by `kill -9`, the cluster removes
//! the member and so frees the lock.
//!
//! When a publisher loses its node, it rejoins the group at another node. If a second publisher has taken the lock in
//! the meantime, [`Lock::lost`] returns, and the first publisher ends. Until then, both can publish.

use std::fmt::Write as _;
use std::time::Duration;

use broky_client::{Client, GroupError, GroupEvent, GroupMember, GroupMode};
use broky_proto::system::PUBMSG_LOCK;
use broky_shell::connect::{Reach, Refusal};
use broky_shell::exit::{FAILED, fail};
use broky_shell::say;
use tokio::time::Instant;

use crate::group_name;

/// The first and the longest pause between two attempts to take the lock. The pause doubles after each attempt.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// The lock's group ends after this time without a holder.
const IDLE: Duration = Duration::from_hours(7 * 24);

/// The lock of a topic. Dropping it frees the topic.
pub(crate) struct Lock<'a> {
    reach: Reach<'a>,
    client: Client,
    group: String,
    member: GroupMember,
}

impl<'a> Lock<'a> {
    /// Locks the topic with this key. While another publisher has the lock, retries for the time `wait`.
    pub(crate) async fn take(reach: Reach<'a>, client: &Client, key: &str, wait: Duration) -> anyhow::Result<Self> {
        let group = lock_name(key);
        let member = join(reach, client, &group, wait).await?;
        Ok(Self { reach, client: client.clone(), group, member })
    }

    /// Waits until this publisher loses the lock, and returns the reason. Either another publisher has taken the lock,
    /// or the cluster refuses to grant it again. This method is cancel safe.
    pub(crate) async fn lost(&mut self) -> anyhow::Error {
        loop {
            let event = self.member.next().await;
            if matches!(event, Some(Err(GroupError::PositionLost))) {
                say!("the cluster has lost the lock of the topic; locking again");
            }
            match event {
                Some(Ok(GroupEvent::Message(message))) => message.ack(),
                Some(Ok(GroupEvent::Gap(_))) => {}
                Some(Err(error)) if !error.is_retryable() => return refused(error),
                // The membership has ended, for example because the cluster restarted. Take the lock again.
                Some(Err(_)) | None => match join(self.reach, &self.client, &self.group, Duration::ZERO).await {
                    Ok(member) => self.member = member,
                    Err(error) => return error,
                },
            }
        }
    }

    /// Releases the lock, and waits for the cluster's confirmation.
    pub(crate) async fn free(self) {
        self.member.leave().await;
    }
}

async fn join(reach: Reach<'_>, client: &Client, group: &str, wait: Duration) -> anyhow::Result<GroupMember> {
    let name = format!("process {} at {}", std::process::id(), rustix::system::uname().nodename().to_string_lossy());
    let until = Instant::now() + wait;
    let (mut pause, pause_max) = PAUSES;
    let member = || client.group(group, [PUBMSG_LOCK]).mode(GroupMode::Exclusive).idle(IDLE).name(&name);
    loop {
        let attempt = async || match member().await {
            Ok(member) => Ok(Ok(member)),
            Err(GroupError::Mismatch(reason)) => Ok(Err(reason)),
            Err(error) => Err(Refusal::from(error)),
        };
        match reach.retry(attempt).await? {
            Ok(member) => return Ok(member),
            Err(_) if Instant::now() < until => {
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(pause_max);
            }
            Err(reason) => return Err(refused(GroupError::Mismatch(reason))),
        }
    }
}

/// Builds the error for the user when the cluster refuses the lock. The reason of a mismatch names the holder.
fn refused(error: GroupError) -> anyhow::Error {
    match error {
        GroupError::Mismatch(reason) => fail(FAILED, format!("Topic already being used: {reason}")),
        error => fail(FAILED, format!("the topic cannot be locked: {error}")),
    }
}

/// The name of the consumer group that locks a key. Group names allow only ASCII letters, digits, `.`, `-` and `_`. So
/// every other byte becomes `_` and two hex digits, and `_` itself is doubled. For example, `a/b` gives `pubmsg.a_2fb`.
fn lock_name(key: &str) -> String {
    let mut name = "pubmsg.".to_owned();
    for byte in key.bytes() {
        match byte {
            b'_' => name.push_str("__"),
            b'.' | b'-' => name.push(byte.into()),
            byte if byte.is_ascii_alphanumeric() => name.push(byte.into()),
            // Writing to a string cannot fail.
            byte => drop(write!(name, "_{byte:02x}")),
        }
    }
    group_name::shortened(name, key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_keys_have_different_locks() {
        assert_eq!(lock_name("baf.room-1"), "pubmsg.baf.room-1");
        assert_eq!(lock_name("a_2f"), "pubmsg.a__2f");
        assert_eq!(lock_name("a/é"), "pubmsg.a_2f_c3_a9");
    }
}
