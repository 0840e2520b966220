"""Observes whether a group's coordinator has stalled. Some promises hold only while it runs, and a busy host can stall it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def watch_stalls(ask: Callable[[], object]) -> Iterator[Callable[[], float]]:
    """Yields a function that returns an upper bound for the longest stall so far, in seconds. `ask` needs the coordinator's answer."""
    ended = threading.Event()
    longest = 0.0
    ran_after = time.monotonic()

    def bound() -> float:
        return max(time.monotonic() - ran_after, longest)

    def watch() -> None:
        nonlocal longest, ran_after
        while not ended.wait(0.1):
            asked_at = time.monotonic()
            if ask():
                longest = bound()
                ran_after = asked_at

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield bound
    finally:
        ended.set()
