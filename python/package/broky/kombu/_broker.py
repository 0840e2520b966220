"""The queues and exchanges of one connection, in terms of broky's groups, values and pushes.

Each queue is a group. Exchanges reach the two kinds of queues in different ways:

- A durable queue is listed in the *table* of its exchange, a retained value. The publisher reads the table, and enqueues
  the message into each matching queue. So it learns of a queue that is full or missing.
- A temporary queue (exclusive or auto-delete) has its bindings as patterns. The publisher pushes the message once. So a
  heartbeat for a thousand workers is one push, and the bindings of a dead worker end with its group.

kombu declares a queue once for each connection. So this class remembers the declarations, and repeats them when a
cluster has restarted empty.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from urllib.parse import quote

import broky

from . import _message, _tasks
from ._errors import not_found
from ._message import Raw
from ._routing import Binding
from ._settings import Settings, literal, shared_client

GROUP_NAME_BYTES_MAX = 128
QUEUE_OPTIONS = ("ack_deadline", "max_attempts", "backlog_max")
PUSH_SECONDS = 5
"""How long a push waits for the cluster. A worker sends its events from its main loop."""
TTL_SECONDS_MAX = 49 * 86_400
NO_JOBS = broky.JobCounts(0, 0, 0, 0, 0, 0, 0)

log = logging.getLogger("broky.kombu")
_producers: dict[broky.Client, broky.Producer] = {}


class Broker:
    def __init__(self, settings: Settings, options: Mapping[str, Any]) -> None:
        self.client = shared_client(settings)
        self._prefix = settings.prefix
        self._queue_options: dict[str, Any] = {name: options[name] for name in QUEUE_OPTIONS if name in options}
        self._pushes = f"{self._prefix}/messages"
        self._tables = f"{self._prefix}/exchanges"
        self._declared: dict[str, float | None] = {}
        """The queues that this connection has declared. A temporary one has the seconds that it lasts without consumers."""
        self._bindings: dict[str, set[Binding]] = {}
        """The bindings that this connection has declared, by their queue."""

    def group(self, queue: str) -> str:
        """The name of a queue's group. A hash stands for the characters that such a name cannot have."""
        name = f"{self._prefix}.{queue}"
        allowed = re.sub(r"[^A-Za-z0-9._-]", "_", name)
        if allowed == name and len(name) <= GROUP_NAME_BYTES_MAX:
            return name
        digest = hashlib.sha256(name.encode()).hexdigest()[:12]
        return f"{allowed[: GROUP_NAME_BYTES_MAX - len(digest) - 1]}-{digest}"

    def counts(self, queue: str) -> broky.JobCounts | None:
        """`None` if the queue does not exist."""
        with _if_group_exists():
            return self.client.job_counts(self.group(queue))
        return None

    def is_temporary(self, queue: str) -> bool:
        return self._declared.get(queue) is not None

    def declare(self, queue: str, idle: float | None, *, is_private: bool) -> broky.JobCounts:
        """Creates a missing queue. An existing one keeps its options, so operators can change them."""
        is_new = queue not in self._declared
        self._declared[queue] = idle
        counts = self.counts(queue)
        if counts is None:
            self._create(queue)
        elif is_private and is_new and counts.members == 0:
            # A restarted worker must not obey the commands for its predecessor.
            self.purge(queue)
        else:
            return counts
        return NO_JOBS

    def purge(self, queue: str) -> int:
        with _if_group_exists():
            group = self.group(queue)
            return self.client.delete_jobs(group, state="scheduled") + self.client.delete_jobs(group, state="waiting")
        return 0

    def delete(self, queue: str) -> int:
        deleted = self.client.delete_group(self.group(queue))
        if not self.is_temporary(queue):
            for binding in self._stored_bindings():
                if binding.queue == queue:
                    self.unbind(binding)
        self._declared.pop(queue, None)
        self._bindings.pop(queue, None)
        return deleted or 0

    def bind(self, binding: Binding) -> None:
        self._bindings.setdefault(binding.queue, set()).add(binding)
        is_pattern = self._change_patterns(binding, set.add)
        self._change_table(binding, set.discard if is_pattern else set.add)

    def unbind(self, binding: Binding) -> None:
        self._bindings.get(binding.queue, set()).discard(binding)
        if not self._change_patterns(binding, set.discard):
            self._change_table(binding, set.discard)

    def is_routed_to(self, queue: str, job: broky.Job, message: Raw) -> bool:
        """Whether a job belongs to its queue. The pattern of a topic lets further messages in."""
        route = message["properties"]["delivery_info"]
        if job.partition != self._pushes or queue not in self._bindings:
            return True
        topics = [binding for binding in self._bindings[queue] if binding.exchange == route.get("exchange")]
        return not topics or any(binding.matches(route.get("routing_key", "")) for binding in topics)

    def publish(self, message: Raw, exchange: str, routing_key: str, priority: int) -> None:
        payload = _message.encode(message)
        options = {"priority": priority, **_timing(message)}
        if not exchange:
            self._enqueue(routing_key, message, payload, options, is_bound=False)
            return
        kind, stored = _read_table(exchange, self.client.value(self._table_key(exchange), partition=self._tables))
        own = {binding for bindings in self._bindings.values() for binding in bindings if binding.exchange == exchange}
        queues = {binding.queue for binding in stored | own if binding.matches(routing_key)}
        if _tasks.is_task(message) and not queues and kind != "fanout":
            raise not_found(f"no queue is bound to the exchange {exchange!r} with the routing key {routing_key!r}")
        for queue in queues:
            if not self.is_temporary(queue):
                self._enqueue(queue, message, payload, options, is_bound=True)
            elif _tasks.is_task(message) and self.counts(queue) is None:
                self._declare_again(queue)
        self._push(self._push_key(exchange) + routing_key, payload, options)
        if ids := _tasks.revoked_ids(exchange, message):
            self._revoke(ids)

    def _enqueue(self, queue: str, message: Raw, payload: bytes, options: dict[str, Any], *, is_bound: bool) -> None:
        try:
            self._add_job(self.group(queue), message, payload, options)
        except broky.NoQueueError:
            # A reply to a caller that has gone must not create a queue that never ends.
            if is_bound or queue in self._declared or _tasks.is_task(message):
                self._declare_again(queue)
                self._add_job(self.group(queue), message, payload, options)
            else:
                log.warning("dropping a message for the queue %r, which is not declared", queue)

    def _add_job(self, group: str, message: Raw, payload: bytes, options: dict[str, Any]) -> None:
        if _tasks.has_task_headers(message):
            headers = message["headers"]
            options = {**options, "key": str(headers["task"])}
            name = _tasks.job_name(headers["id"], headers.get("retries") or 0) if "delay" in options else None
            # A further task with the same id gets no name.
            if name and self.client.enqueue(group, payload, name=name, **options).outcome != "ignored":
                return
        self.client.enqueue(group, payload, **options)

    def _push(self, key: str, payload: bytes, options: dict[str, Any]) -> None:
        with contextlib.suppress(KeyError, broky.ForkError):
            _producers[self.client].send(key, payload, partition=self._pushes, **options)
            return
        # The nodes check the size.
        _producers[self.client] = self.client.producer(delivery_timeout=PUSH_SECONDS, message_bytes_max=1 << 30)
        _producers[self.client].send(key, payload, partition=self._pushes, **options)

    def _revoke(self, ids: list[Any]) -> None:
        for queue in {binding.queue for binding in self._stored_bindings()}:
            if (counts := self.counts(queue)) and counts.scheduled:
                _tasks.revoke(self.client, self.group(queue), ids)

    def _declare_again(self, queue: str) -> None:
        self._create(queue)
        for binding in list(self._bindings.get(queue, ())):
            self.bind(binding)

    def _create(self, queue: str) -> None:
        group = self.group(queue)
        # With one partition, the group reads one vbucket instead of all. kombu expects a requeued message back at once.
        options = {**self._queue_options, "partitions": group, "backoff": 0}
        if (idle := self._declared.get(queue)) is not None:
            # A monitor that hangs must not block the events of all workers.
            options.update(partitions=self._pushes, idle=idle, when_full="drop_oldest")
        try:
            self.client.create_queue(group, group, **options)
        except broky.GroupError as error:
            # Another process may have created it with other options.
            if error.code != "GROUP_MISMATCH" or self.counts(queue) is None:
                raise

    def _change_patterns(self, binding: Binding, change: Callable[[set[str], str], None]) -> bool:
        """Adds or removes the binding of a temporary queue. Returns false for other queues."""
        if not self.is_temporary(binding.queue):
            return False
        group = self.group(binding.queue)
        definition = self.client.update_group(group).definition
        if definition.partitions != [self._pushes]:
            self._declared[binding.queue] = None
            return False
        patterns = set(definition.patterns)
        change(patterns, self._pattern(binding))
        # Two topics can have the same pattern.
        patterns.update(map(self._pattern, self._bindings.get(binding.queue, ())))
        if patterns != set(definition.patterns):
            self.client.update_group(group, sorted(patterns))
        return True

    def _change_table(self, binding: Binding, change: Callable[[set[Binding], Binding], None]) -> None:
        key = self._table_key(binding.exchange)
        while True:
            old = self.client.value(key, partition=self._tables)
            _, stored = _read_table(binding.exchange, old)
            bindings = {it._replace(type=binding.type) for it in stored}
            change(bindings, binding)
            table = json.dumps({"exchange": binding.exchange, "type": binding.type,
                                "bindings": sorted([it.queue, it.routing_key] for it in bindings)})
            if old is not None and old.text == table:
                return
            condition: dict[str, Any] = {"if_absent": True} if old is None else {"if_offset": old.offset}
            with contextlib.suppress(broky.ConditionFailedError):
                self.client.set_value(key, table, partition=self._tables, **condition)
                return

    def _stored_bindings(self) -> list[Binding]:
        tables = self.client.values(f"{self._tables}/*", partitions=self._tables)
        return [binding for table in tables for binding in _read_table(json.loads(table.text)["exchange"], table)[1]]

    def _table_key(self, exchange: str) -> str:
        return f"{self._tables}/{exchange}"

    def _push_key(self, exchange: str) -> str:
        return f"{self._pushes}/{quote(exchange, safe='')}/"

    def _pattern(self, binding: Binding) -> str:
        return literal(self._push_key(binding.exchange)) + binding.pattern()


def _read_table(exchange: str, value: broky.Message | None) -> tuple[str | None, set[Binding]]:
    """The type of an exchange, and the bindings of its durable queues."""
    if value is None:
        return None, set()
    table = json.loads(value.payload)
    return table["type"], {Binding(queue, exchange, table["type"], key) for queue, key in table["bindings"]}


def _timing(message: Raw) -> dict[str, float]:
    """A task gets no time to live, because a worker must see an expired task to record its state."""
    if _tasks.is_task(message):
        delay = _tasks.delay(message)
        return {"delay": delay} if delay else {}
    expiration = message["properties"].get("expiration")
    if expiration is None or int(expiration) / 1000 > TTL_SECONDS_MAX:
        return {}
    return {"ttl": max(int(expiration), 1) / 1000}


@contextlib.contextmanager
def _if_group_exists() -> Iterator[None]:
    try:
        yield
    except broky.GroupError as error:
        if error.code != "GROUP_MISMATCH":
            raise
