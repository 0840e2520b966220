"""The exceptions of the backend, and its warnings."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator

from celery.exceptions import BackendError, BackendGetMetaError, BackendStoreError

import broky

WARNING_SECONDS = 60

log = logging.getLogger("broky.celery")


class ResultLostError(BackendGetMetaError, BackendStoreError):
    """The task has ended, but its result was evicted or did not fit. The text has the cause. Waiting does not help."""


class NoRoomError(broky.PushRejectedError):
    """A value is not stored: it exceeds the backend's limit, or the values are full and none can give way."""


class RareWarning:
    """A warning that each task could cause. It is logged at most once a minute."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._due = -math.inf

    def log(self, *arguments: object) -> None:
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + WARNING_SECONDS
            log.warning(self._text, *arguments)


def evicted_error(key: str) -> ResultLostError:
    return ResultLostError(f"broky: {key} was evicted because the values were full; raise --memory to keep more")


@contextlib.contextmanager
def translated(kind: Callable[[str], BackendError]) -> Iterator[None]:
    """Raises Celery's exception for one of broky."""
    try:
        yield
    except broky.ConfigError:
        raise
    except broky.Error as error:
        raise kind(f"broky: {error}") from error
