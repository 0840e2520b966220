"""The asyncio client. It has the calls of the blocking one, whose docstrings have the details.

    async with broky.aio.connect() as client:
        async for job in client.group("billing", "orders.*"):
            async with job:
                await bill(job.payload)

A cancelled task loses no message. No object is bound to an event loop.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Generator, Iterable
from datetime import datetime
from typing import TYPE_CHECKING, Any, Callable, Literal, TypeVar, Union, cast

from . import _native
from . import _options as opt
from . import _shared as shared
from ._errors import ClosedError, GapError, PushError
from ._loop import wait
from ._native import Job, Message, Outgoing, Ticket, Topology
from ._options import Data, DataList, Seconds
from ._process import log
from ._queues import AsyncQueueCalls
from ._settings import Settings
from ._shared import Item_co, OnGap
from ._types import GroupChange, JobInfo, PushNumbers, Receipt, Summary

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

__all__ = ["Client", "Connecting", "Lock", "Member", "Producer", "Subscription", "connect"]

T = TypeVar("T")
Handler = Callable[[Job], Union[Data, Awaitable[Data]]]


def connect(servers: str | Iterable[str] | None = None, **options: Unpack[opt.ConnectOptions]) -> Connecting:
    """Connects to a cluster. Use the result with `await` or `async with`."""
    return Connecting(lambda: Settings(servers, options, asyncio.get_running_loop()))


class Connecting:
    """The result of `connect`."""

    def __init__(self, start: Callable[[], Settings]) -> None:
        self._start = start

    def __await__(self) -> Generator[Any, None, Client]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Client:
        settings = self._start()
        self._client = Client(await wait(settings.connect()), settings)
        return self._client

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._client.__aexit__(kind)


class Client(AsyncQueueCalls):
    """A client of a cluster. `connect` creates it. One client is enough for a process."""

    async def push(self, key: Data, payload: Data, **options: Unpack[opt.MessageOptions]) -> Receipt:
        """Pushes a message, and waits until it is committed. After a cancellation, it may still be stored."""
        return await wait(self._producer.send(key, payload, options))

    async def push_batch(
        self, batch: Iterable[Outgoing], *, numbers: PushNumbers | None = None
    ) -> list[Receipt | PushError]:
        """Pushes up to 4 MiB in one call, without retries. Returns the outcome of each message."""
        return await wait(self._native.push_batch(batch, numbers))

    def producer(self, **options: Unpack[opt.ProducerOptions]) -> Producer:
        """Creates a producer, which pushes without waiting for each commit."""
        return Producer(self._native.producer(options))

    def subscribe(
        self, patterns: DataList, *, on_gap: OnGap | None = None, **options: Unpack[opt.SubscribeOptions]
    ) -> Subscription:
        """Prepares a subscription. It opens at `await`, `async with` or `async for`, and gets the messages after that."""
        return Subscription(on_gap, lambda: self._native.subscribe(patterns, dict(options)))

    async def values(self, patterns: DataList, *, partitions: DataList | None = None, stale: bool = False) -> list[Message]:
        """Returns the retained values of the matching keys, ordered by key. Raises `SubscribeError` after 15 s of silence.

        They include every acknowledged write. With `stale`, they may be old, and a node that is cut off answers too.
        """
        return await wait(self._native.values(patterns, partitions, stale))

    async def value(self, key: Data, *, partition: Data | None = None, stale: bool = False) -> Message | None:
        """Returns the retained value of one key.

        The read sees every acknowledged write. With `stale`, the value may be old, and a node that is cut off answers too.
        """
        return await wait(self._native.value(key, partition, stale))

    async def set_value(self, key: Data, payload: Data, **options: Unpack[opt.ValueOptions]) -> int:
        """Stores a retained value, and returns its offset. An empty payload removes the value."""
        return await wait(self._native.set_value(key, payload, options))

    def lock(self, key: Data, *, lease: Seconds = 10, wait: Seconds = 0) -> Lock:
        """Prepares a lock. It is taken at `await` or `async with`."""
        return Lock(lambda: self._native.lock(key, lease, wait))

    def group(
        self, group: str, patterns: DataList = (), *, on_gap: OnGap | None = None, **options: Unpack[opt.MemberOptions]
    ) -> Member:
        """Prepares a member of a consumer group. It joins at `await`, `async with` or `async for`."""
        return Member(on_gap, lambda: self._native.group(group, patterns, dict(options)))

    async def create_group(self, group: str, patterns: DataList, **options: Unpack[opt.GroupOptions]) -> GroupChange:
        """Creates a group, which collects jobs before its first member joins. Repeating the call changes nothing."""
        return await wait(self._native.create_group(group, patterns, options))

    async def update_group(
        self, group: str, patterns: DataList = (), **options: Unpack[opt.GroupOptions]
    ) -> GroupChange:
        """Changes the stated patterns and options of a group. It keeps its backlog, and running members follow."""
        return await wait(self._native.update_group(group, patterns, options))

    async def seek_group(self, group: str, to: Literal["earliest", "live"] | datetime | Seconds) -> GroupChange:
        """Moves a group to the oldest messages, to new messages, to a time, or to so many seconds ago."""
        return await wait(self._native.seek_group(group, to))

    async def jobs(self, group: str, **selection: Unpack[opt.JobSelection]) -> AsyncIterator[JobInfo]:
        """Yields the jobs of a group, without taking them."""
        start: str | None = "0:0"
        while start is not None:
            page, start = await wait(self._native.jobs(group, selection, start))
            for job in page:
                yield job

    async def retry_jobs(self, group: str, **selection: Unpack[opt.JobSelection]) -> int:
        """Lets the selected dead or scheduled jobs run now, and returns their number. Dead ones get all attempts again."""
        return await wait(self._native.change_jobs(group, selection, delete=False))

    async def delete_jobs(self, group: str, **selection: Unpack[opt.JobSelection]) -> int:
        """Deletes the selected jobs, except those that a worker has begun, and returns their number."""
        return await wait(self._native.change_jobs(group, selection, delete=True))

    async def request(
        self, key: Data, payload: Data, *, timeout: Seconds = 10, **options: Unpack[opt.RequestOptions]
    ) -> Message:
        """Sends a request, and returns the first reply. Raises `NoReplyError`, `ResponderError` or a `PushError`."""
        return await wait(self._native.request(key, payload, timeout, options))

    async def reply(self, request: Message, payload: Data) -> None:
        """Replies to a request from a subscription or a group, and waits until the reply is committed."""
        await wait(self._native.reply(request, payload))

    async def reply_error(self, request: Message, reason: str) -> None:
        """Makes a request fail with `ResponderError(reason)`."""
        await wait(self._native.reply_error(request, reason))

    async def serve(
        self, group: str, patterns: DataList, handler: Handler, **options: Unpack[opt.MemberOptions]
    ) -> None:
        """Joins a group, and replies to one request after another with the handler's result, until the client closes.

        The handler may be a coroutine function. Its exception is logged, and the requester gets a `ResponderError`.
        """
        async with self.group(group, patterns, on_gap=shared.log_gap, **options) as member:
            self._note_serving(member)
            async for request in member:
                with request:
                    await self._answer(request, handler)

    async def topology(self) -> Topology:
        """Asks a node for the cluster map."""
        return await wait(self._native.topology())

    async def watch_topology(self) -> AsyncIterator[Topology]:
        """Yields the cluster map, and then each newer one, until the client closes."""
        watch = self._native.watch_topology()
        try:
            while True:
                yield await wait(watch.receive(None))
        except ClosedError:
            return

    async def close(self) -> None:
        """Ends all subscriptions and memberships, and waits until each push has an outcome."""
        if closing := self._close():
            await wait(closing)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        closing = self._close()
        if closing and not shared.is_interrupt(kind):
            await wait(closing)

    async def _answer(self, request: Job, handler: Handler) -> None:
        if not shared.expects_reply(request):
            return
        try:
            result = handler(request)
            replying = self._native.reply(request, await result if inspect.isawaitable(result) else result)
        except Exception as error:  # noqa: BLE001
            replying = self._native.reply_error(request, shared.report_handler_failure(request, error))
        try:
            await wait(replying)
        except (PushError, ClosedError) as error:
            log.warning("no reply to %r: %s", request.key, error)


class Producer(shared.BaseProducer):
    """Pushes messages in batches. Those with the same partition key are stored once and in order, also in a failover."""

    async def push(self, key: Data, payload: Data, **options: Unpack[opt.MessageOptions]) -> Ticket:
        """Queues a message, and returns the ticket for its outcome. A cancelled call has not queued its message."""
        ticket = self._native.try_push(key, payload, options)
        return await wait(self._native.push(key, payload, options)) if ticket is None else ticket

    async def send(self, key: Data, payload: Data, **options: Unpack[opt.MessageOptions]) -> Receipt:
        """Pushes a message, and waits for its outcome."""
        return await wait(self._native.send(key, payload, options))

    async def flush(self) -> Summary:
        """Waits until each earlier push has an outcome. Raises the first failure since the last flush."""
        return await wait(self._native.flush())

    async def close(self) -> Summary:
        """Takes no more messages, and flushes."""
        return await wait(self._native.close())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if not shared.is_interrupt(kind):
            await self.close()


class _Unopened:
    """Takes the place of a native subscription or member until that is open."""

    def __getattr__(self, name: str) -> object:
        raise RuntimeError(f"{name} is not known yet: await the subscription, member or lock first")


class Lock(shared.BaseLock):
    """A lock whose lease the client renews. An `async with` block releases it, and raises `LockLostError` if it was lost."""

    def __init__(self, start: Callable[[], _native.Operation[_native.Lock]]) -> None:
        self._start: Callable[[], _native.Operation[_native.Lock]] | None = start
        self._native = cast(Any, _Unopened())

    async def release(self) -> None:
        """Lets others take the lock."""
        await wait(self._release())

    def __await__(self) -> Generator[Any, None, Self]:
        return self._take().__await__()

    async def __aenter__(self) -> Self:
        self._enter()
        return await self._take()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await wait(self._release(check=kind is None))

    async def _take(self) -> Self:
        if self._start is not None:
            self._native = await wait(self._start())
            self._start = None
        return self


class _Reader(shared.BaseReader[Item_co]):
    """Opens and reads a subscription or a member."""

    def __init__(self, on_gap: OnGap | None, start: Callable[[], _native.Operation[shared.Source[Item_co]]]) -> None:
        self._on_gap = shared.checked_on_gap(on_gap)
        self._start: Callable[[], _native.Operation[shared.Source[Item_co]]] | None = start
        self._native, self._is_open = cast(Any, _Unopened()), False
        self._opening: asyncio.Lock | None = None

    async def receive(self, timeout: Seconds | None = None) -> Item_co:
        """Returns the next item. Raises `ReceiveTimeoutError` after the timeout, and `ClosedError` at the end."""
        await self._open()
        return await self._wait(self._native.receive, timeout)

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._open()
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Item_co:
        if not self._is_open:
            await self._open()
        while True:
            try:
                item = self._native.take()
                return await wait(self._native.receive(None)) if item is None else item
            except GapError as error:
                await self._handle_gap(error)
            except ClosedError:
                raise StopAsyncIteration from None

    async def _open(self) -> None:
        if self._is_open:
            return
        self._opening = self._opening or asyncio.Lock()
        async with self._opening:
            if not self._is_open and self._start is not None:
                native = await wait(self._start())
                # `close` may have run during the wait. Dropping `native` then closes it.
                if self._start is not None:
                    self._native, self._is_open = native, True
        if not self._is_open:
            raise ClosedError("closed before it was open")

    async def _handle_gap(self, error: GapError) -> None:
        try:
            if inspect.isawaitable(result := self._report_gap(error)):
                await result
        except StopAsyncIteration as stop:
            raise RuntimeError("on_gap raised StopAsyncIteration") from stop

    async def _wait(self, receive: Callable[[Seconds | None], _native.Operation[T]], timeout: Seconds | None) -> T:
        while True:
            try:
                return await wait(receive(timeout))
            except GapError as error:
                await self._handle_gap(error)


class Subscription(_Reader[Message], shared.BaseSubscription):
    """An iterator of messages. After a failure of its node, it continues at its position on another node."""

    _native: _native.Subscription

    async def receive_batch(self, timeout: Seconds | None = None) -> list[Message]:
        """Like `receive`, but returns all messages that arrived together: at least one."""
        await self._open()
        return await self._wait(self._native.receive_batch, timeout)

    async def close(self) -> None:
        """Ends the subscription, and the loops that read it."""
        self._start = None
        if self._is_open:
            self._native.close()

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Member(_Reader[Job], shared.BaseMember):
    """An iterator of the jobs that a group gives to this member. After a failure it rejoins, and keeps its jobs."""

    _native: _native.Member

    async def close(self, *, release: bool = False) -> None:
        """Sends the last settlements, and leaves the group. With `release`, unsettled jobs use up no attempt."""
        self._start = None
        if self._is_open:
            await wait(self._native.close(release))

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.close(release=kind is None or shared.is_interrupt(kind))
