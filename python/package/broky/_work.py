"""The workers behind `Client.work`.

A worker takes a job only when a handler is free, so the group can still recall the spare one. The caller's thread or task joins the
group. Each of its waits ends after `POLL_SECONDS`, and it then checks the time limit and the reasons to stop.

A handler that continues after its time limit is *overdue*. Its job has failed, so it frees its place, and a stop does not wait for it.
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
from ._errors import ClosedError, Error, GapError, ReceiveTimeoutError, StuckHandlersError
from ._loop import wait
from ._native import Bell, Job, Member, Operation
from ._options import DataList
from ._process import log
from ._shared import BaseClient, refuse_async

POLL_SECONDS = 0.1
REJOIN_SECONDS = 0.5
LEAVE_SECONDS = 5
"""How long the last acks wait for a node. After that, their jobs run again."""
CONCURRENCY_MAX = 16_384
OVERDUE_MAX = 100
"""A worker stops when it has this many more overdue handlers than places. Only the end of its process can end them."""

Handler = Callable[[Job], object]


class Stop(Protocol):
    """An event of `threading`, `asyncio` or `multiprocessing`."""

    def is_set(self) -> bool: ...


class _Run:
    """One call of the handler."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.begun = time.monotonic()
        self.task: asyncio.Task[None] | None = None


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
        self.options = {**stated, "credit": concurrency, "keep_alive": True}
        self.stop = stop
        self.signals: list[int] = []
        self.member: Member | None = None
        self.join_at = 0.0
        self.has_joined = False
        self.has_ended = False
        self.failure: BaseException | None = None
        self.is_asked_to_stop = False
        self.follow_at = 0.0
        self.time_limit_ms = 0
        self.runs: dict[_Run, None] = {}  # the oldest first
        self.overdue: set[_Run] = set()
        self.mutex = threading.Lock()  # for `runs` and `overdue`

    def is_stopping(self) -> bool:
        if self.signals or self.client._is_draining or (self.stop is not None and self.stop.is_set()):
            self.is_asked_to_stop = True
        return self.is_asked_to_stop or self.has_ended or self.failure is not None

    def is_abandoned(self) -> bool:
        return len(self.signals) > 1

    def listening(self) -> contextlib.AbstractContextManager[None]:
        return _signals.listening(self.signals) if self.stop is None else contextlib.nullcontext()

    def join(self) -> Operation[Member]:
        return self.queue.join(self.patterns, self.options)

    def adopt(self, member: Member) -> None:
        self.member = member
        self.has_joined = True
        self._follow_options(member)

    def supervise(self) -> float:
        """Fails the runs that have reached their time limit. Returns the seconds until the next call."""
        if (member := self.member) is not None and time.monotonic() >= self.follow_at:
            self._follow_options(member)
        if not self.time_limit_ms:
            return POLL_SECONDS
        while True:
            with self.mutex:
                run = next(iter(self.runs), None)
                rest = self.time_limit_ms / 1000 - (time.monotonic() - run.begun if run else 0)
                if run is None or rest > 0:
                    return min(rest, POLL_SECONDS)
                del self.runs[run]
                if run.task is not None and run.task.done():
                    continue
                self.overdue.add(run)
            self._time_out(run)

    def _follow_options(self, member: Member) -> None:
        self.follow_at = time.monotonic() + POLL_SECONDS
        options = member.definition().options
        self.time_limit_ms = int(options.get("time_limit_ms", 0))
        # One spare job hides the time to the node. Under a rate, it would begin later than the group has planned.
        # In a fair group, it would take the turn of a later job.
        has_spare = not member.has_rate() and options.get("fair", "false") == "false"
        member.set_credit(self.concurrency + has_spare)

    def _time_out(self, run: _Run) -> None:
        job = run.job
        error = job._time_out(self.time_limit_ms)
        if run.task is not None:
            run.task.cancel(error)
        log.error("job %s of %r failed in attempt %d: %s", job.name or job.id, self.group, job.attempt, error)
        if (count := len(self.overdue)) >= self.concurrency + OVERDUE_MAX and self.failure is None:
            self.failure = StuckHandlersError(f"{count} handlers of {self.group!r} continue after their time limit: restart the process")
            log.critical("the worker stops: %s", self.failure)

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
            if isinstance(error, ClosedError) and self.has_joined:
                # The member stays for its `close`, which waits until the node has the last acks.
                self.has_ended = True
                return
            if error.retryable:
                log.warning("the worker of %r joins again: %s", self.group, error)
                self.join_at = time.monotonic() + REJOIN_SECONDS
            else:
                self.failure = error
            self.member = None

    def drain(self) -> None:
        if (member := self.member) is not None:
            member.drain()

    def waits_for_leave(self) -> Iterator[Operation[Job]]:
        """The waits until the drained member has left. It gets no job, so each of them ends with an error."""
        deadline = time.monotonic() + LEAVE_SECONDS
        while (member := self.member) is not None and not (self.has_ended or self.is_abandoned()) and time.monotonic() < deadline:
            yield member.receive(POLL_SECONDS)

    def log_failure(self, job: Job, error: BaseException) -> None:
        log.error("job %s of %r failed in attempt %d", job.name or job.id, self.group, job.attempt, exc_info=error)


class ThreadWorker(_Worker):
    """Runs the handler in threads. They are daemons, so that a handler that hangs cannot block the exit.

    The idle threads take turns at reading the member. The reader of a job passes the member on, and calls the handler itself. So a
    job wakes only one Python thread before its handler begins.
    """

    def run(self) -> None:
        self.turn: queue.Queue[Member | None] = queue.Queue()  # has the member while no thread reads it; `None` ends a thread
        self.threads = 0
        self.context = contextvars.copy_context()
        self.bell = Bell()
        with self.listening():
            try:
                while not self.is_stopping():
                    with self.surviving():
                        self._step()
                self._finish()
            finally:
                with self.mutex:
                    self.has_ended = True
                    for _ in range(self.threads):
                        self.turn.put(None)
                if (member := self.member) is not None:
                    member.close(True).wait()
        if self.failure is not None:
            raise self.failure

    def _step(self) -> None:
        if self.member is None and time.monotonic() >= self.join_at:
            self.adopt(self.join().wait())
            self.turn.put(self.member)
        seconds = self.supervise()
        self._ensure_reader()
        self.bell.sleep(seconds).wait()

    def _finish(self) -> None:
        self.drain()
        while self.runs and not self.is_abandoned():
            self.bell.sleep(self.supervise()).wait()
        for leaving in self.waits_for_leave():
            with self.surviving():
                leaving.wait()

    def _ensure_reader(self) -> None:
        """Starts a thread when a place is free, and no thread is idle."""
        with self.mutex:
            if len(self.runs) == self.concurrency or self.threads > len(self.runs) + len(self.overdue) or self.has_ended:
                return
            self.threads += 1
        try:
            # Unlike broky's other threads, these block no signal: a handler's subprocess would inherit the mask.
            threading.Thread(target=self.context.copy().run, args=(self._serve,), name="broky-worker", daemon=True).start()
        except RuntimeError as error:
            self.failure = error

    def _serve(self) -> None:
        try:
            while not self.is_stopping() and (member := self.turn.get()) is not None:
                if (job := self._read(member)) is not None and not self._run_in_time(job):
                    return
                del job  # it keeps the memory of its whole delivery
        except BaseException as error:  # noqa: BLE001
            self.failure = error
        finally:
            self.bell.ring()

    def _read(self, member: Member) -> Job | None:
        """Waits for a job, and passes the member on. A member that has ended gets no further turn."""
        try:
            return None if self.is_stopping() else member.take() or member.receive(None).wait()
        except Error:
            with self.surviving():
                raise
            return None
        finally:
            if self.member is member:
                self.turn.put(member)

    def _run_in_time(self, job: Job) -> bool:
        """Returns false after an overdue run, because another thread has the place of this one."""
        with self.mutex:
            run = _Run(job)
            self.runs[run] = None
        try:
            # A stop after this check finds the run, and waits for it.
            if self.accepts(job):
                self._ensure_reader()
                with job:
                    refuse_async("the handler", self.handler(job))
        except (SystemExit, KeyboardInterrupt) as error:
            self.failure = error
        except BaseException as error:  # noqa: BLE001
            self.log_failure(job, error)
        finally:
            with self.mutex:
                self.runs.pop(run, None)
                if is_overdue := run in self.overdue:
                    self.overdue.remove(run)
                    self.threads -= 1
        return not is_overdue


class TaskWorker(_Worker):
    """Runs the handler in tasks."""

    async def run(self) -> None:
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
        seconds = self.supervise()
        if len(self.runs) == self.concurrency:
            await self._wait_for_handler(seconds)
        elif self.member is None and time.monotonic() < self.join_at:
            await asyncio.sleep(seconds)
        elif self.member is None:
            self.adopt(await wait(self.join()))
        else:
            job: Job | None = self.member.take() or await wait(self.member.receive(seconds))
            while job is not None and self.accepts(job):
                self._start(_Run(job))
                job = self.member.take() if len(self.runs) < self.concurrency else None
            await asyncio.sleep(0)  # the handlers begin before the next wait is prepared

    def _start(self, run: _Run) -> None:
        def end(_: object) -> None:
            self.runs.pop(run, None)
            self.overdue.discard(run)
            # A task that is cancelled before its first step would drop its job, and so use an attempt.
            run.job.postpone(0)

        self.runs[run] = None
        run.task = asyncio.create_task(self._handle(run))
        run.task.add_done_callback(end)

    def _tasks(self) -> list[asyncio.Task[None]]:
        return [run.task for run in self.runs if run.task is not None]

    async def _finish(self) -> None:
        self.drain()
        while self.runs and not self.is_abandoned():
            await self._wait_for_handler(self.supervise())
        for leaving in self.waits_for_leave():
            with self.surviving():
                await wait(leaving)

    async def _release(self) -> None:
        """Cancels the handlers, and waits for their cleanup. The member leaves after that, or when that wait is cancelled."""
        self.is_cancelling = True
        self.drain()
        for task in self._tasks():
            task.cancel()
        try:
            if self.runs:
                await asyncio.wait(self._tasks(), timeout=LEAVE_SECONDS)
        finally:
            closing = self.member and self.member.close(True)
        if closing:
            await wait(closing)

    async def _wait_for_handler(self, seconds: float) -> None:
        if self.runs:
            await asyncio.wait(self._tasks(), timeout=seconds, return_when=asyncio.FIRST_COMPLETED)

    async def _handle(self, run: _Run) -> None:
        run.begun = time.monotonic()  # an earlier handler may have blocked the loop
        job = run.job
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
            if self.is_cancelling or job.timed_out:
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
