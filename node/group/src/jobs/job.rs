//! The data of one job.

use std::sync::Arc;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::wire::{Fields, Terms, stored_messages};
use bytes::Bytes;

use super::partitions::Partition;
use super::recalls::Recall;
use super::{Naming, State, Storage};
use crate::failure::Failure;
use crate::members::{Member, MemberId};
use crate::options::Mode;
use crate::outbox::DeadReason;
use crate::pool::Key;

/// A message that matches the group's patterns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Incoming {
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset. Within a vbucket, offsets ascend.
    pub offset: Offset,
    /// The token (hash) of the message's `key_partition`.
    pub token: Token,
    /// When the leader stored the message, in Unix nanoseconds.
    pub stored_at: i64,
    /// Whether the message has terms, such as a delay or a priority.
    pub has_terms: bool,
    /// The encoded message. The group keeps it until the message is settled.
    pub body: Bytes,
}

/// A message that the group has not settled.
pub(crate) struct Job {
    pub(crate) vbucket: VBucketId,
    pub(crate) offset: Offset,
    /// The token (hash) of the `key_partition`. Valid only with `body`, or after a claim.
    pub(crate) token: Token,
    /// When the leader stored the message, in Unix nanoseconds. Valid only with `body`.
    pub(crate) stored_at: i64,
    /// When the time to live ends, in Unix nanoseconds. `i64::MAX` for a job without one.
    pub(super) expires_at: i64,
    pub(crate) state: State,
    pub(super) recall: Recall,
    pub(crate) storage: Storage,
    /// How often members have received this job.
    pub(crate) attempts: u32,
    /// How often a member has certainly failed to process this job. Only these count towards `max_attempts`.
    pub(crate) failures: u32,
    /// How often a member has died or hung while it held this job among others: see [`super::blame`].
    pub(super) suspicions: u8,
    /// Whether an earlier coordinator has made the latest delivery. Earlier jobs of the key_partition may then still
    /// wait.
    pub(super) is_inherited: bool,
    /// Whether a member received the job before and did not settle it, perhaps under an earlier coordinator. Such a
    /// job waits in the first list of its [`Queue`](super::queue::Queue).
    pub(super) is_retry: bool,
    /// The member that held the job in its latest failed delivery. A late ack from this member still ends the job.
    pub(crate) last_holder: Option<MemberId>,
    /// Why the group has made this job a dead letter. `None` for all other jobs. The reason can be set while
    /// `body` is still `None`; the coordinator then reads the message from the log before it pushes the dead letter.
    pub(crate) dead: Option<DeadReason>,
    /// Whether the job is in the state [`State::Dead`], or enters it when the coordinator has read it.
    pub(crate) is_kept_dead: bool,
    /// The latest failure with a known cause.
    pub(crate) failure: Option<Arc<Failure>>,
    /// Whether the body may have terms.
    pub(crate) has_terms: bool,
    /// Whether the delay and the restored state in these terms no longer apply.
    pub(crate) is_released: bool,
    /// Whether an operator has retried the job since its last delivery.
    pub(crate) is_revived: bool,
    /// Whether the job has no fixed place in the order of its key_partition, because it is scheduled or was dead.
    pub(super) is_unordered: bool,
    /// Whether a caller has given the job to this group alone. Such a job is in no log.
    pub(crate) is_enqueued: bool,
    pub(crate) naming: Naming,
    /// Whether the job is known to have neither a window nor a schedule. That saves a look at its headers.
    pub(crate) has_only_name: bool,
    /// Whether a worker has postponed this named job. The attempts do not count that delivery.
    pub(crate) was_postponed: bool,
    /// Whether an earlier run has succeeded. The job leaves when the present one ends, however it ends.
    pub(crate) has_succeeded: bool,
    /// It does not change while the job is in a queue or has a `partition`.
    pub(super) priority: u8,
    /// The number of the present lease. 0 without one.
    pub(crate) lease: u32,
    /// The entry of the job's `key_partition` in `Partitions`. `None` in the mode `round_robin`, and until the
    /// coordinator knows the key_partition. In the mode `exclusive`, only a key_partition with a failed job has one.
    pub(super) partition: Option<Key<Partition>>,
    /// The encoded message. `None` until the coordinator has read it from the log.
    pub(crate) body: Option<Bytes>,
}

/// A number of jobs, and the bytes of their bodies.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Load {
    pub(crate) jobs: usize,
    pub(crate) bytes: usize,
}

impl Job {
    pub(super) fn new(vbucket: VBucketId, offset: Offset, attempts: u32) -> Self {
        Self {
            vbucket,
            offset,
            token: Token::default(),
            stored_at: 0,
            expires_at: i64::MAX,
            state: State::Unread,
            recall: Recall::None,
            storage: Storage::Log,
            attempts,
            failures: 0,
            suspicions: 0,
            is_inherited: false,
            is_retry: attempts > 0,
            last_holder: None,
            dead: None,
            is_kept_dead: false,
            failure: None,
            has_terms: false,
            is_released: false,
            is_revived: false,
            is_unordered: false,
            is_enqueued: false,
            naming: Naming::None,
            has_only_name: false,
            was_postponed: false,
            has_succeeded: false,
            priority: 0,
            lease: 0,
            partition: None,
            body: None,
        }
    }

    pub(crate) fn body_len(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len)
    }

    /// The size of the job, as the limit of a backlog counts it.
    pub(crate) fn cost(&self) -> usize {
        self.body_len() + BACKLOG_OVERHEAD_BYTES
    }

    pub(crate) fn holder(&self) -> Option<Key<Member>> {
        if let State::Outstanding { holder, .. } = self.state { Some(holder) } else { None }
    }

    /// Like [`Job::holder`], and also the taker of a lease, if the group knows it.
    pub(crate) fn runner(&self) -> Option<Key<Member>> {
        if let State::Leased { holder, .. } = self.state { holder } else { self.holder() }
    }

    /// Whether the job's time to live has ended.
    pub(crate) fn is_expired(&self, cluster_ns: i64) -> bool {
        self.expires_at < cluster_ns
    }

    /// The size of the job in a response, as [`PAGE_BYTES`](crate::members::PAGE_BYTES) counts it.
    pub(crate) fn page_bytes(&self) -> usize {
        self.body_len() + self.failure.as_ref().map_or(0, |_| Failure::BYTES_MAX)
    }

    /// Whether the job is from a backup.
    pub(crate) fn is_restored(&self) -> bool {
        self.terms().is_some_and(|(encoded, _, terms)| terms.restored(encoded).is_some())
    }

    /// The encoded message, its fields and its terms. `None` when it has no terms.
    pub(super) fn terms(&self) -> Option<(&[u8], Fields, Terms)> {
        let (_, encoded) = stored_messages(self.body.as_ref().filter(|_| self.has_terms)?).next()?.ok()?;
        let fields = Fields::scan(encoded).ok().filter(|fields| fields.has_terms)?;
        Some((encoded, fields, Terms::of(encoded, &fields)))
    }

    /// Gives a claimed job its priority, if that cannot change the order of its key_partition.
    pub(super) fn read_priority(&mut self, mode: Mode) {
        if mode != Mode::Exclusive
            && self.partition.is_none()
            && !matches!(self.state, State::Queued { .. } | State::Suspected { .. })
        {
            self.priority = self.terms().map_or(0, |(.., terms)| terms.priority);
        }
    }
}

impl Load {
    pub(crate) fn add(&mut self, job: &Job) {
        self.jobs += 1;
        self.bytes += job.body_len();
    }

    pub(crate) fn subtract(&mut self, job: &Job) {
        self.jobs -= 1;
        self.bytes -= job.body_len();
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self { jobs: self.jobs + other.jobs, bytes: self.bytes + other.bytes }
    }

    /// The size of the jobs, as the limit of a backlog counts it.
    pub(crate) fn cost(self) -> usize {
        self.bytes + self.jobs * BACKLOG_OVERHEAD_BYTES
    }
}
