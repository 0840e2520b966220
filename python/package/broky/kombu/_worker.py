"""Keeps a Celery worker from beginning a task that its queue has taken back.

A worker prefetches tasks, and they wait in its timer, its rate limits and its pool. kombu cannot withdraw a message. So the signal
`task_received` gives each request a subclass that asks the membership at the last step in this process:

| pool | step |
|---|---|
| threads, gevent, eventlet | the pool accepts the task, in the thread that runs it |
| prefork, solo, others | the worker passes the task to the pool. With prefork, a process is free then |

A worker can also be cut off between the beginning of a task and the arrival of its early acknowledgement. It repeats that
acknowledgement when it returns, and the queue then recalls the task. So the next worker lets a redelivered task wait.
"""

from __future__ import annotations

import functools
import importlib
import sys
from datetime import datetime, timedelta, timezone
from typing import Any

from ._errors import log

STEPS = {"celery.worker.consumer.mingle": "Mingle", "celery.worker.consumer.gossip": "Gossip"}
QUEUEING_POOLS = {f"celery.concurrency.{name}" for name in ("thread", "gevent", "eventlet")}
DEFAULT_STRATEGY = "celery.worker.strategy:default"
"""Another strategy, such as one for batches, may run a task without its request. The queue could then recall a running task."""
RETURN_SECONDS_MAX = 10
"""How long a redelivered task waits for its previous worker, unless the queue's deadline is shorter."""


def prepare(driver_type: str) -> None:
    """Has an effect only in a worker, because no other process imports its steps."""
    for module, step in STEPS.items():
        if step_class := getattr(sys.modules.get(module), step, None):
            # Mingle and gossip run only with the transports on their lists.
            step_class.compatible_transports.add(driver_type)
            importlib.import_module("celery.signals").task_received.connect(_guard)


def is_task_handler(callback: object) -> bool:
    """Whether the callback of a consumer passes its messages to a worker's strategies."""
    handler = getattr(getattr(callback, "__self__", None), "on_message", None)
    return getattr(handler, "__module__", None) == "celery.worker.consumer.consumer"


def is_in_task() -> bool:
    """Whether a worker runs a task in this thread, or sends its callbacks."""
    state = sys.modules.get("celery._state")
    task = state.get_current_worker_task() if state else None
    return task is not None and not task.request.is_eager


def _guard(sender: Any, request: Any, **_: Any) -> None:
    delivery = getattr(getattr(request, "message", None), "broky_delivery", None)
    if delivery is None or not hasattr(request, "execute_using_pool") or request.task.Strategy != DEFAULT_STRATEGY:
        return
    request.__class__ = _guarded_class(request.__class__, sender)
    delivery.is_guarded = True
    if delivery.job.attempt > 1 and not request.task.acks_late:
        deadline = int(delivery.consumer.member.definition.options["ack_deadline_ms"]) / 1000
        now = datetime.now(timezone.utc)
        eta = now + timedelta(seconds=min(deadline, RETURN_SECONDS_MAX))
        if request.expires:
            # The wait must not make the task expire.
            eta = min(eta, now + (request.expires - now) / 2)
        request._eta = max(eta, request.eta or eta)


@functools.lru_cache(maxsize=1024)
def _guarded_class(base: Any, consumer: Any) -> Any:
    worker = consumer.controller
    has_queue = any(kind.__module__ in QUEUEING_POOLS for kind in type(consumer.pool).__mro__)

    class Request(base):
        __slots__ = ()

        def execute_using_pool(self, pool: Any, **options: Any) -> Any:
            if has_queue or _begin(self):
                return super().execute_using_pool(pool, **options)
            if worker.process_task == worker._process_task_sem:
                # A release calls the next request. A direct one would nest the calls for all lost tasks.
                consumer.call_soon(worker.semaphore.release)
            return None

        def on_accepted(self, pid: int, time_accepted: float) -> None:
            if has_queue and not _begin(self):
                # The pools end a task with these exceptions in silence.
                if consumer.pool.is_green:
                    raise importlib.import_module("greenlet").GreenletExit
                raise importlib.import_module("celery.exceptions").TaskRevokedError(self.id)
            super().on_accepted(pid, time_accepted)

        def acknowledge(self) -> None:
            # Celery leaves this to its event loop, which may be blocked for the whole task.
            if not self.acknowledged:
                self.message.broky_delivery.job.ack()
            super().acknowledge()

    return Request


def _begin(request: Any) -> bool:
    """Removes a lost task from the worker, without a result or an event."""
    message = request.message
    if message.channel.begin(message.broky_delivery):
        return True
    log.info("skipping the task %s[%s], which its queue has taken back", request.name, request.id)
    state = importlib.import_module("celery.worker.state")
    state.reserved_requests.discard(request)
    # The queue may have delivered the task to this worker again.
    if state.requests.get(request.id) is request:
        state.requests.pop(request.id, None)
    request.acknowledged = True
    return False
