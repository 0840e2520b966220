"""The keyword arguments that the blocking and the asyncio client share. `None` always selects the default."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import datetime, timedelta, tzinfo
from typing import Literal, TypedDict, Union

Data = Union[str, bytes, bytearray, memoryview]
"""A key, a pattern or a payload. A `str` is encoded as UTF-8."""
DataList = Union[Data, Iterable[Data]]
Seconds = Union[float, timedelta]
File = Union[str, "os.PathLike[str]"]


class ConnectOptions(TypedDict, total=False):
    """Options of `connect`."""

    tls_ca: File | None
    """Use TLS, and trust the CA in this PEM file. Default: `BROKY_TLS_CA`."""
    tls_cert: File | None
    """The client's certificate. Default: `BROKY_TLS_CERT`."""
    tls_key: File | None
    """The key of the certificate. Default: `BROKY_TLS_KEY`."""
    token: str | Callable[[], str | Awaitable[str]] | None
    """The access token, or a function that returns a fresh one. Default: the content of `token_file`, or else `BROKY_TOKEN`."""
    token_file: File | None
    """The file with the token. The client reads it again when it changes. Default: `BROKY_TOKEN_FILE`."""
    lazy: bool | None
    """Connect at the first use, so that the program can start before the cluster."""
    name: str | None
    """Names the client, its subscriptions and its members for operators. Default: BROKY_CLIENT_NAME, or `script@host`."""
    zone: str | None
    """The zone of this program. Subscriptions read from a node in that zone while one answers."""
    connect_timeout: Seconds | None
    """How long to wait for an address, and for a new subscription or membership. Default 5."""
    backoff: tuple[Seconds, Seconds] | None
    """The first and the longest wait between attempts to connect. Default (0.02, 2)."""
    keep_alive: tuple[Seconds, Seconds] | None
    """The silence after which the client pings a node, and how long it waits for the answer. Default (10, 5)."""
    stream_window_bytes: int | None
    """The bytes that a node may send ahead of each subscription. Default 2 MiB, and more on a distant link."""
    streams_per_connection: int | None
    """The number of subscriptions that share a connection. Default 8, and more with many connections."""


class RequestOptions(TypedDict, total=False):
    """Options of a request, and of every other message."""

    partition: Data | None
    """Messages with the same partition key keep their order. Default: the key."""
    headers: Mapping[str, Data] | None
    uid: bytes | bool | None
    """A unique id of 20 bytes, or `True` for a new KSUID."""
    producer_time_ns: int | None
    """A timestamp, such as `time.time_ns()`."""
    priority: int | None
    """Groups deliver higher priorities first: 0, the default, to 9."""


class ValueOptions(RequestOptions, total=False):
    """Options of a retained value."""

    ttl: Seconds | None
    """After this time, no subscription gets the message. Default: no limit."""
    if_absent: bool | None
    """Store the value only if its key has none. Otherwise raise `ConditionFailedError`."""
    if_offset: int | None
    """Store the value only if the present one has this offset. Otherwise raise `ConditionFailedError`."""
    announce_expiry: bool | None
    """When the value expires, subscribers get a message with `is_expiry`."""
    evictable: bool | None
    """When the room for values is short, the oldest such values go. Subscribers get a message with `is_eviction`."""


class MessageOptions(ValueOptions, total=False):
    """Options of a pushed message."""

    retain: bool | None
    """Make the message the retained value of its key and partition key. An empty payload removes the value."""
    delay: Seconds | None
    """Groups hold the message back for this time, at most 366 days. Subscriptions get it at once."""
    due: datetime | None
    """The same until this time."""


class EnqueueOptions(RequestOptions, total=False):
    """Options of an enqueued job."""

    name: str | None
    """1 to 256 bytes. While a job with this name is neither done nor dead, the group ignores a second one."""
    replace: bool | None
    """Replace the job with this name instead."""
    window: Seconds | None
    """Keep the name in use for this time from now, also when the job is done sooner. At most 49 days."""
    every: Seconds | None
    """Repeat the named job after each interval: 0.1 seconds to 366 days."""
    cron: str | None
    """Repeat the named job at the times of a cron expression, such as "30 2 * * *"."""
    zone: str | tzinfo | None
    """The time zone of `cron`: a name such as "Europe/Berlin", or a `ZoneInfo`. Default: UTC."""
    delay: Seconds | None
    """Run the job, or the first run of its schedule, after this time. At most 366 days."""
    due: datetime | None
    """The same at this time."""
    ttl: Seconds | None
    """After this time from now, the job is not begun any more. Default: no limit."""
    key: Data | None
    """The key that the worker sees. Default: the name of the queue."""
    key_partition: Data | None
    """Another name for `partition`."""
    create: bool | None
    """Create the queue if it does not exist, as `create_queue` does. Default: raise `NoQueueError`."""


NewJob = Union[Data, "tuple[Data, EnqueueOptions]"]
"""A payload, or a payload with its own options."""


class JobSelection(TypedDict, total=False):
    """Selects jobs of a group."""

    state: Literal["waiting", "scheduled", "delayed", "running", "dead"] | None
    """The words "scheduled" and "delayed" select the same jobs."""
    id: str | None
    """One job: the `id` of its `JobInfo`."""
    stale: bool | None
    """Accepts an answer that may miss the newest jobs, also from a node that is cut off."""


class ProducerOptions(TypedDict, total=False):
    """Options of a producer."""

    check: bool | None
    """Whether `flush` and `close` raise the first failure of a `push`. Turn it off if you check each ticket."""
    acks: Literal["committed", "leader", "none"] | None
    """When a node confirms a push. Only the default, "committed", loses nothing in a failover."""
    positions: bool | None
    """Whether receipts have positions. Default: no."""
    on_backlog_full: Literal["wait", "wait_forever", "fail_all", "fail_one"] | None
    """The reaction when a group rejects pushes. Default "wait": slow down, and fail after `delivery_timeout` without
    progress. "fail_all" also fails the messages that wait behind the rejected one."""
    delivery_timeout: Seconds | None
    """How long the producer retries a message. Default 30."""
    silence_timeout: Seconds | None
    """After this time without an answer, the producer tries another node. Default 3."""
    in_flight_bytes_max: int | None
    """When unsettled messages have this size, `push` waits. Default 4 MiB."""
    message_bytes_max: int | None
    """Larger messages fail at once. Use the nodes' `--message-max`. Default 1 MiB."""
    batch_bytes_max: int | None
    """The size at which a batch is sent at the latest. Default 128 KiB."""
    unanswered_requests_max: int | None
    """With this many unanswered batches at a node, further messages wait until their batch is full. Default 1."""


class SubscribeOptions(TypedDict, total=False):
    """Options of a subscription."""

    start: Literal["live", "earliest", "latest"] | bytes | None
    """New messages (the default), the oldest in memory, the retained values and then new ones, or a resume token."""
    until: Literal["now"] | bytes | None
    """End after the messages that are committed now, or at a resume token. Default: never."""
    partitions: DataList | None
    """Receive only messages with these partition keys."""
    on_slow: Literal["drop_oldest", "disconnect"] | None
    """When the node evicts unread messages: report a gap (the default), or end with a `SubscribeError`."""
    stale: bool | None
    """With `start="latest"` and `until="now"`: accept values that may be old, also from a node that is cut off."""
    follow_new_clusters: bool | None
    """When a new cluster replaces the old one, report gaps and continue. Default: end with a `SubscribeError`."""
    credit: int | None
    """The number of messages that the node may send ahead. Default: only `stream_window_bytes` limits them."""
    silence_timeout: Seconds | None
    """After this time without a heartbeat, the client tries another node. Default 3."""
    name: str | None
    """The name in `broky subscribers`. Default: the client's name."""


class GroupOptions(TypedDict, total=False):
    """Options of a group. An existing group keeps those that a call does not state.

    A queue has other defaults: `max_attempts=20`, `backoff=1` and `backoff_max=3600`.
    """

    mode: Literal["round_robin", "key_affinity", "exclusive"] | None
    """Members take turns (the default), one member gets all jobs of a partition key, or the group has one member."""
    start: Literal["live", "earliest"] | None
    """Whether a new group starts with new messages (the default), or with the oldest in memory."""
    partitions: DataList | None
    """Read only messages with these partition keys."""
    ack_deadline: Seconds | None
    """After this time without a settlement or an extension, the group delivers a job again. Default 30."""
    time_limit: Seconds | None
    """The longest time of one run. Then the attempt fails; `work` sets `job.timed_out`, and cancels a task. Default 0: none."""
    max_attempts: int | None
    """After this many failed attempts, a job becomes a dead letter. Default 0: no limit."""
    dead_letter_key: str | None
    """The key to which the group pushes dead letters. Default: they stay with the group; see `Client.jobs`."""
    backoff: Seconds | None
    """The wait after a job's first failure. It doubles with each further one. Default: the first retry comes at once."""
    backoff_max: Seconds | None
    """The longest wait after a failure. Default 30."""
    backlog_max: int | None
    """The limit for unsettled jobs, in bytes. Default: a quarter of the nodes' `--memory`."""
    when_full: Literal["drop_oldest", "reject"] | None
    """At `backlog_max`: slow the producers down (the default), or drop pushed jobs and report a gap (a temporary group's default)."""
    fair: bool | int | None
    """With `True`, the partitions take turns. With a number, each also runs at most that many jobs, across all workers."""
    rate: float | Literal["none"] | None
    """The most deliveries a second, for all members together. 0 pauses the group, and "none" removes the limit."""
    idle: Seconds | None
    """Makes the group temporary: it ends with its jobs after this time without members, at least a second."""


class WorkOptions(GroupOptions, total=False):
    """Options of a worker, and of the group that it may create."""

    weight: int | None
    """The member's share of the jobs, relative to other members. Default 1."""
    silence_timeout: Seconds | None
    """After this time without a heartbeat, the client tries another node. Default 3."""
    name: str | None
    """The name in `broky groups`. Default: the client's name, as script[pid]@host."""


class MemberOptions(WorkOptions, total=False):
    """Options of a member, and of the group that it may create."""

    credit: int | None
    """The number of unsettled jobs that the member may hold. Default 256. Use 1 for long jobs."""
    keep_alive: bool | None
    """Extend the deadline of each job from `receive` until it is settled, also outside a `with` block."""
