"""The blocking client. Threads may share all its objects. No call holds the GIL while it waits, and Ctrl-C ends each."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Callable, Literal, TypeVar

from . import _native
from ._errors import ClosedError, GapError, PushError
from ._native import Job, Message, Outgoing, Ticket, Topology
from ._options import (
    ConnectOptions,
    Data,
    DataList,
    GroupOptions,
    JobSelection,
    MemberOptions,
    MessageOptions,
    ProducerOptions,
    RequestOptions,
    Seconds,
    SubscribeOptions,
    ValueOptions,
)
from ._process import log
from ._queues import QueueCalls
from ._settings import Settings
from ._shared import (
    BaseLock,
    BaseMember,
    BaseProducer,
    BaseReader,
    BaseSubscription,
    Item_co,
    OnGap,
    Source,
    checked_on_gap,
    expects_reply,
    is_interrupt,
    log_gap,
    refuse_async,
    report_handler_failure,
)
from ._types import GroupChange, JobInfo, PushNumbers, Receipt, Summary

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

T = TypeVar("T")


def connect(servers: str | Iterable[str] | None = None, **options: Unpack[ConnectOptions]) -> Client:
    """Connects to a cluster. The client learns the other nodes from the first one that answers.

    `servers` is "host:port,host:port" or a list. Default: `BROKY_SERVER`, or else 127.0.0.1:7400. Raises
    `ConnectError` when no node answers, and `ConfigError` for an invalid address, certificate or token.
    """
    settings = Settings(servers, options)
    return Client(settings.connect().wait(), settings)


class Client(QueueCalls):
    """A client of a cluster. `connect` creates it. One client is enough for a process."""

    def push(self, key: Data, payload: Data, **options: Unpack[MessageOptions]) -> Receipt:
        """Pushes a message, and waits until it is committed. A `producer` is much faster for many messages.

        The client retries for 30 s, and the message is stored once. Raises `PushRejectedError` or `PushUnknownError`.
        """
        return self._producer.send(key, payload, options).wait()

    def push_batch(self, batch: Iterable[Outgoing], *, numbers: PushNumbers | None = None) -> list[Receipt | PushError]:
        """Pushes up to 4 MiB in one call, without retries. Returns the outcome of each message.

        With `numbers`, the broker stores a repeated batch once, also after a restart of the program. All messages then
        need the same partition key. Raises a `PushError` when the whole call fails.
        """
        return self._native.push_batch(batch, numbers).wait()

    def producer(self, **options: Unpack[ProducerOptions]) -> Producer:
        """Creates a producer, which pushes without waiting for each commit."""
        return Producer(self._native.producer(options))

    def subscribe(
        self, patterns: DataList, *, on_gap: OnGap | None = None, **options: Unpack[SubscribeOptions]
    ) -> Subscription:
        """Subscribes to the keys that match a pattern: `*` matches any bytes, `?` one byte, and `\\` escapes.

        After the call returns, the subscription gets every matching message, or reports a gap. A gap raises `GapError`,
        unless `on_gap` takes it.
        """
        refuse_async("on_gap", on_gap)
        return Subscription(checked_on_gap(on_gap), self._native.subscribe(patterns, dict(options)).wait())

    def values(self, patterns: DataList, *, partitions: DataList | None = None, stale: bool = False) -> list[Message]:
        """Returns the retained values of the matching keys, ordered by key. Raises `SubscribeError` after 15 s of silence.

        They include every acknowledged write. With `stale`, they may be old, and a node that is cut off answers too.
        """
        return self._native.values(patterns, partitions, stale).wait()

    def value(self, key: Data, *, partition: Data | None = None, stale: bool = False) -> Message | None:
        """Returns the retained value of one key.

        The read sees every acknowledged write. With `stale`, the value may be old, and a node that is cut off answers too.
        """
        return self._native.value(key, partition, stale).wait()

    def set_value(self, key: Data, payload: Data, **options: Unpack[ValueOptions]) -> int:
        """Stores a retained value, and returns its offset. An empty payload removes the value."""
        return self._native.set_value(key, payload, options).wait()

    def lock(self, key: Data, *, lease: Seconds = 10, wait: Seconds = 0) -> Lock:
        """Takes a lock. A holder that is dead, paused or cut off keeps it for `lease`. Raises `LockInUseError` after `wait`."""
        return Lock(self._native.lock(key, lease, wait).wait())

    def group(
        self, group: str, patterns: DataList = (), *, on_gap: OnGap | None = None, **options: Unpack[MemberOptions]
    ) -> Member:
        """Joins a consumer group, which gives each matching message to one member.

        The first member creates the group. Without patterns, the group must exist. Raises `GroupError` when stated
        patterns or options differ from the group's.
        """
        refuse_async("on_gap", on_gap)
        return Member(checked_on_gap(on_gap), self._native.group(group, patterns, dict(options)).wait())

    def create_group(self, group: str, patterns: DataList, **options: Unpack[GroupOptions]) -> GroupChange:
        """Creates a group, which collects jobs before its first member joins. Repeating the call changes nothing."""
        return self._native.create_group(group, patterns, options).wait()

    def update_group(self, group: str, patterns: DataList = (), **options: Unpack[GroupOptions]) -> GroupChange:
        """Changes the stated patterns and options of a group. It keeps its backlog, and running members follow."""
        return self._native.update_group(group, patterns, options).wait()

    def seek_group(self, group: str, to: Literal["earliest", "live"] | datetime | Seconds) -> GroupChange:
        """Moves a group to the oldest messages, to new messages, to a time, or to so many seconds ago."""
        return self._native.seek_group(group, to).wait()

    def jobs(self, group: str, **selection: Unpack[JobSelection]) -> Iterator[JobInfo]:
        """Yields the jobs of a group, without taking them."""
        start: str | None = "0:0"
        while start is not None:
            page, start = self._native.jobs(group, selection, start).wait()
            yield from page

    def retry_jobs(self, group: str, **selection: Unpack[JobSelection]) -> int:
        """Lets the selected dead or scheduled jobs run now, and returns their number. Dead ones get all attempts again."""
        return self._native.change_jobs(group, selection, delete=False).wait()

    def delete_jobs(self, group: str, **selection: Unpack[JobSelection]) -> int:
        """Deletes the selected jobs, except those that a worker has begun, and returns their number."""
        return self._native.change_jobs(group, selection, delete=True).wait()

    def request(self, key: Data, payload: Data, *, timeout: Seconds = 10, **options: Unpack[RequestOptions]) -> Message:
        """Sends a request, and returns the first reply. Raises `NoReplyError`, `ResponderError` or a `PushError`."""
        return self._native.request(key, payload, timeout, options).wait()

    def reply(self, request: Message, payload: Data) -> None:
        """Replies to a request from a subscription or a group, and waits until the reply is committed."""
        self._native.reply(request, payload).wait()

    def reply_error(self, request: Message, reason: str) -> None:
        """Makes a request fail with `ResponderError(reason)`."""
        self._native.reply_error(request, reason).wait()

    def serve(
        self, group: str, patterns: DataList, handler: Callable[[Job], Data], **options: Unpack[MemberOptions]
    ) -> None:
        """Joins a group, and replies to one request after another with the handler's result, until the client closes.

        An exception in the handler is logged, and the requester gets it as a `ResponderError`.
        """
        refuse_async("the handler", handler)
        with self.group(group, patterns, on_gap=log_gap, **options) as member:
            self._note_serving(member)
            for request in member:
                with request:
                    self._answer(request, handler)

    def topology(self) -> Topology:
        """Asks a node for the cluster map."""
        return self._native.topology().wait()

    def watch_topology(self) -> Iterator[Topology]:
        """Yields the cluster map, and then each newer one, until the client closes."""
        watch = self._native.watch_topology()
        try:
            while True:
                yield watch.receive(None).wait()
        except ClosedError:
            return

    def close(self) -> None:
        """Ends all subscriptions and memberships, and waits until each push has an outcome."""
        if closing := self._close():
            closing.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        closing = self._close()
        if closing and not is_interrupt(kind):
            closing.wait()

    def _answer(self, request: Job, handler: Callable[[Job], Data]) -> None:
        if not expects_reply(request):
            return
        try:
            replying = self._native.reply(request, handler(request))
        except Exception as error:  # noqa: BLE001
            replying = self._native.reply_error(request, report_handler_failure(request, error))
        try:
            replying.wait()
        except (PushError, ClosedError) as error:
            log.warning("no reply to %r: %s", request.key, error)


class Producer(BaseProducer):
    """Pushes messages in batches. Those with the same partition key are stored once and in order, also in a failover."""

    def push(self, key: Data, payload: Data, **options: Unpack[MessageOptions]) -> Ticket:
        """Queues a message, and returns the ticket for its outcome. Waits only while too many are unsettled."""
        return self._native.try_push(key, payload, options) or self._native.push(key, payload, options).wait()

    def send(self, key: Data, payload: Data, **options: Unpack[MessageOptions]) -> Receipt:
        """Pushes a message, and waits for its outcome."""
        return self._native.send(key, payload, options).wait()

    def flush(self) -> Summary:
        """Waits until each earlier push has an outcome. Raises the first failure since the last flush."""
        return self._native.flush().wait()

    def close(self) -> Summary:
        """Takes no more messages, and flushes."""
        return self._native.close().wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if not is_interrupt(kind):
            self.close()


class Lock(BaseLock):
    """A lock whose lease the client renews. A `with` block releases it, and raises `LockLostError` if it was lost."""

    def __init__(self, native: _native.Lock) -> None:
        self._native = native

    def release(self) -> None:
        """Lets others take the lock."""
        self._release().wait()

    def __enter__(self) -> Self:
        self._enter()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._release(check=kind is None).wait()


class _Reader(BaseReader[Item_co]):
    """Reads a subscription or a member."""

    def __init__(self, on_gap: OnGap | None, native: Source[Item_co]) -> None:
        self._on_gap, self._native = on_gap, native

    def receive(self, timeout: Seconds | None = None) -> Item_co:
        """Returns the next item. Raises `ReceiveTimeoutError` after the timeout, and `ClosedError` at the end."""
        return self._wait(self._native.receive, timeout)

    def __enter__(self) -> Self:
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Item_co:
        while True:
            try:
                return self._native.take() or self._native.receive(None).wait()
            except GapError as error:
                self._handle_gap(error)
            except ClosedError:
                raise StopIteration from None

    def _handle_gap(self, error: GapError) -> None:
        try:
            refuse_async("on_gap", self._report_gap(error))
        except StopIteration as stop:
            raise RuntimeError("on_gap raised StopIteration") from stop

    def _wait(self, receive: Callable[[Seconds | None], _native.Operation[T]], timeout: Seconds | None) -> T:
        while True:
            try:
                return receive(timeout).wait()
            except GapError as error:
                self._handle_gap(error)


class Subscription(_Reader[Message], BaseSubscription):
    """An iterator of messages. After a failure of its node, it continues at its position on another node."""

    _native: _native.Subscription

    def receive_batch(self, timeout: Seconds | None = None) -> list[Message]:
        """Like `receive`, but returns all messages that arrived together: at least one."""
        return self._wait(self._native.receive_batch, timeout)

    def close(self) -> None:
        """Ends the subscription, and the loops that read it."""
        self._native.close()

    def __exit__(self, *_: object) -> None:
        self.close()


class Member(_Reader[Job], BaseMember):
    """An iterator of the jobs that a group gives to this member. After a failure it rejoins, and keeps its jobs."""

    _native: _native.Member

    def close(self, *, release: bool = False) -> None:
        """Sends the last settlements, and leaves the group. Other members get the unsettled jobs.

        With `release`, these jobs use up none of their `max_attempts`. A `with` block releases them, unless it ends
        with an `Exception`.
        """
        self._native.close(release).wait()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.close(release=kind is None or is_interrupt(kind))
