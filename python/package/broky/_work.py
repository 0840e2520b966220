"""The workers behind `Client.work`.

The caller's thread or task is the only reader of the member. It takes a job only when a handler is free, so the group can still
recall the spare one. Each of its waits ends after `POLL_SECONDS`, and it then checks the reasons to stop.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import queue
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Callable, Protocol

from . import _signals
from ._errors import ClosedError, Error, GapError, ReceiveTimeoutError
from ._loop import wait
from ._native import Job, Member, Operation
from ._options import DataList
from ._process import log
from ._shared import BaseClient, named, refuse_async

POLL_SECONDS = 0.1
REJOIN_SECONDS = 0.5
LEAVE_SECONDS = 5
"""How long the last acks wait for a node. After that, their jobs run again."""
CONCURRENCY_MAX = 16_384

Handler = Callable[[Job], object]


class Stop(Protocol):
    """An event of `threading`, `asyncio` or `multiprocessing`."""

    def is_set(self) -> bool: ...


class _Worker:
    """The decisions that both workers share."""

    def __init__(
        self,
        client: BaseClient,
        group: str,
        handler: Handler,
        concurrency: int,
        patterns: DataList,
        stop: Stop | None,
        options: Mapping[str, object],
    ) -> None:
        _check(handler, concurrency, stop, options)
        self.client = client
        self.group = group
        self.queue = client._native.queue(group)
        self.handler = handler
        self.concurrency = concurrency
        # Each join reads the patterns and partitions again.
        self.patterns: DataList = list(patterns) if isinstance(patterns, Iterator) else patterns
        stated = {name: list(value) if isinstance(value, Iterator) else value for name, value in options.items()}
        self.options = {**named(stated, is_member=True), "credit": concurrency, "keep_alive": True}
        self.stop = stop
        self.signals: list[int] = []
        self.member: Member | None = None
        self.join_at = 0.0
        self.has_joined = False
        self.has_ended = False
        self.failure: BaseException | None = None

    def is_stopping(self) -> bool:
        is_asked = self.signals or self.client._is_draining or (self.stop is not None and self.stop.is_set())
        return bool(is_asked or self.has_ended or self.failure is not None)

    def is_abandoned(self) -> bool:
        return len(self.signals) > 1

    def listening(self) -> contextlib.AbstractContextManager[None]:
        return _signals.listening(self.signals) if self.stop is None else contextlib.nullcontext()

    def join(self) -> Operation[Member]:
        return self.queue.join(self.patterns, self.options)

    def receive(self, member: Member) -> Operation[Job]:
        # One spare job hides the time to the node. Under a rate, it would begin later than the group has planned.
        member.set_credit(self.concurrency + (not member.has_rate()))
        return member.receive(POLL_SECONDS)

    def accepts(self, job: Job) -> bool:
        """Returns a job that has arrived after the stop."""
        if self.is_stopping():
            job.postpone(0)
            return False
        return True

    @contextlib.contextmanager
    def surviving(self) -> Iterator[None]:
        """Handles the errors of a join or a receive."""
        try:
            yield
        except ReceiveTimeoutError:
            pass
        except GapError as error:
            log.warning("the group %r has lost jobs: %s", self.group, error)
        except Error as error:
            self.has_joined |= self.member is not None
            if isinstance(error, ClosedError) and self.has_joined:
                # The member stays for its `close`, which waits until the node has the last acks.
                self.has_ended = True
                return
            self.member = None
            if error.retryable:
                log.warning("the worker of %r joins again: %s", self.group, error)
                self.join_at = time.monotonic() + REJOIN_SECONDS
            else:
                self.failure = error

    def drain(self) -> None:
        if self.member is not None:
            self.member.drain()

    def waits_for_leave(self) -> Iterator[Operation[Job]]:
        """The waits until the drained member has left. It gets no job, so each of them ends with an error."""
        deadline = time.monotonic() + LEAVE_SECONDS
        while self.member is not None and not (self.has_ended or self.is_abandoned()) and time.monotonic() < deadline:
            yield self.member.receive(POLL_SECONDS)

    def log_failure(self, job: Job, error: BaseException) -> None:
        log.error("job %s of %r failed in attempt %d", job.name or job.id, self.group, job.attempt, exc_info=error)


class ThreadWorker(_Worker):
    """Runs the handler in threads. They are daemons, so that a handler that hangs cannot block the exit."""

    def run(self) -> None:
        self.jobs: queue.Queue[Job | None] = queue.Queue()
        self.finished: queue.Queue[None] = queue.Queue()
        self.threads = self.running = 0
        with self.listening():
            try:
                while not self.is_stopping():
                    with self.surviving():
                        self._step()
                self._finish()
            finally:
                for _ in range(self.threads):
                    self.jobs.put(None)
                if self.member is not None:
                    self.member.close(True).wait()
        if self.failure is not None:
            raise self.failure

    def _step(self) -> None:
        if self.running == self.concurrency or not self.finished.empty():
            self._wait_for_handler()
        elif self.member is None and time.monotonic() < self.join_at:
            time.sleep(POLL_SECONDS)
        elif self.member is None:
            self.member = self.join().wait()
        elif self.accepts(job := self.receive(self.member).wait()):
            if self.threads == self.running:
                # Unlike broky's other threads, these block no signal: a handler's subprocess would inherit the mask.
                context = contextvars.copy_context()
                threading.Thread(target=context.run, args=(self._serve,), name="broky-worker", daemon=True).start()
                self.threads += 1
            self.running += 1
            self.jobs.put(job)

    def _finish(self) -> None:
        self.drain()
        while self.running and not self.is_abandoned():
            self._wait_for_handler()
        for leaving in self.waits_for_leave():
            with self.surviving():
                leaving.wait()

    def _wait_for_handler(self) -> None:
        with contextlib.suppress(queue.Empty):
            self.finished.get(timeout=POLL_SECONDS)
            self.running -= 1

    def _serve(self) -> None:
        while (job := self.jobs.get()) is not None:
            try:
                with job:
                    refuse_async("the handler", self.handler(job))
            except (SystemExit, KeyboardInterrupt) as error:
                self.failure = error
            except BaseException as error:  # noqa: BLE001
                self.log_failure(job, error)
            finally:
                del job  # it keeps its client open
                self.finished.put(None)


class TaskWorker(_Worker):
    """Runs the handler in tasks."""

    async def run(self) -> None:
        self.tasks: set[asyncio.Task[None]] = set()
        self.is_cancelling = False
        with self.listening():
            try:
                while not self.is_stopping():
                    with self.surviving():
                        await self._step()
                await self._finish()
            finally:
                await self._release()
        if self.failure is not None:
            raise self.failure

    async def _step(self) -> None:
        if len(self.tasks) == self.concurrency:
            await self._wait_for_handler()
        elif self.member is None and time.monotonic() < self.join_at:
            await asyncio.sleep(POLL_SECONDS)
        elif self.member is None:
            self.member = await wait(self.join())
        elif self.accepts(job := await wait(self.receive(self.member))):
            task = asyncio.create_task(self._handle(job))
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)
            # A task that is cancelled before its first step would drop its job, and so use an attempt.
            task.add_done_callback(lambda _: job.postpone(0))

    async def _finish(self) -> None:
        self.drain()
        while self.tasks and not self.is_abandoned():
            await self._wait_for_handler()
        for leaving in self.waits_for_leave():
            with self.surviving():
                await wait(leaving)

    async def _release(self) -> None:
        """Cancels the handlers, and waits for their cleanup. The member leaves after that, or when that wait is cancelled."""
        self.is_cancelling = True
        self.drain()
        for task in self.tasks:
            task.cancel()
        try:
            if self.tasks:
                await asyncio.wait(self.tasks, timeout=LEAVE_SECONDS)
        finally:
            closing = self.member and self.member.close(True)
        if closing:
            await wait(closing)

    async def _wait_for_handler(self) -> None:
        await asyncio.wait(self.tasks, timeout=POLL_SECONDS, return_when=asyncio.FIRST_COMPLETED)

    async def _handle(self, job: Job) -> None:
        try:
            with job:
                await self._call(job)
        except Exception as error:  # noqa: BLE001
            self.log_failure(job, error)

    async def _call(self, job: Job) -> None:
        try:
            if inspect.isawaitable(result := self.handler(job)):
                await result
        except asyncio.CancelledError as error:
            # When the loop cancels all tasks, the worker notices that within this turn.
            await asyncio.sleep(0)
            if self.is_cancelling:
                raise
            raise RuntimeError("the handler was cancelled") from error


def _check(handler: Handler, concurrency: int, stop: Stop | None, options: Mapping[str, object]) -> None:
    if not callable(handler):
        raise TypeError(f"handler must be callable, not {type(handler).__name__}")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError("handler must not be a generator function: its code would never run")
    if not isinstance(concurrency, int) or isinstance(concurrency, bool):
        raise TypeError(f"concurrency must be int, not {type(concurrency).__name__}")
    if not 1 <= concurrency <= CONCURRENCY_MAX:
        raise ValueError(f"concurrency must be 1 to {CONCURRENCY_MAX}, not {concurrency}")
    if stop is not None and not callable(getattr(stop, "is_set", None)):
        raise TypeError(f"stop must be an event, not {type(stop).__name__}")
    for name in options.keys() & {"credit", "keep_alive"}:
        raise TypeError(f"unexpected keyword argument {name!r}: a worker sets it by itself")
