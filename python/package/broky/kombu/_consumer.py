"""A consumer: one membership in the group of a queue.

The group sends jobs as far as the member's credit allows. But the channel may be full with the tasks of another queue, or
a task may block the event loop. A job would then miss its deadlines in the member's buffer, while other workers are idle.

So a thread of the channel *checks* each consumer at intervals. It takes a waiting job, which keeps that job alive. If the job is
still there at the next check, the consumer *pauses*: it returns its waiting jobs, and takes no more. When the channel has
room again, it replaces the consumer.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import broky

from ._broker import Broker, log

CHECK_SECONDS = 0.25
OUTAGE_SECONDS = 5
"""A failover is shorter, and is not logged."""


@dataclass(frozen=True)
class Request:
    """The arguments of `basic_consume`."""

    tag: str
    queue: str
    no_ack: bool
    callback: Callable[[Any], object]


class Consumer:
    def __init__(self, broker: Broker, request: Request, credit: int) -> None:
        self.request = request
        self.member = broker.client.group(broker.group(request.queue), credit=credit, keep_alive=True, on_gap=self._log_gap)
        self.is_paused = False
        # A temporary queue would end without its member.
        self._may_pause = not broker.is_temporary(request.queue)
        self._lock = threading.Lock()
        self._taken: broky.Job | broky.Error | None = None
        self._taken_at = 0.0
        self._is_cut_off = False

    def next_job(self, poller: broky.Poller) -> broky.Job | None:
        """Never waits. Raises the error that has ended the membership."""
        with self._lock:
            taken = self._taken
            self._taken = None
            if isinstance(taken, broky.Error):
                raise taken
            return None if self.is_paused else taken or poller.poll(self.member)

    def check(self, timeout: float = 0) -> bool:
        """Waits for a job until the timeout. Returns whether the event loop has to look at this consumer."""
        self._log_outage()
        with self._lock:
            is_stuck = isinstance(self._taken, broky.Job) and time.monotonic() - self._taken_at >= CHECK_SECONDS
            if is_stuck and self._may_pause:
                self._pause()
                return True
            if self._taken is not None or self.is_paused:
                return False
            try:
                self._taken = self.member.receive(timeout)
            except broky.ReceiveTimeoutError:
                return False
            except broky.Error as error:
                self._taken = error
            self._taken_at = time.monotonic()
            return True

    def pause(self) -> None:
        """Returns the waiting jobs. The member stays in its group until the delivered ones are settled."""
        # In the child of a fork, the member belongs to the parent, and the lock may be held for ever.
        with contextlib.suppress(broky.ForkError):
            self.member.drain()
            with self._lock:
                self._pause()

    def _pause(self) -> None:
        self.is_paused = True
        self.member.drain()
        if isinstance(self._taken, broky.Job):
            self._taken.postpone(0)
        self._taken = None

    def _log_gap(self, gap: broky.Gap) -> None:
        log.error("the queue %r has lost messages: %s", self.request.queue, gap)

    def _log_outage(self) -> None:
        outage = self.member.outage
        is_cut_off = outage is not None and outage.seconds > OUTAGE_SECONDS
        if outage is not None and is_cut_off and not self._is_cut_off:
            log.warning("no node serves the queue %r, and the consumer keeps trying: %s", self.request.queue, outage.error)
        self._is_cut_off = is_cut_off
