"""The plain records that calls return. The native module creates them by their names."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from enum import Enum
from typing import TYPE_CHECKING, Literal, NamedTuple

if TYPE_CHECKING:
    from ._native import Message


class Position(NamedTuple):
    """Where a message is stored. A lineage is one unbroken history of the vbucket."""

    vbucket: int
    offset: int
    epoch: int
    lineage: int


class Receipt(NamedTuple):
    """Confirms that a message is stored."""

    position: Position | None
    """`None` for a producer without `positions=True`, and for some duplicates."""
    duplicate: bool
    """Whether an earlier attempt had stored the message. It is stored only once."""


class Summary(NamedTuple):
    """The number of a producer's messages with each outcome. `committed` includes `duplicates`."""

    committed: int
    rejected: int
    unknown: int
    duplicates: int


class PushNumbers(NamedTuple):
    """The numbers by which the broker recognizes a repeated batch; see `Client.push_batch`."""

    producer_id: int
    """Any number of 64 bits but 0."""
    epoch: int
    """Use a higher one for each retry, and after a restart."""
    sequence: int
    """The number of the batch's first message, at least 1."""


class Gap(NamedTuple):
    """Messages that a subscription or a group does not get. One loss is one `Gap`, also if it concerns many vbuckets.

    The loss consists of `ranges` ranges of offsets. The first one goes from `start` to before `end` in `vbucket`.
    """

    vbucket: int
    start: int
    end: int
    reason: Literal["slow", "evicted", "lost", "cluster_lost", "unspecified"]
    messages: int | None
    """The largest possible number of missed messages in all ranges. `None` when all copies of a vbucket were lost."""
    lineage: int
    ranges: int = 1


class Outage(NamedTuple):
    """No node has served a subscription or a member for `seconds`. The client keeps trying."""

    seconds: float
    error: str | None


class SubscriptionStats(NamedTuple):
    """The counters of a subscription."""

    messages: int
    reconnects: int
    duplicates: int
    """Messages that a node repeated after a reconnect, and that the client dropped."""
    skipped: int
    """For the pattern `*`: offsets without a message or a gap, such as expired messages and the broker's own."""
    expired: int
    """Matching messages whose time to live had passed."""


class GroupDefinition(NamedTuple):
    """The patterns and options of a group. The options have the protocol's names, such as `ack_deadline_ms`."""

    patterns: list[str]
    partitions: list[str]
    options: dict[str, str]
    seeks: int


class GroupChange(NamedTuple):
    """A group after it was created, updated or moved, and a remark for people, which is usually empty."""

    definition: GroupDefinition
    note: str


class _EnqueuedFields(NamedTuple):
    id: str
    """The new job. After "ignored": the job that has the name."""
    outcome: Literal["added", "ignored", "replaced"]


class Enqueued(_EnqueuedFields):
    """The result of an enqueue. The group has committed it."""

    # This is no field, because programs may unpack the tuple.
    next_due: tuple[datetime, ...] = ()
    """For a schedule: the due times of its next three runs, in UTC."""


class Cancellation(str, Enum):
    """The result of `Client.cancel`. Only `CANCELLED` is true. In each case the name is free, and its schedule has ended."""

    CANCELLED = "cancelled"
    """The job is removed. No worker has begun it, and none will."""
    STOPPED = "stopped"
    """The job is removed, but a worker has had it before: it has failed, or its worker was lost and may still run it."""
    RUNNING = "running"
    """A worker has begun the job, or does not answer. The job is not retried."""
    MISSING = "missing"
    """No job with this name waits or runs."""

    def __bool__(self) -> bool:
        return self is Cancellation.CANCELLED

    def __str__(self) -> str:
        return self.value


class JobCounts(NamedTuple):
    """The number of a group's jobs in each state, and the size of its backlog."""

    waiting: int
    scheduled: int
    """The jobs that are not due yet, are postponed, or wait for a retry."""
    running: int
    """The jobs that workers have, begun or not."""
    dead: int
    members: int
    """All callers of `take` count as one."""
    backlog_bytes: int
    backlog_max_bytes: int


class Schedule(NamedTuple):
    """The times at which a job repeats: an interval in seconds, or a cron expression. The zone `None` is UTC."""

    every: float | None
    cron: str | None
    zone: str | None


class _JobFields(NamedTuple):
    id: str
    state: Literal["waiting", "delayed", "running", "dead", "done"]
    """A scheduled job is "delayed". Only `Client.job` returns "done", within the window of the name."""
    message: Message
    attempt: int
    """The number of deliveries so far."""
    error: str
    """Why the latest attempt has failed: the member's error, or the group's text for a crash or a deadline."""
    due_in: float | None
    """The rest of the delay, in seconds."""
    member: str


class JobInfo(_JobFields):
    """A job from `Client.jobs` or `Client.job`."""

    # These are no fields, because programs may unpack the tuple.
    failed_by: str = ""
    """The name of the member at the latest failure."""
    failed_at: datetime | None = None
    """The time of that failure."""

    @property
    def name(self) -> str | None:
        """The name with which the job was enqueued."""
        return self.message.name

    @property
    def due(self) -> datetime | None:
        """For a run of a schedule: its due time."""
        return self.message.due

    @property
    def schedule(self) -> Schedule | None:
        """The schedule of which this job is a run."""
        if self.due is None:
            return None
        every_ms, cron, zone = (self.message.headers.get(f"broky-{it}", b"").decode() for it in ("every-ms", "cron", "zone"))
        return Schedule(int(every_ms) / 1000 if every_ms else None, cron or None, zone or None)


class NodeInfo(NamedTuple):
    """A node in the cluster map. A restarted node has another incarnation."""

    name: str
    address: str
    zone: str
    incarnation: int


def utc_time(unix_ms: int) -> datetime:
    """The time of a header."""
    return datetime(1970, 1, 1, tzinfo=timezone.utc) + timedelta(milliseconds=unix_ms)
