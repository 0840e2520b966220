"""The class that `BACKEND` names. It checks the arguments of each call."""

from __future__ import annotations

import os
import re
import uuid
import weakref
from collections.abc import Iterable, Mapping
from typing import Any

from channels.layers import BaseChannelLayer

from ._config import Config, Host, check_capacities, servers_of
from ._process import Process
from ._wire import Event, pack, unpack


class BrokyChannelLayer(BaseChannelLayer):
    """A channel layer on a broky cluster. It connects at its first use, and works in any event loop and after a fork.

    `hosts` lists nodes as "host:port" or (host, port). `timeout` is the time in seconds for which a call retries while
    the cluster is unavailable. `options` are those of `broky.connect`, such as `tls_ca` and `token`. The other
    arguments are those of channels_redis. A wrong or unknown argument raises `InvalidChannelLayerError`.
    """

    extensions = ["groups", "flush"]  # noqa: RUF012 - the form of the specification

    def __init__(
        self,
        hosts: str | Iterable[Host] | None = None,
        prefix: str = "asgi",
        expiry: float = 60,
        group_expiry: float = 86_400,
        capacity: int = 100,
        channel_capacity: Mapping[str | re.Pattern[str], int] | None = None,
        *,
        timeout: float = 30,
        **options: Any,
    ) -> None:
        check_capacities(capacity, channel_capacity or {})
        super().__init__(expiry, capacity, self.compile_capacities(channel_capacity or {}))
        self.prefix = prefix
        self.group_expiry = group_expiry
        # The inbox's thread must not refer to this layer, because it ends when the layer is garbage.
        capacities = BaseChannelLayer(expiry, capacity, self.channel_capacity)
        self._config = Config(servers_of(hosts), options, prefix, expiry, group_expiry, timeout, capacities.get_capacity)
        self._processes: dict[int, Process] = {}

    @property
    def client_prefix(self) -> str:
        """The part of a channel's name that identifies this process."""
        return self._process().name

    async def new_channel(self, prefix: str = "specific") -> str:
        """Returns the name of a new channel. Any process can send to it, and only this one can receive from it."""
        process = self._process()
        channel = f"{prefix}.{process.name}!{uuid.uuid4().hex}"
        self._check_channel(channel)
        await process.inbox.open()
        return channel

    async def send(self, channel: str, message: Event) -> None:
        """Sends a message, and waits until the cluster has committed it. Raises `ChannelFull` or `MessageTooLarge`."""
        self._check_channel(channel)
        await self._process().send(channel, pack(message))

    async def receive(self, channel: str) -> Event:
        """Waits for the next message of a channel. A cancelled call loses none."""
        self._check_channel(channel)
        return unpack(await self._process().receive(channel))

    async def group_add(self, group: str, channel: str) -> None:
        """Adds a channel of any process to a group, for `group_expiry` seconds."""
        self._check_group(group)
        self._check_channel(channel)
        await self._process().group_add(group, channel)

    async def group_discard(self, group: str, channel: str) -> None:
        """Removes a channel of any process from a group, if it is a member."""
        self._check_group(group)
        self._check_channel(channel)
        await self._process().group_discard(group, channel)

    async def group_send(self, group: str, message: Event) -> None:
        """Sends a message to each member of a group. A full channel misses it, with a warning in the log."""
        self._check_group(group)
        await self._process().group_send(group, pack(message))

    async def flush(self) -> None:
        """Deletes the messages and the groups of this prefix, in all processes."""
        await self._process().flush()

    async def close_pools(self) -> None:
        """Does nothing, because no connection belongs to an event loop. Programs for channels_redis call it."""

    def __str__(self) -> str:
        return f"{type(self).__name__}(hosts={self._config.servers})"

    def _process(self) -> Process:
        """The child of a fork gets a name of its own, and none of the parent's channels."""
        process = self._processes.get(os.getpid())
        if process is None:
            process = self._processes.setdefault(os.getpid(), Process(self._config))
            weakref.finalize(self, process.stop)
        return process

    # Channels has renamed its own checks in version 4.2.1.
    def _check_channel(self, name: str) -> None:
        if not (self.match_type_and_length(name) and self.channel_name_regex.fullmatch(name)):
            raise TypeError(_invalid_name("Channel", name))

    def _check_group(self, name: str) -> None:
        if not (self.match_type_and_length(name) and self.group_name_regex.fullmatch(name)):
            raise TypeError(_invalid_name("Group", name))


def _invalid_name(kind: str, name: object) -> str:
    return f"{kind} name must be a str of fewer than 100 ASCII letters, digits, '-', '_' or '.', not {name!r}"
