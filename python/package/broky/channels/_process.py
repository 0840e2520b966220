"""The part of a layer that belongs to one process. It selects the path of each call by the kind of channel."""

from __future__ import annotations

import os
import uuid

from channels.exceptions import ChannelFull

import broky

from ._config import Config
from ._inbox import Inbox
from ._link import Link
from ._losses import FULL, Losses
from ._queues import Queues
from ._routes import Routes
from ._wire import Command, Kind, process_of


class Process:
    """The calls of the layer, with valid names and packed events."""

    def __init__(self, config: Config) -> None:
        self.name = uuid.uuid4().hex
        self._pid = os.getpid()
        self._config = config
        self._link = Link(config)
        self._losses = Losses()
        self._routes = Routes(self._link)
        self._queues = Queues(config, self._link)
        self.inbox = Inbox(self.name, config, self._link, self._routes, self._losses)

    async def send(self, channel: str, body: bytes) -> None:
        process = process_of(channel)
        if process is None:
            await self._queues.send(channel, body)
            return
        if process == self.name:
            is_full = self.inbox.mailboxes.is_full(channel)
        else:
            is_full = await self._link.is_marked(self._link.keys.full(channel))
        if is_full:
            raise ChannelFull(f"channel {channel} has as many waiting messages as its capacity allows")
        await self._push([self._link.keys.inbox(process)], Command(Kind.SEND, "", channel, body), self._config.expiry)

    async def receive(self, channel: str) -> bytes:
        process = process_of(channel)
        if process is None:
            return await self._queues.receive(channel)
        if process != self.name:
            # The other layers raise this type.
            raise AssertionError(f"wrong client prefix: only the process that has made {channel} can receive from it")
        while not isinstance(taken := self.inbox.mailboxes.take(channel), bytes):
            if self.inbox.is_open:
                await taken
            else:
                taken.cancel()
                await self._reopen_inbox()
        return taken

    async def group_add(self, group: str, channel: str) -> None:
        process = process_of(channel)
        command = Command(Kind.GROUP_ADD, group, channel)
        if process is None:
            await self._routes.add_channel(group, channel, self._config.group_expiry)
        elif process == self.name:
            await self._add_own(group, channel)
        else:
            await self._routes.lease([group], process)
            await self._push([self._link.keys.inbox(process)], command)

    async def group_discard(self, group: str, channel: str) -> None:
        process = process_of(channel)
        command = Command(Kind.GROUP_DISCARD, group, channel)
        if process is None:
            await self._routes.discard_channel(group, channel)
        elif process == self.name:
            try:
                # The channel still gets the messages from before this call.
                await self._push([self.inbox.key], Command(Kind.NOTHING))
            finally:
                self.inbox.mailboxes.apply([command])
        else:
            await self._push([self._link.keys.inbox(process)], command)

    async def group_send(self, group: str, body: bytes) -> None:
        targets = await self._routes.targets(group)
        await self._push(targets.inboxes, Command(Kind.GROUP_SEND, group, "", body), self._config.expiry)
        for channel in targets.channels:
            try:
                await self._queues.send(channel, body)
            except ChannelFull:
                self._losses.add_and_report(FULL, f"channel {channel} of group {group}")

    async def flush(self) -> None:
        await self._routes.flush()
        await self._push([self._link.keys.everyone], Command(Kind.FLUSH))
        await self._queues.flush()
        self._losses.report()

    def stop(self) -> None:
        """Ends the inbox's thread, and reports the last losses. Has no effect in the child of a fork."""
        if os.getpid() == self._pid:
            self.inbox.stop()
            self._losses.report()

    async def _reopen_inbox(self) -> None:
        """Ignores an outage, because an error of `receive` ends its consumer."""
        await self._link.client()  # the first call of a process still fails after the timeout
        try:
            await self.inbox.open()
        except broky.Error as error:
            if not error.retryable:
                raise

    async def _add_own(self, group: str, channel: str) -> None:
        """Changes the mailboxes directly, because a gap could swallow a command."""
        mailboxes = self.inbox.mailboxes
        await self.inbox.open()
        # The channel gets no message from before this call.
        await self._push([self.inbox.key], Command(Kind.NOTHING))
        was_member = mailboxes.is_member(group, channel)
        # The membership comes first, so that the inbox restores the route if the cluster loses it.
        mailboxes.apply([Command(Kind.GROUP_ADD, group, channel)])
        try:
            if not await self._routes.lease([group], self.name):
                self.inbox.renew_soon()
        except BaseException:
            if not was_member:
                mailboxes.apply([Command(Kind.GROUP_DISCARD, group, channel)])
            raise

    async def _push(self, keys: list[str], command: Command, ttl: float | None = None) -> None:
        """Pushes a command to inboxes. When that of this process is among them, also waits for the effect there."""
        if self.inbox.is_open and (self.inbox.key in keys or self._link.keys.everyone in keys):
            await self.inbox.push_and_apply(keys, command, ttl)
        else:
            await self._link.push(keys, command.encode(), ttl)
