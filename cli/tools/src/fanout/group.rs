//! The consumer group behind fanout. Each service instance that connects to a fanout daemon becomes a member.
//!
//! Every daemon with the same `--id` and `--topic` uses the same group. So the daemons share the work, and the group
//! keeps its position when no instance is connected.
//!
//! Each daemon enforces its own `--ack-timeout` ([`Limits`]). The group's ack deadline cannot do that, because all
//! daemons share it, and their timeouts may differ. That deadline is fixed ([`DEADLINE`]), and only serves to redeliver
//! the records of a daemon that hangs.

use std::future::{IntoFuture as _, pending};
use std::pin::Pin;
use std::time::Duration;

use broky_client::{Client, Gap, GroupError, GroupEvent, GroupMember, GroupMessage, WhenFull};
use broky_shell::say;

use super::frames::RecordId;
use super::instance::Limits;
use crate::group_name;
use crate::kafka::{OFFSET_HEADER, PARTITION_HEADER};

/// When a daemon hangs for this time, the group redelivers the daemon's records to other members.
const DEADLINE: Duration = Duration::from_secs(5);
/// How often the daemon extends the [`DEADLINE`] of unacknowledged records. Without extensions, the group would
/// redeliver them before a longer `--ack-timeout` ends.
pub(crate) const EXTEND_EVERY: Duration = Duration::from_secs(2);
/// The pause before another attempt to join the group.
const PAUSE: Duration = Duration::from_millis(200);
/// How long [`Group::touch`] waits for the next event before it leaves the group again. The wait lets it receive and
/// print notices of lost messages.
const TOUCH: Duration = Duration::from_millis(50);

/// The consumer group that all fanout daemons with the same `--id` and `--topic` share.
pub(crate) struct Group {
    client: Client,
    pub(crate) name: String,
    topic: String,
    limits: Limits,
}

impl Group {
    pub(crate) fn new(client: Client, id: &str, topic: &str, limits: Limits) -> Self {
        // Two topics, such as `a/b` and `a_b`, can get the same name. Their messages are not mixed: the second daemon
        // fails to join, because the group already reads another topic.
        let name = group_name::with_allowed_characters(&format!("fanout.{id}.{topic}"));
        let name = group_name::shortened(name, &format!("{id}\n{topic}"));
        Self { client, name, topic: topic.to_owned(), limits }
    }

    /// Joins the group. A new one drops its oldest records when it is full, and an existing one keeps its policy.
    fn join(&self, name: &str, credit: u64, weight: u32) -> Joining {
        let member = || {
            let group = self.client.group(&self.name, [self.topic.clone()]).ack_deadline(DEADLINE);
            group.name(name).credit(credit).weight(weight)
        };
        let dropping = member().when_full(WhenFull::DropOldest).into_future();
        let with_any_policy = member();
        Box::pin(async move {
            match dropping.await {
                Err(GroupError::Mismatch(_)) => with_any_policy.await,
                joined => joined,
            }
        })
    }

    /// Joins the group and leaves it again. This creates a missing group, which then keeps records until the first service
    /// instance connects.
    pub(crate) async fn touch(&self) -> Result<(), GroupError> {
        let mut member = self.join("fanout", 1, 1).await?;
        let record = loop {
            let Ok(Some(event)) = tokio::time::timeout(TOUCH, member.next()).await else { break None };
            match event? {
                GroupEvent::Gap(gap) => report(&gap),
                GroupEvent::Message(record) => break Some(record),
            }
        };
        // No instance has seen the record, so return it without using up one of its attempts.
        member.release().await;
        drop(record);
        Ok(())
    }
}

/// The id by which a service instance acknowledges a message. For a message copied from Kafka, the id is its Kafka
/// partition and offset. For other messages, it is the vbucket and offset in broky.
pub(crate) fn id_of(message: &GroupMessage) -> RecordId {
    let headers = message.view().headers();
    let number = |name| std::str::from_utf8(headers.get(name)?).ok()?.parse::<i64>().ok();
    let partition = number(PARTITION_HEADER).and_then(|partition| i32::try_from(partition).ok());
    if let (Some(partition), Some(offset)) = (partition, number(OFFSET_HEADER)) {
        return RecordId { partition, offset };
    }
    let offset = i64::try_from(message.offset().0).unwrap_or(i64::MAX);
    RecordId { partition: i32::from(message.vbucket().0), offset }
}

/// Reports messages that the nodes evicted before an instance got them.
pub(crate) fn report(gap: &Gap) {
    let count = gap.messages().map_or_else(|| "an unknown number of".to_owned(), |count| format!("up to {count}"));
    say!("fanout: {count} messages of vbucket {} are lost (offsets from {})", gap.vbucket, gap.from);
}

type Joining = Pin<Box<dyn Future<Output = Result<GroupMember, GroupError>> + Send>>;

/// An instance's membership in the group.
pub(crate) enum Membership {
    /// The instance is not in the group, because it did not acknowledge a record or a liveness probe in time.
    Out,
    Joining(Joining),
    In(GroupMember),
}

impl Membership {
    /// Starts to join the consumer group on behalf of a connected service instance.
    pub(crate) fn join(group: &Group, instance: &str, weight: u32) -> Self {
        Self::join_after(Duration::ZERO, group, instance, weight)
    }

    fn join_after(pause: Duration, group: &Group, instance: &str, weight: u32) -> Self {
        let credit = u64::try_from(group.limits.in_flight).unwrap_or(u64::MAX);
        let joining = group.join(instance, credit, weight);
        Self::Joining(Box::pin(async move {
            tokio::time::sleep(pause).await;
            joining.await
        }))
    }

    /// The next message or gap. Without a membership, waits for ever. After a temporary error, joins again.
    ///
    /// # Errors
    /// When the group reports an error that a retry cannot fix.
    pub(crate) async fn next(&mut self, group: &Group, instance: &str, weight: u32) -> Result<GroupEvent, GroupError> {
        loop {
            let failure = match self {
                Self::Out => pending().await,
                Self::Joining(joining) => match joining.await {
                    Ok(member) => {
                        *self = Self::In(member);
                        continue;
                    }
                    Err(error) => error,
                },
                Self::In(member) => match member.next().await {
                    Some(Ok(event)) => return Ok(event),
                    Some(Err(error)) => error,
                    // The daemon is shutting down, and has closed its client. No further event can arrive.
                    None => pending().await,
                },
            };
            if !failure.is_retryable() {
                return Err(failure);
            }
            if matches!(failure, GroupError::ClusterLost | GroupError::PositionLost) {
                say!("fanout: {instance}: {failure}");
            }
            *self = Self::join_after(PAUSE, group, instance, weight);
        }
    }
}
