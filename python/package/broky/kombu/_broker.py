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
import functools
import hashlib
import re
import time
import uuid
from collections.abc import Callable, Mapping
from typing import Any, TypeVar
from urllib.parse import quote

from kombu.exceptions import ChannelError

import broky
from broky._native import Resend

from . import _message, _progress, _tasks, _worker
from ._errors import if_group_exists, is_outage, log, not_found, translate, warn_once
from ._message import Raw
from ._parts import Parts, Reference
from ._routing import Binding
from ._settings import Settings, literal, shared_client
from ._tables import Table, Tables

GROUP_NAME_BYTES_MAX = 128
QUEUE_OPTIONS = ("ack_deadline", "max_attempts", "backlog_max")
PUSH_SECONDS = 5
"""How long a push waits for the cluster. A worker sends its events from its main loop."""
TTL_SECONDS_MAX = 49 * 86_400
NO_JOBS = broky.JobCounts(0, 0, 0, 0, 0, 0, 0)

T = TypeVar("T")
_producers: dict[broky.Client, broky.Producer] = {}


class Broker:
    def __init__(self, settings: Settings, options: Mapping[str, Any]) -> None:
        self.client = shared_client(settings)
        self._prefix = settings.prefix
        self._queue_options: dict[str, Any] = {name: options[name] for name in QUEUE_OPTIONS if name in options}
        self._pushes = f"{self._prefix}/messages"
        self.parts = Parts(self.client, self._prefix)
        self._tables = Tables(self.client, self._prefix)
        self._types: dict[str, str] = {}
        """The exchanges that this connection has declared."""
        self._unstored: set[Binding] = set()
        """The bindings for which the values had no room."""
        self._first_offsets: dict[str, int] = {}
        """For a worker's mailbox: the offset of the pushes at its declaration."""
        self._declared: dict[str, float | None] = {}
        """The queues that this connection has declared. A temporary one has the seconds that it lasts without consumers."""
        self._bindings: dict[str, set[Binding]] = {}
        """The bindings that this connection has declared, by their queue."""

    def call(self, function: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Raises kombu's exceptions. In a task, it first waits for the cluster, or a stop would fail the task after its work."""
        has_waited = False
        while True:
            try:
                return function(*arguments, **options)
            except broky.ConfigError:
                raise
            except broky.Error as error:
                if not (is_outage(error) and _worker.is_in_task()):
                    raise translate(error) from error
                if not has_waited:
                    log.warning("a task waits for the cluster: %s", error)
                has_waited = True
                time.sleep(1)

    def connect(self) -> None:
        if limit := self.client.topology().message_bytes_max:
            self.parts.set_limit(limit)

    def maintain(self) -> None:
        """Consumers call this at intervals."""
        self.parts.sweep()
        with contextlib.suppress(broky.Error, ChannelError):
            for binding in list(self._unstored):
                self._store(binding)

    def join(self, queue: str, credit: int, on_gap: Callable[[broky.Gap], None]) -> broky.Member:
        with if_group_exists():
            return self.client.group(self.group(queue), credit=credit, keep_alive=True, on_gap=on_gap)
        if queue in self._declared:
            self._declare_again(queue)
        return self.client.group(self.group(queue), credit=credit, keep_alive=True, on_gap=on_gap)

    def group(self, queue: str) -> str:
        return _group_name(f"{self._prefix}.{queue}")

    def counts(self, queue: str) -> broky.JobCounts | None:
        """`None` if the queue does not exist."""
        with if_group_exists():
            return self.client.job_counts(self.group(queue))
        return None

    def is_temporary(self, queue: str) -> bool:
        return self._declared.get(queue) is not None

    def declare(self, queue: str, idle: float | None, *, is_private: bool) -> broky.JobCounts:
        """Creates a missing queue. An existing one keeps its options, so operators can change them."""
        is_new = queue not in self._declared
        self._declared[queue] = idle
        if is_new and is_private and _tasks.is_mailbox(queue) and ".reply." not in queue:
            # A group that has ended in a long outage returns with the oldest pushes, such as a command to shut down.
            position = self.client.push(self._pushes, queue, partition=self._pushes).position
            self._first_offsets[queue] = position.offset if position else 0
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
        with if_group_exists():
            group = self.group(queue)
            return self.client.delete_jobs(group, state="scheduled") + self.client.delete_jobs(group, state="waiting")
        return 0

    def delete(self, queue: str) -> int:
        deleted = self.client.delete_group(self.group(queue))
        if not self.is_temporary(queue):
            for binding in self._tables.all_bindings():
                if binding.queue == queue:
                    self.unbind(queue, binding.exchange, binding.routing_key)
        self._declared.pop(queue, None)
        self._unstored -= self._bindings.pop(queue, set())
        return deleted or 0

    def declare_exchange(self, exchange: str, kind: str) -> None:
        """Stores the type for programs that bind a queue without a declaration. After a failure, the first binding does so."""
        is_new = exchange not in self._types
        self._types[exchange] = kind
        if is_new and kind in ("topic", "fanout"):
            with contextlib.suppress(broky.Error):
                self._tables.change(exchange, lambda table: table._replace(type=table.type or kind))

    def delete_exchange(self, exchange: str, *, if_unused: bool) -> None:
        if if_unused and self._tables.read(exchange).routes:
            return
        for binding in self._own_bindings(exchange):
            with if_group_exists():
                self.unbind(binding.queue, exchange, binding.routing_key)
        self._tables.delete(exchange)
        self._types.pop(exchange, None)

    def bind(self, queue: str, exchange: str, routing_key: str) -> None:
        kind = self._tables.read(exchange).typed(self._types.get(exchange), queue).type
        self._bind(Binding(queue, exchange, kind or "direct", routing_key))

    def unbind(self, queue: str, exchange: str, routing_key: str) -> None:
        kind = self._tables.read(exchange).type or self._types.get(exchange, "direct")
        own = {it for it in self._own_bindings(exchange) if (it.queue, it.routing_key) == (queue, routing_key)}
        self._bindings.get(queue, set()).difference_update(own)
        self._unstored -= own
        if not self._change_patterns(min(own, default=Binding(queue, exchange, kind, routing_key)), set.discard):
            self._tables.change(exchange, lambda table: table._replace(routes=table.routes - {(queue, routing_key)}))

    def is_routed_to(self, queue: str, job: broky.Job, message: Raw) -> bool:
        """Whether a job belongs to its queue. The pattern of a topic lets further messages in."""
        route = message["properties"]["delivery_info"]
        if job.partition != self._pushes or queue not in self._bindings:
            return True
        if job.offset < self._first_offsets.get(queue, 0):
            return False
        topics = [binding for binding in self._bindings[queue] if binding.exchange == route.get("exchange")]
        return not topics or any(binding.matches(route.get("routing_key", "")) for binding in topics)

    def publish(self, message: Raw, exchange: str, routing_key: str, priority: int) -> None:
        progress = _progress.take(message, _message.encode(message))
        try:
            self._publish(message, exchange, routing_key, priority, progress)
        except broky.Error:
            _progress.save(message, progress)
            raise

    def _publish(self, message: Raw, exchange: str, routing_key: str, priority: int, progress: _progress.Progress) -> None:
        payload = progress.payload
        timing = {"priority": priority, **_timing(message)}
        options = {**timing, **_labels(message, is_delayed="delay" in timing)}
        queues, is_fanout = self._route(message, exchange, routing_key) if exchange else ([routing_key], False)
        reference: Reference | None = None
        if len(payload) > self.parts.payload_bytes_max:
            is_shared = bool(exchange) and (is_fanout or len(queues) != 1 or not _tasks.is_task(message))
            groups = [self.group(queue) for queue in queues]
            # A retry stores the parts again, because they can be swept while the sender is cut off.
            progress.parts_id = progress.parts_id or uuid.uuid4().hex
            reference = self.parts.store(progress.parts_id, payload, groups, options.get("name"), timing.get("delay", 0),
                                         is_shared=is_shared)
            payload = reference.encode()
            options.setdefault("name", reference.id)
        try:
            for queue in queues:
                if queue not in progress.served:
                    options["_resend"] = progress.resends.setdefault(queue, Resend())
                    self._enqueue(queue, message, payload, options, is_bound=bool(exchange))
                    progress.served.add(queue)
        except broky.EnqueueRejectedError:
            if reference and not reference.is_shared:
                self.parts.discard(reference)
            raise
        if not exchange:
            return
        try:
            self._push(self._push_key(exchange) + routing_key, payload, timing)
        except broky.Error as error:
            if not (queues and _tasks.is_task(message) and is_outage(error)):
                raise
            # After an error, the program might send the task again.
            log.warning("a task is stored, but temporary queues of the exchange %r may miss it: %s", exchange, error)
        if ids := _tasks.revoked_ids(exchange, message):
            self._revoke(ids)

    def _route(self, message: Raw, exchange: str, routing_key: str) -> tuple[list[str], bool]:
        """The durable queues that get a message, and whether the exchange is a fanout."""
        table = self._tables.read(exchange)
        is_fanout = (table.type or self._types.get(exchange)) == "fanout"
        queues = {it.queue for it in table.bindings() | self._own_bindings(exchange) if it.matches(routing_key)}
        if _tasks.is_task(message):
            if not queues and not is_fanout:
                raise not_found(f"no queue is bound to the exchange {exchange!r} with the routing key {routing_key!r}")
            for queue in filter(self.is_temporary, queues):
                if self.counts(queue) is None:
                    self._declare_again(queue)
        return sorted(queue for queue in queues if not self.is_temporary(queue)), is_fanout

    def _enqueue(self, queue: str, message: Raw, payload: bytes, options: dict[str, Any], *, is_bound: bool) -> None:
        try:
            self._add_job(self.group(queue), payload, options)
        except broky.NoQueueError:
            # A reply to a caller that has gone must not create a queue that never ends.
            if is_bound or queue in self._declared or _tasks.is_task(message):
                self._declare_again(queue)
                self._add_job(self.group(queue), payload, options)
            else:
                log.warning("dropping a message for the queue %r, which is not declared", queue)

    def _add_job(self, group: str, payload: bytes, options: dict[str, Any]) -> None:
        if self.client.enqueue(group, payload, **options).outcome == "ignored":
            # A further task with the same id gets no name.
            self.client.enqueue(group, payload, **{key: value for key, value in options.items() if key != "name"})

    def _push(self, key: str, payload: bytes, options: dict[str, Any]) -> None:
        with contextlib.suppress(KeyError, broky.ForkError):
            _producers[self.client].send(key, payload, partition=self._pushes, **options)
            return
        # The nodes check the size.
        _producers[self.client] = self.client.producer(delivery_timeout=PUSH_SECONDS, message_bytes_max=1 << 30)
        _producers[self.client].send(key, payload, partition=self._pushes, **options)

    def _revoke(self, ids: list[Any]) -> None:
        for queue in {binding.queue for binding in self._tables.all_bindings()}:
            if (counts := self.counts(queue)) and counts.scheduled:
                _tasks.revoke(self.client, self.group(queue), ids)

    def _declare_again(self, queue: str) -> None:
        self._create(queue)
        for binding in list(self._bindings.get(queue, ())):
            self._bind(binding)

    def _bind(self, binding: Binding) -> None:
        self._bindings.setdefault(binding.queue, set()).add(binding)
        self._change_patterns(binding, set.add)
        self._store(binding)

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

    def _store(self, binding: Binding) -> None:
        """Celery's usual routes need no table. So full values must not stop a worker or a sender."""
        route = {(binding.queue, binding.routing_key)}

        def change(table: Table) -> Table:
            routes = table.routes - route if self.is_temporary(binding.queue) else table.routes | route
            return table.typed(self._types.get(binding.exchange), binding.queue)._replace(routes=routes)

        try:
            self._tables.change(binding.exchange, change)
            self._unstored.discard(binding)
        except broky.PushRejectedError as error:
            if error.code != "RETAINED_FULL":
                raise
            self._unstored.add(binding)
            if not self.is_temporary(binding.queue):
                warn_once(f"the values are full, so other programs do not see yet that the queue {binding.queue!r} is bound "
                          f"to the exchange {binding.exchange!r}")

    def _own_bindings(self, exchange: str) -> set[Binding]:
        return {binding for bindings in self._bindings.values() for binding in bindings if binding.exchange == exchange}

    def _push_key(self, exchange: str) -> str:
        return f"{self._pushes}/{quote(exchange, safe='')}/"

    def _pattern(self, binding: Binding) -> str:
        return literal(self._push_key(binding.exchange)) + binding.pattern()


@functools.lru_cache(maxsize=1024)
def _group_name(name: str) -> str:
    """A hash stands for the characters that the name of a group cannot have."""
    allowed = re.sub(r"[^A-Za-z0-9._-]", "_", name)
    if allowed == name and len(name) <= GROUP_NAME_BYTES_MAX:
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:12]
    return f"{allowed[: GROUP_NAME_BYTES_MAX - len(digest) - 1]}-{digest}"


def _labels(message: Raw, *, is_delayed: bool) -> dict[str, Any]:
    """The key and the name of a task's job."""
    if not _tasks.has_task_headers(message):
        return {}
    headers = message["headers"]
    labels = {"key": str(headers["task"])}
    if is_delayed and (name := _tasks.job_name(headers["id"], headers.get("retries") or 0)):
        labels["name"] = name
    return labels


def _timing(message: Raw) -> dict[str, float]:
    """A task gets no time to live, because a worker must see an expired task to record its state."""
    if _tasks.is_task(message):
        delay = _tasks.delay(message)
        return {"delay": delay} if delay else {}
    expiration = message["properties"].get("expiration")
    if expiration is None or int(expiration) / 1000 > TTL_SECONDS_MAX:
        return {}
    return {"ttl": max(int(expiration), 1) / 1000}
