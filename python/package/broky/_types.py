"""The plain records that calls return. The native module creates them by their names."""

from __future__ import annotations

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


class JobInfo(NamedTuple):
    """A job in the list of `Client.jobs`."""

    id: str
    state: Literal["waiting", "delayed", "running", "dead"]
    message: Message
    attempt: int
    """The number of deliveries so far."""
    error: str
    """Why the latest attempt has failed, if its member has said so."""
    due_in: float | None
    """The rest of the delay, in seconds."""
    member: str


class NodeInfo(NamedTuple):
    """A node in the cluster map. A restarted node has another incarnation."""

    name: str
    address: str
    zone: str
    incarnation: int
