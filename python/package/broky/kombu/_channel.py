"""A channel: the calls of AMQP, its consumers, and the jobs that they have not settled.

The client extends the deadline of a delivered job until it is settled, so a long task runs once.
The prefetch count is the credit of each member, and also the limit of the whole channel.
"""

from __future__ import annotations

import collections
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

from . import _message, _tasks
from ._broker import Broker, log
from ._consumer import CHECK_SECONDS, Consumer, Request
from ._errors import not_found, translate, translated
from ._message import Raw
from ._routing import EXCHANGE_TYPES, Binding

if TYPE_CHECKING:
    from ._transport import Transport

CREDIT_MAX = 16_384
IDLE_SECONDS = 60
"""How long a temporary queue without `expires` lasts without consumers."""
IDLE_SECONDS_MAX = 49 * 86_400
REQUEUE_SECONDS = 1
EVENT_PAUSE_SECONDS = 10


@dataclass
class Delivery:
    job: broky.Job
    queue: str
    consumer: Consumer | None
    """`None` after `basic_get`."""


class Channel(virtual.Channel):
    connection: Transport
    supports_fanout = True

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._broker: Broker = connection.broker
        self._prefetch = 0
        self._turns: collections.deque[Consumer] = collections.deque()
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

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid()}"
        idle = None
        if options.get("exclusive") or options.get("auto_delete"):
            expires_ms = (options.get("arguments") or {}).get("x-expires")
            idle = min(max(expires_ms / 1000, 1), IDLE_SECONDS_MAX) if expires_ms else IDLE_SECONDS
        is_private = idle is not None and (options.get("exclusive") or _tasks.is_mailbox(queue))
        with translated():
            counts = self._broker.counts(queue) if passive else self._broker.declare(queue, idle, is_private=is_private)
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
        with translated():
            self._broker.bind(self._binding(queue, exchange, routing_key))

    def queue_unbind(self, queue: str, exchange: str | None = None, routing_key: str = "", **_: Any) -> None:
        with translated():
            self._broker.unbind(self._binding(queue, exchange, routing_key))

    def basic_publish(self, message: Raw, exchange: str, routing_key: str | None, **_: Any) -> None:
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key or "")
        is_event = _tasks.is_event(message)
        if is_event and time.monotonic() < self._events_resume_at:
            return
        try:
            with translated():
                self._broker.publish(message, exchange, routing_key or "", self._get_message_priority(message))
        except RecoverableConnectionError as error:
            if not is_event:
                raise
            # Celery would retry a heartbeat inside its event loop, without an end, and ignore its signals meanwhile.
            log.warning("dropping the events for monitors for %d s: %s", EVENT_PAUSE_SECONDS, error)
            self._events_resume_at = time.monotonic() + EVENT_PAUSE_SECONDS

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self._prefetch = prefetch_count
        for consumer in self._turns:
            consumer.member.set_credit(self._credit(consumer.request.no_ack))
        self._wake()

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], object], consumer_tag: str, **_: Any
    ) -> None:
        self._join(Request(consumer_tag, queue, no_ack, callback))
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
                if message := self._accept(Delivery(job, queue, None), no_ack):
                    return message
        return None

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        for tag in [it for it in list(self._unsettled) if it <= delivery_tag] if multiple else [delivery_tag]:
            self._settle(tag, lambda delivery: delivery.job.ack())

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
        """Passes one message to the next consumer that has one, and returns that consumer's request."""
        for consumer in list(self._turns):
            self._turns.rotate(-1)
            request = consumer.request
            if consumer.is_paused and (request.no_ack or not self._is_full()):
                consumer = self._replace(consumer)
            while (request.no_ack or not self._is_full()) and (job := self._next_job(consumer)):
                if message := self._accept(Delivery(job, request.queue, consumer), request.no_ack):
                    request.callback(message)
                    return request
        return None

    def check_consumers(self) -> None:
        for consumer in self._turns.copy():
            if consumer.check() and (transport := self.connection):
                transport.poller.wake()

    def _next_job(self, consumer: Consumer) -> broky.Job | None:
        try:
            return consumer.next_job(self.connection.poller)
        except broky.Error as error:
            raise translate(error) from error

    def _join(self, request: Request) -> Consumer:
        with translated():
            consumer = Consumer(self._broker, request, self._credit(request.no_ack))
        self._turns.append(consumer)
        self._wake()
        return consumer

    def _replace(self, paused: Consumer) -> Consumer:
        consumer = self._join(paused.request)
        self._cancel(paused)
        # Without this wait, another queue would fill the channel each time.
        consumer.check(CHECK_SECONDS)
        return consumer

    def _cancel(self, consumer: Consumer) -> None:
        self._turns.remove(consumer)
        self._cancelled.add(consumer)
        consumer.pause()
        self._leave_if_settled(consumer)

    def _take(self, queue: str) -> broky.Job | None:
        # A settlement does not wait for the queue, so the take could overtake it.
        timeout = REQUEUE_SECONDS if queue in self._requeued else 0
        self._requeued.discard(queue)
        while True:
            try:
                return self._broker.client.take(self._broker.group(queue), timeout)
            except broky.GapError as error:
                log.error("the queue %r has lost messages: %s", queue, error.gap)

    def _accept(self, delivery: Delivery, no_ack: bool) -> Any:
        """The message of a job. Settles the job and returns `None` if the consumer must not get it."""
        job = delivery.job
        try:
            raw = _message.decode(job.payload)
        except ValueError as error:
            log.error("the job %s of the queue %r is now a dead letter: %s", job.id, delivery.queue, error)
            job.dead_letter(error=error)
            return None
        if not self._broker.is_routed_to(delivery.queue, job, raw):
            job.ack()
            return None
        _tasks.note_revocation(job)
        tag = raw["properties"]["delivery_tag"] = next(self._tags)
        raw["properties"]["delivery_info"]["redelivered"] = job.attempt > 1
        if no_ack:
            job.ack()
        else:
            self._unsettled[tag] = delivery
        return self.Message(raw, channel=self)

    def _settle(self, tag: int, settle: Callable[[Delivery], None]) -> None:
        """An unknown tag is no error: its job has returned to its queue when its consumer left."""
        was_full = self._is_full()
        if (delivery := self._unsettled.pop(tag, None)) is None:
            return
        settle(delivery)
        if delivery.consumer is not None and delivery.consumer in self._cancelled:
            self._leave_if_settled(delivery.consumer)
        if was_full:
            self._wake()

    def _leave_if_settled(self, consumer: Consumer) -> None:
        if all(delivery.consumer is not consumer for delivery in list(self._unsettled.values())):
            self._leave(consumer)

    def _leave(self, consumer: Consumer) -> None:
        """Returns the consumer's unsettled jobs to the queue. They use no attempt."""
        self._cancelled.discard(consumer)
        if consumer in self._turns:
            self._turns.remove(consumer)
        consumer.pause()
        with contextlib.suppress(broky.ForkError):
            consumer.member.close(release=True)
        for tag, delivery in list(self._unsettled.items()):
            if delivery.consumer is consumer:
                self._unsettled.pop(tag, None)

    def _wake(self) -> None:
        """Makes the event loop poll the consumers again."""
        if self._turns:
            self.connection.poller.wake()

    def _is_full(self) -> bool:
        return 0 < self._prefetch <= len(self._unsettled)

    def _credit(self, no_ack: bool) -> int:
        return CREDIT_MAX if no_ack or not self._prefetch else min(self._prefetch, CREDIT_MAX)

    def _binding(self, queue: str, exchange: str | None, routing_key: str | None) -> Binding:
        exchange = exchange or "amq.direct"
        kind = self.state.exchanges.get(exchange, {}).get("type", "direct")
        if kind not in EXCHANGE_TYPES:
            raise ChannelError(f"broky has no exchange of the type {kind!r}: use {', '.join(EXCHANGE_TYPES)}")
        return Binding(queue, exchange, kind, routing_key or "")


def _keep_checking(reference: weakref.ref[Channel]) -> None:
    """Ends with the channel."""
    while (channel := reference()) is not None and not channel.closed:
        channel.check_consumers()
        del channel  # or it could never be collected
        time.sleep(CHECK_SECONDS)
