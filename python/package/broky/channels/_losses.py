"""Reports dropped messages and ended memberships. A line for each one would flood the log."""

from __future__ import annotations

import logging
import threading
import time

log = logging.getLogger("broky.channels")

GATHER_SECONDS = 3.0
"""The time from a loss to its report, at least."""
REPORT_SECONDS = 60.0
"""The time between two reports, at least."""

FULL = "messages dropped because their channel was full"
EXPIRED = "messages expired before a consumer received them"
UNREADABLE = "messages dropped because they are no commands of this layer"
LEFT = "group memberships ended by group_expiry"


class Losses:
    """Counts losses by their cause. Any thread may call it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector can call `report`
        self._counts: dict[str, tuple[int, str]] = {}
        self._due = 0.0

    def add(self, cause: str, place: str, count: int = 1) -> None:
        with self._lock:
            if not self._counts:
                self._due = max(self._due, time.monotonic() + GATHER_SECONDS)
            self._counts[cause] = (self._counts.get(cause, (0, ""))[0] + count, place)

    def add_and_report(self, cause: str, place: str) -> None:
        """For a process without a thread that reports later. Only the time between two reports delays the report."""
        with self._lock:
            # A report at the exit is not enough, because a forked worker ends without it.
            if not self._counts and (seconds := self._due - time.monotonic()) > 0:
                timer = threading.Timer(seconds, self.report_if_due)
                timer.daemon = True
                timer.start()
            self._counts[cause] = (self._counts.get(cause, (0, ""))[0] + 1, place)
        self.report_if_due()

    def report_if_due(self) -> None:
        if self._counts and time.monotonic() >= self._due:
            self.report()

    def report(self) -> None:
        with self._lock:
            counts, self._counts = self._counts, {}
            if counts:
                self._due = time.monotonic() + REPORT_SECONDS
        for cause, (count, place) in counts.items():
            log.warning("%s: %d, the last one in %s", cause, count, place)
