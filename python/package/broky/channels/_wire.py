"""The keys and payloads that the processes of an application share. A change here must survive a rolling deployment."""

from __future__ import annotations

import hashlib
from enum import IntEnum
from typing import Any, NamedTuple

import msgpack

Event = dict[str, Any]
"""A message of the application."""

QUEUE_NAME_MAX = 128


class Keys:
    """The keys of one prefix. No name of Channels contains `/` or a wildcard."""

    def __init__(self, prefix: str) -> None:
        self.partition = prefix
        self.everyone = f"{prefix}.all"
        """Each inbox also receives this key."""
        self.founded = f"{prefix}.cluster.founded"
        self.young = f"{prefix}.cluster.young"
        self._prefix = prefix

    def inbox(self, process: str) -> str:
        return f"{self._prefix}.inbox.{process}"

    def route(self, group: str, target: str) -> str:
        """`target` is a normal channel, or a process followed by `!`."""
        return f"{self._prefix}.group.{group}/{target}"

    def full(self, channel: str) -> str:
        """The value that exists while a consumer's channel is full."""
        return f"{self._prefix}.full.{channel}"

    def queue(self, channel: str) -> str:
        """A channel whose name a queue cannot have gets its hash instead."""
        name = f"{self._prefix}.queue.{channel}"
        if name.isascii() and len(name) <= QUEUE_NAME_MAX:
            return name
        return f"{self._prefix}.queue.{hashlib.sha256(channel.encode()).hexdigest()[:40]}"

    def known(self, channel: str) -> str:
        """The value that lets `flush` find the queue of a normal channel."""
        return f"{self._prefix}.known.{channel}"


class Kind(IntEnum):
    """The effect of a command in its inbox."""

    SEND = 0
    GROUP_SEND = 1
    GROUP_ADD = 2
    GROUP_DISCARD = 3
    FLUSH = 4
    NOTHING = 5


class Command(NamedTuple):
    """The payload of a message to an inbox."""

    kind: Kind
    group: str = ""
    channel: str = ""
    body: bytes = b""
    """The packed event."""
    ticket: str = ""
    """Set when the sender waits until its own inbox has applied the command."""

    def encode(self) -> bytes:
        return bytes(msgpack.packb(self))

    @classmethod
    def decode(cls, payload: bytes) -> Command:
        """Raises `ValueError` or `TypeError` for another payload. Ignores the fields of later versions."""
        kind, group, channel, body, ticket, *_ = msgpack.unpackb(payload)
        if not (type(group) is type(channel) is type(ticket) is str and type(body) is bytes):
            raise TypeError("a field of the command has a wrong type")
        return cls(Kind(kind), group, channel, body, ticket)


def process_of(channel: str) -> str | None:
    """The process that receives a channel. `None` for a normal channel."""
    shared, mark, _ = channel.partition("!")
    return shared.rpartition(".")[2] if mark else None


def pack(event: Event) -> bytes:
    """Raises `TypeError` for a value that msgpack cannot carry."""
    if not isinstance(event, dict):
        raise AssertionError("message is not a dict")  # noqa: TRY004 - the other layers raise this type
    body = bytes(msgpack.packb(event))
    # msgpack packs a tuple as a key, and cannot unpack it. That must fail in the sender, and not in each consumer.
    unpack(body)
    return body


def unpack(body: bytes) -> Event:
    event: Event = msgpack.unpackb(body, strict_map_key=False)
    return event
