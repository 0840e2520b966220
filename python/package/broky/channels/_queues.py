"""Normal channels. Each is a queue, whose messages wait in the cluster and go to one of the receiving processes."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable

from channels.exceptions import ChannelFull

import broky

from ._config import Config
from ._link import RETRY_SECONDS, Link, channels_errors
from ._losses import log

IDLE_SECONDS = 1.0
QUEUE_IDLE_SECONDS = 7 * 86_400
"""Channels has no call that deletes a channel, so its queue ends after this time without receivers."""


class Queues:
    """Sends to normal channels, and receives from them."""

    def __init__(self, config: Config, link: Link) -> None:
        self._config = config
        self._link = link
        self._receivers: dict[str, _Receiver] = {}

    async def send(self, channel: str, body: bytes) -> None:
        client, queue = await self._link.client(), self._link.keys.queue(channel)
        try:
            # A stale count can miss pushes, and the layer only enqueues.
            waiting = (await self._link.retrying(lambda: client.job_counts(queue, stale=True))).waiting
        except broky.GroupError as error:
            if error.code != "GROUP_MISMATCH":
                raise
            await self._create(channel)
            waiting = 0
        if waiting >= (capacity := self._config.capacity_of(channel)):
            raise ChannelFull(f"channel {channel} has {waiting} waiting messages, and a capacity of {capacity}")
        with channels_errors():
            await client.enqueue(queue, body, ttl=self._config.expiry, create=True)

    async def receive(self, channel: str) -> bytes:
        while True:
            receiver = self._receivers.get(channel) or await self._keep_joining(channel)
            try:
                return await receiver.receive()
            except broky.GapError as error:
                log.warning("channel %s has lost messages: %s", channel, error)
            except broky.ClosedError:
                # The next member joins after this one has left, so that a returned message keeps its place.
                await asyncio.sleep(RETRY_SECONDS)
            except broky.Error as error:
                await receiver.leave()
                if not error.retryable:
                    raise
                log.warning("channel %s may have lost messages: %s", channel, error)

    async def flush(self) -> None:
        client, keys = await self._link.client(), self._link.keys
        for receiver in list(self._receivers.values()):
            await receiver.leave()
        for key in await self._link.marked(keys.known("*")):
            try:
                await client.delete_jobs(keys.queue(key.removeprefix(keys.known(""))), state="waiting")
            except broky.GroupError as error:
                if error.code != "GROUP_MISMATCH":
                    raise
                await self._link.unmark([key])

    async def _create(self, channel: str) -> None:
        client, keys = await self._link.client(), self._link.keys
        if not await self._link.mark_if_room([keys.known(channel)]):
            log.warning("the values of the cluster are full, so flush will skip the channel %s", channel)
        await self._link.retrying(lambda: client.create_queue(keys.queue(channel), idle=QUEUE_IDLE_SECONDS))

    async def _keep_joining(self, channel: str) -> _Receiver:
        """Waits for the cluster without a limit. After an error, `runworker` would stop reading this channel."""
        await self._link.client()  # the first call of a process still fails after the timeout
        while True:
            try:
                return await self._join(channel)
            except broky.Error as error:
                if not error.retryable:
                    raise
                log.warning("cannot receive from channel %s, retrying: %s", channel, error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _join(self, channel: str) -> _Receiver:
        await self._create(channel)
        client, queue = await self._link.client(), self._link.keys.queue(channel)
        # With more credit, a process would hold messages that another one could receive.
        member = await self._link.retrying(lambda: client.group(queue, credit=1))
        receiver = _Receiver(member, lambda: self._receivers.pop(channel))
        current = self._receivers.setdefault(channel, receiver)
        if current is receiver:
            threading.Thread(target=receiver.leave_when_idle, name="broky-channels-queue", daemon=True).start()
        else:
            await member.close(release=True)
        return current


class _Receiver:
    """A member of a queue. It prefetches one message, so it leaves when the process stops receiving."""

    def __init__(self, member: broky.aio.Member, on_left: Callable[[], object]) -> None:
        self._member = member
        self._on_left = on_left
        self._lock = threading.RLock()  # the garbage collector can end an abandoned `receive`
        self._calls = 0
        self._used_at = time.monotonic()
        self._is_leaving = False

    async def receive(self) -> bytes:
        with self._lock:
            if self._is_leaving:
                raise broky.ClosedError("the member leaves its queue")
            self._calls += 1
        try:
            job = await self._member.receive()
            # Channels has no call with which a consumer confirms a message.
            job.ack()
            return job.payload
        finally:
            with self._lock:
                self._calls -= 1
                self._used_at = time.monotonic()

    async def leave(self, *, only_if_idle: bool = False) -> None:
        with self._lock:
            is_idle = self._calls == 0 and time.monotonic() - self._used_at >= IDLE_SECONDS
            if self._is_leaving or (only_if_idle and not is_idle):
                return
            self._is_leaving = True
        try:
            with contextlib.suppress(broky.Error):  # the queue takes its message back in any case
                await self._member.close(release=True)
        finally:
            self._on_left()

    def leave_when_idle(self) -> None:
        """Runs in a thread, because the loop of the last `receive` may have ended."""

        async def watch() -> None:
            while not self._is_leaving:
                await asyncio.sleep(IDLE_SECONDS / 2)
                await self.leave(only_if_idle=True)

        asyncio.run(watch())
