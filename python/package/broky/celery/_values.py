"""The values of the backend. Celery repeats no call of a backend by default, so a failover must not fail one."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Any, TypeVar

import broky

RETRY_SECONDS = 30
"""Reads retry for as long as the client retries a write."""
PAUSE_SECONDS = 0.1

T = TypeVar("T")


def patiently(read: Callable[..., T], *arguments: Any, **options: Any) -> T:
    """Repeats a read of the client while its error is transient."""
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            return read(*arguments, **options)
        except broky.Error as error:
            if not error.retryable or time.monotonic() >= deadline:
                raise
        time.sleep(PAUSE_SECONDS)


def replace(client: broky.Client, old: broky.Message | None, key: str, payload: str | bytes, **options: Any) -> bool:
    """Stores a value, unless it has changed since `old` was read."""
    condition: dict[str, Any] = {"if_absent": True} if old is None else {"if_offset": old.offset}
    with contextlib.suppress(broky.ConditionFailedError):
        client.set_value(key, payload, **condition, **options)
        return True
    return False
