"""Lets a foreign event loop read subscriptions and members, without a thread for each."""

from __future__ import annotations

import selectors
import sys
import weakref
from typing import Any, TypeVar

from . import _native
from ._blocking import _Reader
from ._errors import ConfigError, GapError

T = TypeVar("T")


class Poller:
    """One file descriptor for any number of subscriptions and members of the blocking client. Not for Windows.

    Call `poll` for each reader until it returns `None`. Then watch `fileno`, or call `wait`. One thread uses a poller;
    other threads may call only `wake`.
    """

    def __init__(self) -> None:
        if sys.platform == "win32":
            raise ConfigError("a poller needs Linux or macOS: use threads or broky.aio")
        self._wakeups = _native.Wakeups()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wakeups.fileno(), selectors.EVENT_READ)
        # A waiting receive holds no item, so dropping it loses none.
        self._receives: weakref.WeakKeyDictionary[_Reader[Any], _native.Operation[Any]] = weakref.WeakKeyDictionary()
        self._is_woken = False

    def fileno(self) -> int:
        """The descriptor that becomes readable when a polled reader may have an item. Call `wait` to reset it."""
        return self._wakeups.fileno()

    def poll(self, reader: _Reader[T]) -> T | None:
        """Returns the reader's next message or job, or `None`. It never waits. It raises the errors of `receive`."""
        while True:
            try:
                return reader._native.take() or self._receive(reader)
            except GapError as error:
                reader._handle_gap(error)

    def wait(self, timeout: float | None = None) -> bool:
        """Waits until the descriptor is readable, and resets it. Returns false after `timeout` seconds."""
        if not self._selector.select(timeout):
            return False
        self._wakeups.take()
        self._is_woken = False
        return True

    def wake(self) -> None:
        """Makes the descriptor readable, for example after you have added a reader."""
        if not self._is_woken:
            self._is_woken = True
            self._wakeups.interrupt()

    def _receive(self, reader: _Reader[T]) -> T | None:
        waiting = self._receives.pop(reader, None)
        receive: _native.Operation[T] = waiting or reader._native.receive(None)
        # A new receive can yield once to other tasks, although its item has arrived.
        for _ in range(2):
            if (item := receive.poll(self._wakeups, 0)) is not NotImplemented:
                return item
        self._receives[reader] = receive
        return None
