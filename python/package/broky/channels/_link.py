"""The client of one process. Its calls run in the caller's event loop, so a process that only sends needs no loop."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import NamedTuple, TypeVar

from channels.exceptions import ChannelFull, MessageTooLarge

import broky

from ._config import Config
from ._wire import Keys

T = TypeVar("T")

RETRY_SECONDS = 0.1
MARKS_PER_CALL = 1000


class _Connection(NamedTuple):
    client: broky.aio.Client
    producer: broky.aio.Producer


class Link:
    """Pushes and reads in the layer's partition, and waits through a failover."""

    def __init__(self, config: Config) -> None:
        self.keys = Keys(config.prefix)
        self._config = config
        self._connections: list[_Connection] = []
        self._has_connected = False

    async def client(self) -> broky.aio.Client:
        return (await self._connection()).client

    async def push(self, keys: Iterable[str], payload: bytes, ttl: float | None = None, *, retain: bool = False) -> None:
        """Pushes the payload to each key, and waits for all commits."""
        producer = (await self._connection()).producer
        partition = self.keys.partition
        with channels_errors():
            for ticket in [await producer.push(key, payload, partition=partition, ttl=ttl, retain=retain) for key in keys]:
                await ticket

    async def mark(self, keys: Iterable[str], ttl: float | None = None) -> None:
        """Stores a value under each key. The layer reads only whether a value exists."""
        client = await self.client()
        marks = [broky.Outgoing(key, b"1", partition=self.keys.partition, ttl=ttl, retain=True) for key in keys]
        rejections: list[broky.PushError] = []

        # A producer keeps its order, so a value without room would hold back the other values and all messages.
        async def store(batch: list[broky.Outgoing]) -> None:
            for outcome in await client.push_batch(batch):
                if isinstance(outcome, broky.PushError):
                    if outcome.retryable:
                        raise outcome
                    rejections.append(outcome)

        for start in range(0, len(marks), MARKS_PER_CALL):
            await self.retrying(functools.partial(store, marks[start : start + MARKS_PER_CALL]))
        if rejections:
            raise rejections[0]

    async def mark_if_room(self, keys: Iterable[str], ttl: float | None = None) -> bool:
        """Returns `False` when the values are full."""
        try:
            await self.mark(keys, ttl)
        except broky.PushRejectedError as error:
            if error.code != "RETAINED_FULL":
                raise
            return False
        return True

    async def extend(self, key: str, ttl: float) -> None:
        """Sets the time to live of a value, if it exists."""
        client = await self.client()
        if (value := await client.value(key, partition=self.keys.partition)) is not None:
            with contextlib.suppress(broky.PushRejectedError):
                await client.set_value(key, value.payload, partition=self.keys.partition, ttl=ttl, if_offset=value.offset)

    async def unmark(self, keys: Iterable[str]) -> None:
        await self.push(keys, b"", retain=True)

    async def is_marked(self, key: str) -> bool:
        client = await self.client()
        return await self.retrying(lambda: client.value(key, partition=self.keys.partition)) is not None

    async def marked(self, *patterns: str) -> list[str]:
        """The matching keys that have a value."""
        client = await self.client()
        values = await self.retrying(lambda: client.values(patterns, partitions=self.keys.partition))
        return [value.key for value in values]

    async def retrying(self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeats a call that is safe to repeat, until the layer's timeout. The client does that only for pushes."""
        deadline = time.monotonic() + self._config.timeout
        while True:
            try:
                return await call()
            except broky.Error as error:
                if not error.retryable or time.monotonic() >= deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def _connection(self) -> _Connection:
        if not self._connections:
            # Several tasks and threads can get here. A lazy client costs nothing, and all of them use the first one.
            client = await broky.aio.connect(self._config.servers, lazy=True, **self._config.options)
            # The nodes check the size of a message, because only they know their limit.
            producer = client.producer(check=False, delivery_timeout=self._config.timeout, message_bytes_max=sys.maxsize)
            self._connections.append(_Connection(client, producer))
            del self._connections[1:]
        connection = self._connections[0]
        if not self._has_connected:
            # A wrong token fails here at once. A push would retry until the timeout.
            await self.retrying(connection.client.topology)
            self._has_connected = True
        return connection


@contextlib.contextmanager
def channels_errors() -> Iterator[None]:
    """Raises the exception of Channels for a rejection, if Channels has one."""
    try:
        yield
    except broky.PushRejectedError as error:
        # The layer's keys are short, so the only limit that it can exceed is the size of a request.
        if error.code in ("MESSAGE_TOO_LARGE", "BATCH_TOO_LARGE", "LIMIT_EXCEEDED"):
            raise MessageTooLarge(str(error)) from error
        if error.code == "BACKLOG_FULL":
            raise ChannelFull(str(error)) from error
        raise
