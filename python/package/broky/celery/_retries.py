"""Decides how long a call waits for the cluster.

Celery repeats no call of a backend by default, and fails the task after any exception. So a task waits without a limit.
Other callers, such as a web request, get an error after `RETRY_SECONDS`.
"""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, TypeVar

from celery import current_task
from celery.exceptions import SoftTimeLimitExceeded

import broky

from ._errors import RareWarning

RETRY_SECONDS = 30.0
PAUSE_SECONDS_MIN = 0.05
PAUSE_SECONDS_MAX = 1.0

T = TypeVar("T")

_deadline = ContextVar("deadline", default=-math.inf)
_is_finishing = ContextVar("is_finishing", default=False)
_waiting = RareWarning("the result backend keeps waiting for the cluster: %s")


def until(deadline: float) -> contextlib.AbstractContextManager[None]:
    """In this block, calls retry at least until this monotonic time."""
    return _bound(_deadline, deadline)


def finishing(is_finishing: bool = True) -> contextlib.AbstractContextManager[None]:
    """In this block, a worker records the end of a run. Calls retry without a limit, also past a soft time limit."""
    return _bound(_is_finishing, is_finishing or _is_finishing.get())


def patiently(call: Callable[..., T], *arguments: Any, **options: Any) -> T:
    """Repeats a call while its error is transient."""
    began = time.monotonic()
    pause = 0.0
    while True:
        try:
            if pause:
                time.sleep(pause)
            return call(*arguments, **options)
        except SoftTimeLimitExceeded:
            if not _is_finishing.get():
                raise
        except Exception as error:
            if not is_transient(error):
                raise
            if time.monotonic() - began >= RETRY_SECONDS:
                if not _may_keep_waiting():
                    raise
                _waiting.log(error)
        pause = min(max(2 * pause, PAUSE_SECONDS_MIN), PAUSE_SECONDS_MAX)


def is_transient(error: BaseException | None) -> bool:
    """Whether the error, or its cause, ends when the cluster returns. A worker that waits for room may prevent that room."""
    while error is not None and not isinstance(error, broky.Error):
        error = error.__cause__
    return error is not None and error.retryable and error.code not in ("BACKLOG_FULL", "RETAINED_FULL")


def _may_keep_waiting() -> bool:
    if _is_requested("should_terminate"):
        return False
    if current_task and not current_task.request.called_directly:
        return not current_task.request.is_eager
    # A worker's main process must return to its loop to stop.
    return not _is_requested("should_stop") and (_is_finishing.get() or time.monotonic() < _deadline.get())


def _is_requested(shutdown: str) -> bool:
    exit_code = getattr(sys.modules.get("celery.worker.state"), shutdown, None)
    return exit_code is not None and exit_code is not False


@contextlib.contextmanager
def _bound(variable: ContextVar[T], value: T) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
