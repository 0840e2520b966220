"""The calls of both clients for job queues."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from ._errors import EnqueueError, Error
from ._loop import wait
from ._native import Job
from ._options import Data, DataList, EnqueueOptions, GroupOptions, NewJob, Seconds, WorkOptions
from ._shared import BaseClient, refuse_async
from ._types import Cancellation, Enqueued, GroupChange, JobCounts, JobInfo
from ._work import Handler, Stop, TaskWorker, ThreadWorker

if TYPE_CHECKING:
    from typing_extensions import Unpack


class QueueCalls(BaseClient):
    """The part of the blocking client."""

    def enqueue(self, queue: str, payload: Data, **options: Unpack[EnqueueOptions]) -> Enqueued:
        """Gives a job to one group, and waits until the group has committed it. No subscription gets it.

        The client retries for `connect_timeout`, at most 60 s, and the job is stored once. Raises `NoQueueError`,
        `QueueFullError`, another `EnqueueRejectedError`, or `EnqueueUnknownError`.
        """
        return self._native.queue(queue).enqueue(payload, options).wait()

    def enqueue_many(self, queue: str, jobs: Iterable[NewJob], **options: Unpack[EnqueueOptions]) -> list[Enqueued]:
        """Enqueues jobs in their order, in few requests. Each is a payload, or a pair of a payload and its own options.

        When a job fails, the others are still enqueued. The call then raises the first error, which has all `outcomes`.
        """
        return _checked(self._native.queue(queue).enqueue_many(_paired(jobs, options)).wait())

    def work(
        self,
        queue: str,
        handler: Handler,
        concurrency: int = 1,
        *,
        patterns: DataList = (),
        stop: Stop | None = None,
        **options: Unpack[WorkOptions],
    ) -> None:
        """Runs `handler(job)` for the jobs of a queue, in up to `concurrency` threads. Creates the queue if it is missing.

        A return acks the job, and an exception is logged and nacks it, unless the handler has settled it. The worker
        extends the deadlines, and joins again after a loss of its group. It raises only when that cannot help.

        The call returns after the running jobs: when the event `stop` is set, or after `drain` or `close`. Without `stop`,
        on the main thread, SIGTERM and Ctrl-C do the same. A second signal returns the running jobs to the group.
        """
        refuse_async("the handler", handler)
        ThreadWorker(self, queue, handler, concurrency, patterns, stop, options).run()

    def take(self, queue: str, timeout: Seconds | None = 0) -> Job | None:
        """Takes the next job of a group without joining it. Returns `None` after the timeout; `None` waits without a limit.

        Settle the job like that of a member, before the client closes. Raises `GapError` once when the group has lost jobs.
        """
        return self._native.queue(queue).take(timeout).wait()

    def job(self, queue: str, name: str) -> JobInfo | None:
        """Returns the latest job with this name, or `None`. A done job is known only within its window."""
        return self._native.queue(queue).job(name).wait()

    def cancel(self, queue: str, name: str) -> Cancellation:
        """Cancels the job with this name, and ends its schedule. The result is true if no worker ever begins the job."""
        return self._native.queue(queue).cancel(name).wait()

    def job_counts(self, queue: str, *, stale: bool = False) -> JobCounts:
        """Counts the jobs of a group. With `stale`, the counts may miss the newest pushes."""
        return self._native.queue(queue).counts(stale).wait()

    def create_queue(self, queue: str, patterns: DataList = (), **options: Unpack[GroupOptions]) -> GroupChange:
        """Like `create_group`, with the defaults of a job queue. Repeating the call changes nothing.

        Its pattern is its name, it rejects jobs when it is full, and it gives a job 20 attempts in about eight hours.
        """
        return self._native.queue(queue).create(patterns, options).wait()

    def delete_group(self, group: str) -> int | None:
        """Deletes a group without members. Returns the number of jobs that it had, or `None` if it does not exist."""
        return self._native.queue(group).delete().wait()


class AsyncQueueCalls(BaseClient):
    """The part of the asyncio client."""

    async def enqueue(self, queue: str, payload: Data, **options: Unpack[EnqueueOptions]) -> Enqueued:
        """Gives a job to one group, and waits for the commit. After a cancellation, the group may still have the job."""
        return await wait(self._native.queue(queue).enqueue(payload, options))

    async def enqueue_many(self, queue: str, jobs: Iterable[NewJob], **options: Unpack[EnqueueOptions]) -> list[Enqueued]:
        """Enqueues jobs in their order, in few requests. Raises the first error, which has all `outcomes`."""
        return _checked(await wait(self._native.queue(queue).enqueue_many(_paired(jobs, options))))

    async def work(
        self,
        queue: str,
        handler: Handler,
        concurrency: int = 1,
        *,
        patterns: DataList = (),
        stop: Stop | None = None,
        **options: Unpack[WorkOptions],
    ) -> None:
        """Awaits `handler(job)` for the jobs of a queue, in up to `concurrency` tasks. Creates the queue if it is missing.

        A cancellation of the call, or a second signal, cancels the handlers. Their jobs use no attempt.
        """
        await TaskWorker(self, queue, handler, concurrency, patterns, stop, options).run()

    async def take(self, queue: str, timeout: Seconds | None = 0) -> Job | None:
        """Takes the next job of a group without joining it. After a cancellation, a job may wait for its deadline."""
        return await wait(self._native.queue(queue).take(timeout))

    async def job(self, queue: str, name: str) -> JobInfo | None:
        """Returns the latest job with this name, or `None`. A done job is known only within its window."""
        return await wait(self._native.queue(queue).job(name))

    async def cancel(self, queue: str, name: str) -> Cancellation:
        """Cancels the job with this name, and ends its schedule. The result is true if no worker ever begins the job."""
        return await wait(self._native.queue(queue).cancel(name))

    async def job_counts(self, queue: str, *, stale: bool = False) -> JobCounts:
        """Counts the jobs of a group. With `stale`, the counts may miss the newest pushes."""
        return await wait(self._native.queue(queue).counts(stale))

    async def create_queue(self, queue: str, patterns: DataList = (), **options: Unpack[GroupOptions]) -> GroupChange:
        """Like `create_group`, with the defaults of a job queue. Repeating the call changes nothing."""
        return await wait(self._native.queue(queue).create(patterns, options))

    async def delete_group(self, group: str) -> int | None:
        """Deletes a group without members. Returns the number of jobs that it had, or `None` if it does not exist."""
        return await wait(self._native.queue(group).delete())


def _paired(jobs: Iterable[NewJob], common: Mapping[str, object]) -> list[tuple[Data, dict[str, object]]]:
    """Each payload with all its options."""
    if isinstance(jobs, (str, bytes, bytearray, memoryview, Mapping)):
        raise TypeError(f"jobs must be a list of payloads, not {type(jobs).__name__}")
    shared = dict(common)
    pairs = []
    for job in jobs:
        if not isinstance(job, tuple):
            pairs.append((job, shared))
        elif len(job) == 2 and isinstance(job[1], Mapping):
            pairs.append((job[0], {**shared, **job[1]}))
        else:
            raise TypeError("each job must be a payload, or a pair of a payload and a dict of options")
    return pairs


def _checked(outcomes: list[Enqueued | Error]) -> list[Enqueued]:
    enqueued = []
    for outcome in outcomes:
        if isinstance(outcome, EnqueueError):
            outcome.outcomes = outcomes
        if isinstance(outcome, Error):
            raise outcome
        enqueued.append(outcome)
    return enqueued
