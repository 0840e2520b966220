"""Lets greenlets wait for operations of the native module. That module calls `wait` once a program has imported gevent.

Each hub watches one pipe, as each event loop does in `_loop`.
"""

from __future__ import annotations

import importlib
import itertools
import os
import weakref
from typing import Any

from . import _native, _platform

# No public function finds a hub without creating one.
gevent, event, hubs = map(importlib.import_module, ("gevent", "gevent.event", "gevent._hub_local"))
TIMER_SECONDS = 3600
"""A hub without a timer would take a waiting program for a deadlock."""


class _Waiters:
    """The waiting greenlets of one hub, in one process."""

    def __init__(self, hub: Any) -> None:
        self.process = os.getpid()
        self.wakeups = _native.Wakeups()
        self.ids = itertools.count()
        self.events: dict[int, Any] = {}
        self.watcher = hub.loop.io(self.wakeups.fileno(), 1, ref=False)
        self.watcher.start(self.wake)

    def wake(self) -> None:
        is_inherited = self.process != os.getpid()
        if is_inherited:
            self.watcher.stop()
        for waiter in self.events.keys() & (self.events if is_inherited else self.wakeups.take()):
            self.events[waiter].set()


_WAITERS: weakref.WeakKeyDictionary[Any, _Waiters] = weakref.WeakKeyDictionary()


def _stop_watching() -> None:
    for waiters in _WAITERS.values():
        waiters.wake()


_platform.after_fork(_stop_watching)


def wait(operation: _native.Operation[Any], is_daemon: bool) -> Any:
    """Returns the result of an operation. Returns `NotImplemented` if the caller must block its thread instead."""
    current = gevent.getcurrent()
    hub = hubs.get_hub_if_exists()
    # A signal handler runs in the hub, which cannot wait. On Windows, a hub cannot watch a pipe.
    if hub is None or hub is current or os.name == "nt" or (is_daemon and current.parent is None):
        return NotImplemented
    waiters = _WAITERS.get(hub)
    if waiters is None or waiters.process != os.getpid():
        waiters = _WAITERS[hub] = _Waiters(hub)
    waiter = next(waiters.ids)
    woken = waiters.events[waiter] = event.Event()
    try:
        while (result := operation.poll(waiters.wakeups, waiter)) is NotImplemented:
            woken.wait(None if is_daemon else TIMER_SECONDS)
            woken.clear()
    except BaseException:
        operation.cancel()
        raise
    finally:
        del waiters.events[waiter]
    return result
