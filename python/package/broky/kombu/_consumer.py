"""A consumer: one membership in the group of a queue.

The group sends jobs as far as the member's credit allows. But the channel may be full with the tasks of another queue, or
a task may block the event loop. A job would then miss its deadlines in the member's buffer, while other workers are idle.

So a thread of the channel *checks* each consumer at intervals. It takes a waiting job, which keeps that job alive. If the job is
still there at the next check, the consumer *pauses*: it grants no credit, and returns each job that still arrives. It resumes
when the channel has room again.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import broky

from ._broker import Broker
from ._errors import log

CHECK_SECONDS = 0.25
ARRIVAL_SECONDS = 0.1
"""A queue with waiting jobs answers new credit within this time."""
OUTAGE_SECONDS = 5
"""A failover is shorter, and is not logged."""
CREDIT_MAX = 16_384
ROOM_MAX = 64
"""The limit for unused credit. A paused consumer can only use it up, by returning as many jobs."""
RATE_ROOM_MAX = 4
"""The same for a queue with a rate, which also counts the returned jobs."""


@dataclass(frozen=True)
class Request:
    """The arguments of `basic_consume`."""

    tag: str
    queue: str
    no_ack: bool
    callback: Callable[[Any], object]


class Consumer:
    def __init__(self, broker: Broker, request: Request, room: int) -> None:
        self.request = request
        self.tags: set[int] = set()
        """The unsettled deliveries."""
        self.credit = min(max(room, 1), ROOM_MAX)
        """0 while the consumer pauses."""
        self.member = broker.join(request.queue, self.credit, self._log_gap)
        self.expected_until = 0.0
        """Until this time, the other queues of the channel wait for a job that may be on its way to this consumer."""
        self._is_shared = not broker.is_temporary(request.queue)
        self._room_max = ROOM_MAX if self._is_shared else CREDIT_MAX
        self._lock = threading.Lock()
        self._taken: broky.Job | broky.Error | None = None
        self._taken_at = 0.0
        self._is_cut_off = False
        self._is_cancelled = False
        if self._is_shared:
            self.member._native.use_reservations()

    @property
    def has_job(self) -> bool:
        return self._taken is not None

    def expect(self) -> None:
        self.expected_until = time.monotonic() + ARRIVAL_SECONDS

    def watch(self, poller: broky.Poller) -> None:
        """Takes a job that has arrived. Without one, the next arrival wakes the poller."""
        with self._lock:
            if self._taken is None and self.credit:
                self._taken = poller.poll(self.member)
                self._taken_at = time.monotonic()

    def next_job(self, room: int, *, may_wait: bool) -> broky.Job | None:
        """Asks the queue to fill the channel's room. Raises the error that has ended the membership."""
        with self._lock:
            credit = min(len(self.tags) + min(room, self._room_max), CREDIT_MAX)
            if credit != self.credit:
                if not self.credit:
                    self.expect()
                self.credit = credit
                self.member.set_credit(credit)
            if may_wait and self._taken is None and (seconds := self.expected_until - time.monotonic()) > 0:
                self._take(seconds)
            taken = self._taken
            self._taken = None
        if isinstance(taken, broky.Error):
            raise taken
        return taken

    def check(self) -> bool:
        """Returns whether the event loop has to look at this consumer."""
        self._log_outage()
        if self._is_shared:
            self._room_max = RATE_ROOM_MAX if self.member._native.has_rate() else ROOM_MAX
        with self._lock:
            if self._taken is None:
                self._take(0)
            elif self._is_shared and time.monotonic() - self._taken_at >= CHECK_SECONDS:
                self.credit = 0
                self.member._native.stop_credit()
            has_news = self._taken is not None
        end = time.monotonic() + CHECK_SECONDS
        while self._return_job() and time.monotonic() < end:
            pass
        return has_news

    def cancel(self) -> None:
        """Returns the jobs that are not begun. The member stays in its group until the others are settled."""
        # In the child of a fork, the member belongs to the parent, and the lock may be held for ever.
        with contextlib.suppress(broky.ForkError):
            self.member.drain()
            with self._lock:
                self._is_cancelled = True
                self.credit = 0
            self._return_job()

    def _return_job(self) -> bool:
        """Returns one job of a paused consumer to its queue."""
        with self._lock:
            if self.credit or not isinstance(self._taken, broky.Job):
                return False
            self._taken.postpone(0)
            self._taken = None
            self._take(ARRIVAL_SECONDS / 4)
            return True

    def _take(self, timeout: float) -> None:
        try:
            self._taken = None if self._is_cancelled else self.member.receive(timeout)
        except broky.ReceiveTimeoutError:
            return
        except broky.Error as error:
            self._taken = error
        self._taken_at = time.monotonic()

    def _log_gap(self, gap: broky.Gap) -> None:
        log.error("the queue %r has lost messages: %s", self.request.queue, gap)

    def _log_outage(self) -> None:
        outage = self.member.outage
        is_cut_off = outage is not None and outage.seconds > OUTAGE_SECONDS
        if outage is not None and is_cut_off and not self._is_cut_off:
            log.warning("no node serves the queue %r, and the consumer keeps trying: %s", self.request.queue,
                        outage.error or "no answer")
        self._is_cut_off = is_cut_off
