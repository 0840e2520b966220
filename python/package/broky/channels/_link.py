"""The client of one process. Its calls run in the caller's event loop, so a process that only sends needs no loop."""

from __future__ import annotations

import asyncio
import contextlib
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
        await self.push(keys, b"1", ttl, retain=True)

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
            # A wrong address or token fails here at once. A push would retry until the timeout.
            await connection.client.topology()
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
