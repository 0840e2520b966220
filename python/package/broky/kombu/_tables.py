"""The *table* of an exchange: a retained value with its type, and with the bindings of its durable queues.

A program can bind a queue without declaring the exchange. The binding then has the stored type. If there is none, the table
assumes `direct` until the first declaration.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from typing import Any, NamedTuple

from kombu.exceptions import ChannelError

import broky

from ._routing import Binding


class Table(NamedTuple):
    exchange: str
    type: str | None
    routes: frozenset[tuple[str, str]]
    """The queue and the routing key of each binding."""

    def bindings(self) -> set[Binding]:
        return {Binding(queue, self.exchange, self.type or "direct", key) for queue, key in self.routes}

    def typed(self, kind: str | None, queue: str) -> Table:
        """The table for a queue whose program has declared this type. A new type must not change the routes of other queues."""
        if {kind, self.type} == {"direct", "topic"}:
            # Without wildcards, both types route alike.
            return self._replace(type="topic")
        others = [other for other, _ in self.routes if other != queue]
        if kind and self.type and kind != self.type and others:
            raise ChannelError(f"PRECONDITION_FAILED - the exchange {self.exchange!r} has the type {self.type!r} for the queue "
                               f"{min(others)!r}, not {kind!r}: declare that type, or delete the exchange first",
                               (50, 20), "Channel.queue_bind", "406")
        return self._replace(type=kind or self.type)


class Tables:
    def __init__(self, client: broky.Client, prefix: str) -> None:
        self._client = client
        self._partition = f"{prefix}/exchanges"

    def read(self, exchange: str) -> Table:
        return _decode(exchange, self._client.value(self._key(exchange), partition=self._partition))

    def all_bindings(self) -> list[Binding]:
        values = self._client.values(self._key("*"), partitions=self._partition)
        return [binding for value in values for binding in _decode(json.loads(value.text)["exchange"], value).bindings()]

    def change(self, exchange: str, change: Callable[[Table], Table]) -> None:
        while True:
            value = self._client.value(self._key(exchange), partition=self._partition)
            old = _decode(exchange, value)
            if (new := change(old)) == old:
                return
            text = json.dumps({"exchange": exchange, "type": new.type or "direct", "bindings": sorted(new.routes),
                               **({} if new.type else {"is_assumed": True})})
            condition: dict[str, Any] = {"if_absent": True} if value is None else {"if_offset": value.offset}
            with contextlib.suppress(broky.ConditionFailedError):
                self._client.set_value(self._key(exchange), text, partition=self._partition, **condition)
                return

    def delete(self, exchange: str) -> None:
        self._client.set_value(self._key(exchange), b"", partition=self._partition)

    def _key(self, exchange: str) -> str:
        return f"{self._partition}/{exchange}"


def _decode(exchange: str, value: broky.Message | None) -> Table:
    if value is None:
        return Table(exchange, None, frozenset())
    table = json.loads(value.payload)
    routes = frozenset((queue, key) for queue, key in table["bindings"])
    return Table(exchange, None if table.get("is_assumed") else table["type"], routes)
