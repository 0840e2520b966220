"""A channel: the calls of AMQP, its consumers, and the jobs that they have not settled.

The client extends the deadline of a delivered job until it is settled, so a long task runs once.
The prefetch count limits the whole channel. Each member has credit for the channel's free *room*.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from amqp.exceptions import RecoverableConnectionError
from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.uuid import uuid

import broky

from . import _message, _parts, _tasks, _worker
from ._broker import Broker
from ._consumer import CHECK_SECONDS, CREDIT_MAX, Consumer, Request
from ._errors import log, not_found, translate, translated, warn_once
from ._message import Raw
from ._routing import EXCHANGE_TYPES

if TYPE_CHECKING:
    from ._transport import Transport

IDLE_SECONDS = 60
"""How long a temporary queue without `expires` lasts without consumers."""
IDLE_SECONDS_MAX = 49 * 86_400
REQUEUE_SECONDS = 1
EVENT_PAUSE_SECONDS = 10
MAINTENANCE_SECONDS = 30
QUEUE_ORDERS = ("round_robin", "priority", "sorted")


@dataclass
class Delivery:
    job: broky.Job
    queue: str
    consumer: Consumer | None
    """`None` after `basic_get`."""
    tag: int = 0
    reference: _parts.Reference | None = None
    is_guarded: bool = False
    """Whether a worker calls `Channel.begin` before it runs the task."""


class Channel(virtual.Channel):
    connection: Transport
    supports_fanout = True

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._broker: Broker = connection.broker
        self._prefetch = 0
        self._order = connection.client.transport_options.get("queue_order_strategy") or "round_robin"
        if self._order not in QUEUE_ORDERS:
            warn_once(f"broky ignores the queue_order_strategy {self._order!r}: use {', '.join(QUEUE_ORDERS)}")
            self._order = "round_robin"
        self._turns: list[Consumer] = []
        """The consumers, the preferred one first. Other threads read the list, so each change replaces it."""
        self._cancelled: set[Consumer] = set()
        """Consumers that stay in their groups until their deliveries are settled."""
        self._checker: threading.Thread | None = None
        self._unsettled: dict[int, Delivery] = {}
        self._tags = itertools.count(1)
        self._events_resume_at = 0.0
        self._requeued: set[str] = set()
        """The queues to which this channel has returned a message since its last `basic_get` there."""

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def exchange_declare(self, exchange: str | None = None, type: str | None = "direct", *arguments: Any, **options: Any) -> None:
        super().exchange_declare(exchange, type, *arguments, **options)
        exchange = exchange or f"amq.{type or 'direct'}"
        self._broker.declare_exchange(exchange, self.state.exchanges[exchange]["type"])

    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        self._broker.call(self._broker.delete_exchange, exchange, if_unused=if_unused)
        self.state.exchanges.pop(exchange, None)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid()}"
        idle = None
        if options.get("exclusive") or options.get("auto_delete"):
            expires_ms = (options.get("arguments") or {}).get("x-expires")
            idle = min(max(expires_ms / 1000, 1), IDLE_SECONDS_MAX) if expires_ms else IDLE_SECONDS
        elif ignored := (options.get("arguments") or {}).keys() - {"x-max-priority"}:
            warn_once(f"broky ignores these arguments of the queue {queue!r}: {', '.join(sorted(ignored))}")
        is_private = idle is not None and (options.get("exclusive") or _tasks.is_mailbox(queue))
        if passive:
            counts = self._broker.call(self._broker.counts, queue)
        else:
            counts = self._broker.call(self._broker.declare, queue, idle, is_private=is_private)
        if counts is None:
            raise not_found(f"no queue {queue!r}")
        return queue_declare_ok_t(queue, counts.waiting, counts.members)

    def queue_purge(self, queue: str, **_: Any) -> int:
        with translated():
            return self._broker.purge(queue)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> int:
        with translated():
            counts = self._broker.counts(queue) if if_unused or if_empty else None
            if counts and ((if_unused and counts.members) or (if_empty and counts.waiting + counts.scheduled)):
                return 0
            for consumer in [*self._turns, *self._cancelled]:
                if consumer.request.queue == queue:
                    self._leave(consumer)
            return self._broker.delete(queue)

    def queue_bind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        kind = self.state.exchanges.get(exchange, {}).get("type", "direct")
        if kind not in EXCHANGE_TYPES:
            raise ChannelError(f"broky has no exchange of the type {kind!r}: use {', '.join(EXCHANGE_TYPES)}")
        self._broker.call(self._broker.bind, queue, exchange or "amq.direct", routing_key or "")

    def queue_unbind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        self._broker.call(self._broker.unbind, queue, exchange or "amq.direct", routing_key or "")

    def basic_publish(self, message: Raw, exchange: str, routing_key: str | None, **_: Any) -> None:
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key or "")
        arguments = (message, exchange, routing_key or "", self._get_message_priority(message))
        if not _tasks.is_event(message):
            self._broker.call(self._broker.publish, *arguments)
            return
        if time.monotonic() < self._events_resume_at:
            return
        try:
            with translated():
                self._broker.publish(*arguments)
        except RecoverableConnectionError as error:
            # Celery would retry a heartbeat inside its event loop, without an end, and ignore its signals meanwhile.
            log.warning("dropping the events for monitors for %d s: %s", EVENT_PAUSE_SECONDS, error)
            self._events_resume_at = time.monotonic() + EVENT_PAUSE_SECONDS

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._prefetch = prefetch_count
        self._wake()

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], object], consumer_tag: str, **_: Any
    ) -> None:
        with translated():
            consumer = Consumer(self._broker, Request(consumer_tag, queue, no_ack, callback), self._room(no_ack))
        if self._order != "round_robin":
            consumer.expect()
        turns = [*self._turns, consumer]
        self._turns = sorted(turns, key=lambda it: it.request.queue) if self._order == "sorted" else turns
        self._wake()
        if self._checker is None:
            self._checker = threading.Thread(target=_keep_checking, args=(weakref.ref(self),), name="broky-kombu", daemon=True)
            self._checker.start()

    def basic_cancel(self, consumer_tag: str) -> None:
        for consumer in [it for it in self._turns if it.request.tag == consumer_tag]:
            self._cancel(consumer)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        with translated():
            while job := self._take(queue):
                job.keep_alive()
                delivery = Delivery(job, queue, None)
                if raw := self._read(delivery):
                    return self._accept(delivery, raw, no_ack)
        return None

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        for tag in [it for it in list(self._unsettled) if it <= delivery_tag] if multiple else [delivery_tag]:
            self._settle(tag, self._ack)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        def reject(delivery: Delivery) -> None:
            if requeue:
                # This uses an attempt, so a task that kills its process ends as a dead letter.
                delivery.job.nack(error="the consumer has requeued the message")
                self._requeued.add(delivery.queue)
            else:
                delivery.job.dead_letter(error="the consumer has rejected the message")

        self._settle(delivery_tag, reject)

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self._unsettled):
            self._settle(tag, lambda delivery: delivery.job.postpone(0))

    def close(self) -> None:
        # In the child of a fork, the jobs and members belong to the parent.
        with contextlib.suppress(broky.ForkError):
            for consumer in [*self._turns, *self._cancelled]:
                self._leave(consumer)
            self.basic_recover()
        super().close()

    def deliver(self) -> Request | None:
        """Passes one message to the first consumer that has one, and returns that consumer's request."""
        for consumer in self._turns:
            request = consumer.request
            while job := self._next_job(consumer):
                delivery = Delivery(job, request.queue, consumer)
                may_wait = not request.no_ack and _worker.is_task_handler(request.callback)
                if (raw := self._read(delivery)) is None or not (may_wait or job._begin()):
                    continue
                if self._order == "round_robin" and len(self._turns) > 1:
                    consumer.expected_until = 0
                    self._turns = [*self._others(consumer), consumer]
                message = self._accept(delivery, raw, request.no_ack)
                message.broky_delivery = delivery if may_wait else None
                request.callback(message)
                if may_wait and not delivery.is_guarded:
                    # The task has a strategy of its own, which cannot skip it.
                    job._begin()
                return request
        return None

    def begin(self, delivery: Delivery) -> bool:
        """Returns whether a worker may run a task that has waited. Otherwise frees the task's room. Any thread can call it."""
        job = delivery.job
        if job._begin():
            return True
        self._settle(delivery.tag, lambda _: job.postpone(0))
        return False

    def check_consumers(self) -> None:
        for consumer in self._turns:
            if consumer.check() and (transport := self.connection):
                transport.poller.wake()

    def _next_job(self, consumer: Consumer) -> broky.Job | None:
        poller = self.connection.poller
        try:
            consumer.watch(poller)
            if (room := self._room(consumer.request.no_ack)) <= 0:
                return None
            if not consumer.credit:
                # The poller does not watch a paused consumer.
                poller.wake()
            return consumer.next_job(room, may_wait=consumer not in self._turns[-1:])
        except broky.Error as error:
            raise translate(error) from error

    def _others(self, consumer: Consumer) -> list[Consumer]:
        return [other for other in self._turns if other is not consumer]

    def _cancel(self, consumer: Consumer) -> None:
        self._turns = self._others(consumer)
        self._cancelled.add(consumer)
        consumer.cancel()
        if not consumer.tags:
            self._leave(consumer)

    def _take(self, queue: str) -> broky.Job | None:
        # A settlement does not wait for the queue, so the take could overtake it.
        timeout = REQUEUE_SECONDS if queue in self._requeued else 0
        self._requeued.discard(queue)
        while True:
            try:
                return self._broker.client.take(self._broker.group(queue), timeout)
            except broky.GapError as error:
                log.error("the queue %r has lost messages: %s", queue, error.gap)

    def _read(self, delivery: Delivery) -> Raw | None:
        """The message of a job. Settles the job and returns `None` if the consumer must not get it."""
        job = delivery.job
        payload = job.payload
        try:
            if payload.startswith(_parts.MARK):
                delivery.reference = _parts.Reference.decode(payload)
                payload = self._broker.parts.load(delivery.reference)
            raw = _message.decode(payload)
        except (_parts.MissingPartError, broky.Error) as error:
            log.error("the job %s of the queue %r is not readable, and is retried: %s", job.id, delivery.queue, error)
            job.nack(error=error)
            return None
        except ValueError as error:
            log.error("the job %s of the queue %r is now a dead letter: %s", job.id, delivery.queue, error)
            job.dead_letter(error=error)
            return None
        if self._broker.is_routed_to(delivery.queue, job, raw):
            return raw
        job.ack()
        return None

    def _accept(self, delivery: Delivery, raw: Raw, no_ack: bool) -> Any:
        _tasks.note_revocation(delivery.job)
        tag = delivery.tag = raw["properties"]["delivery_tag"] = next(self._tags)
        raw["properties"]["delivery_info"]["redelivered"] = delivery.job.attempt > 1
        if no_ack:
            self._ack(delivery)
        else:
            self._unsettled[tag] = delivery
            if delivery.consumer is not None:
                delivery.consumer.tags.add(tag)
        return self.Message(raw, channel=self)

    def _ack(self, delivery: Delivery) -> None:
        delivery.job.ack()
        # A pushed reference has no name, and its parts belong to the enqueued one.
        if delivery.reference and not delivery.reference.is_shared and delivery.job.name:
            self._broker.parts.discard(delivery.reference)

    def _settle(self, tag: int, settle: Callable[[Delivery], None]) -> None:
        """An unknown tag is no error: its job has returned to its queue when its consumer left."""
        if (delivery := self._unsettled.pop(tag, None)) is None:
            return
        consumer = delivery.consumer
        if consumer is not None:
            if self._order != "round_robin" and len(consumer.tags) >= consumer.credit:
                consumer.expect()
            consumer.tags.discard(tag)
        settle(delivery)
        if consumer is not None and consumer in self._cancelled and not consumer.tags:
            self._leave(consumer)
        # Usually the settlement frees credit, and the next job wakes the event loop.
        for other in self._turns:
            if other.has_job or other.credit <= len(other.tags):
                self._wake()

    def _leave(self, consumer: Consumer) -> None:
        """Returns the consumer's unsettled jobs to the queue. They use no attempt."""
        self._cancelled.discard(consumer)
        self._turns = self._others(consumer)
        consumer.cancel()
        with contextlib.suppress(broky.ForkError):
            consumer.member.close(release=True)
        for tag in list(consumer.tags):
            self._unsettled.pop(tag, None)

    def _wake(self) -> None:
        """Makes the event loop poll the consumers again."""
        if self._turns:
            self.connection.poller.wake()

    def _room(self, no_ack: bool) -> int:
        return CREDIT_MAX if no_ack or not self._prefetch else self._prefetch - len(self._unsettled)


def _keep_checking(reference: weakref.ref[Channel]) -> None:
    """Ends with the channel."""
    maintained_at = time.monotonic()
    while (channel := reference()) is not None and not channel.closed:
        channel.check_consumers()
        if time.monotonic() - maintained_at > MAINTENANCE_SECONDS:
            channel._broker.maintain()
            maintained_at = time.monotonic()
        del channel  # or it could never be collected
        time.sleep(CHECK_SECONDS)
