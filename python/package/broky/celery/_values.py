"""The values of one partition, of any size.

A payload above the nodes' `--message-max` is stored in *pieces*. Its key gets a header that names the pieces, after all
are stored. The payload under that key is a *stand-in*: an error for readers that ignore the header.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import uuid
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import broky
from broky.kombu._settings import literal

from ._errors import NoRoomError, ResultLostError
from ._retries import patiently

TTL_SECONDS_MAX = 49 * 86_400
PAYLOAD_BYTES_MAX = 128 << 20
MESSAGE_BYTES_MAX = 4095 << 10
"""The highest `--message-max`."""
PIECE_BYTES_MAX = 256 << 10
KEYS_PER_CALL = 1024
TOO_LARGE = ("MESSAGE_TOO_LARGE", "BATCH_TOO_LARGE", "LIMIT_EXCEEDED")

PIECES = "celery-pieces"
"""The header with the name and the number of the pieces."""
LOST = "celery-lost"
"""The header of a stand-in whose payload is not stored. It has the cause."""
NEEDS_PIECES = "broky: the result exceeds --message-max, so it is stored in pieces"


class Content(NamedTuple):
    payload: bytes
    headers: Mapping[str, bytes] = {}


class Values:
    """Each call waits through an outage. A write raises `NoRoomError` when its value does not fit."""

    def __init__(self, client: broky.Client, partition: str, ttl: float | None = None, *, evictable: bool = False) -> None:
        self._client = client
        self._partition = partition
        self._options: dict[str, Any] = {"ttl": ttl, "evictable": evictable}

    def read(self, key: str) -> broky.Message | None:
        return patiently(self._client.value, key, partition=self._partition_of(key))

    def read_all(self, beginning: str) -> list[broky.Message]:
        return patiently(self._client.values, literal(beginning) + "*", partitions=self._partition)

    def payload_of(self, value: broky.Message) -> bytes:
        """The whole payload. Raises `ResultLostError`."""
        headers = value.headers
        if LOST in headers:
            raise ResultLostError(f"broky: {value.key} was not stored: {headers[LOST].decode()}")
        if PIECES not in headers:
            return value.payload
        payloads = []
        for key in self._piece_keys(headers):
            if (piece := self.read(key)) is None:
                raise ResultLostError(f"broky: {value.key} has expired, or was evicted because the values were full")
            payloads.append(piece.payload)
        return b"".join(payloads)

    def write(self, key: str, content: Content, **options: Any) -> int | None:
        """Stores one message, and returns its offset. `None` when its condition fails, perhaps by an earlier attempt."""
        return patiently(self.write_once, key, content, **options)

    def write_once(self, key: str, content: Content, **options: Any) -> int | None:
        options = {**self._options, **options, "partition": self._partition_of(key), "headers": content.headers or None}
        try:
            return self._client.set_value(key, content.payload, **options)
        except broky.ConditionFailedError:
            return None
        except broky.PushRejectedError as error:
            _raise_if_full(error)
            raise

    def write_large(self, payload: bytes, write: Callable[[Content], object], stand_in: Callable[[str], Content]) -> None:
        """Calls `write` with the payload. When that is too large, stores pieces, and calls `write` with the stand-in."""
        if len(payload) > PAYLOAD_BYTES_MAX:
            raise NoRoomError(f"it has {len(payload)} bytes, and the limit is {PAYLOAD_BYTES_MAX >> 20} MiB")
        if len(payload) < MESSAGE_BYTES_MAX:
            try:
                write(Content(payload))
                return
            except broky.PushRejectedError as error:
                if error.code not in TOO_LARGE:
                    raise
        # The other half of a message is for its keys.
        size = min((patiently(self._client.topology).message_bytes_max or sys.maxsize) // 2, PIECE_BYTES_MAX)
        starts = range(0, len(payload), size)
        head = stand_in(NEEDS_PIECES)
        headers = {**head.headers, PIECES: f"{uuid.uuid4().hex} {len(starts)}".encode()}
        try:
            for key, start in zip(self._piece_keys(headers), starts):
                self.write(key, Content(payload[start : start + size]))
            write(Content(head.payload, headers))
        except NoRoomError:
            self.remove_pieces(headers)
            raise

    def write_soon(self, key: str, payload: bytes) -> None:
        """Does not wait for the outcome."""
        options = self._options if payload else {}
        producer_of(self._client, os.getpid()).push(key, payload, retain=True, partition=self._partition, **options)

    def renew(self, values: Iterable[broky.Message]) -> None:
        """Restarts the time to live of the values that are unchanged."""
        writes = [(it.key, it.payload, {**self._options, "headers": it.headers, "if_offset": it.offset}) for it in values]
        patiently(self._push_all, writes)

    def remove(self, keys: Iterable[str]) -> None:
        patiently(self._push_all, [(key, b"", {}) for key in keys])

    def remove_pieces(self, headers: Mapping[str, bytes]) -> None:
        if PIECES in headers:
            self.remove(self._piece_keys(headers))

    def _push_all(self, writes: list[tuple[str, bytes, dict[str, Any]]]) -> None:
        push = functools.partial(producer_of(self._client, os.getpid()).push, retain=True)
        for ticket in [push(key, payload, partition=self._partition_of(key), **options) for key, payload, options in writes]:
            try:
                with contextlib.suppress(broky.ConditionFailedError):
                    ticket.result()
            except broky.PushRejectedError as error:
                _raise_if_full(error)
                raise

    def _piece_keys(self, headers: Mapping[str, bytes]) -> list[str]:
        name, count = headers[PIECES].decode().split()
        return [f"{self._partition}/pieces/{name}/{number}" for number in range(int(count))]

    def _partition_of(self, key: str) -> str | None:
        """The default partition takes no memory."""
        return None if key == self._partition else self._partition


def read_many(client: broky.Client, keys: list[str]) -> list[broky.Message]:
    """The values of those keys that have one."""
    if len(keys) == 1:
        value = client.value(keys[0])
        return [] if value is None else [value]
    batches = (keys[start : start + KEYS_PER_CALL] for start in range(0, len(keys), KEYS_PER_CALL))
    return [value for batch in batches for value in client.values([literal(key) for key in batch], partitions=batch)]


def unchanged(offset: int | None) -> dict[str, Any]:
    """The condition that a key still has the value with this offset, or still has none."""
    return {"if_absent": True} if offset is None else {"if_offset": offset}


def _raise_if_full(error: broky.PushRejectedError) -> None:
    if error.code == "RETAINED_FULL":
        raise NoRoomError(str(error)) from error


@functools.cache
def producer_of(client: broky.Client, _pid: int) -> broky.Producer:
    """A producer works only in the process that has created it."""
    return client.producer(check=False, message_bytes_max=sys.maxsize)
