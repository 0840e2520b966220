"""Lets green threads wait for operations of the native module. That module calls `wait` once a program has imported eventlet.

Each hub watches one pipe, as in `_gevent`.
"""

from __future__ import annotations

import importlib
import itertools
import os
import weakref
from typing import Any

from . import _native

eventlet = importlib.import_module("eventlet")
hubs = importlib.import_module("eventlet.hubs")


class _Waiters:
    """The waiting green threads of one hub, in one process."""

    def __init__(self, hub: Any) -> None:
        self.process = os.getpid()
        self.wakeups = _native.Wakeups()
        self.ids = itertools.count()
        self.semaphores: dict[int, Any] = {}
        # The hub may still watch a closed file with this number.
        hubs.notify_opened(self.wakeups.fileno())
        self.listener = hub.add(hub.READ, self.wakeups.fileno(), self.wake, lambda _: None, None)

    def wake(self, _descriptor: int) -> None:
        is_inherited = self.process != os.getpid()
        if is_inherited:
            hubs.get_hub().remove(self.listener)
        for waiter in self.semaphores.keys() & (self.semaphores if is_inherited else self.wakeups.take()):
            self.semaphores[waiter].release()


_WAITERS: weakref.WeakKeyDictionary[Any, _Waiters] = weakref.WeakKeyDictionary()


def wait(operation: _native.Operation[Any], is_daemon: bool) -> Any:
    """Returns the result of an operation. Returns `NotImplemented` if the caller must block its thread instead."""
    current = eventlet.getcurrent()
    # No public function finds a hub without creating one.
    hub = getattr(hubs._threadlocal, "hub", None)
    # A signal handler runs in the hub, which cannot wait.
    if hub is None or hub.greenlet is current or (is_daemon and current.parent is None):
        return NotImplemented
    if os.name == "nt":
        operation.cancel()
        raise RuntimeError("broky cannot wait in a hub of eventlet on Windows: use threads or broky.aio")
    waiters = _WAITERS.get(hub)
    if waiters is None or waiters.process != os.getpid():
        waiters = _WAITERS[hub] = _Waiters(hub)
    waiter = next(waiters.ids)
    woken = waiters.semaphores[waiter] = eventlet.Semaphore(0)
    try:
        while (result := operation.poll(waiters.wakeups, waiter)) is NotImplemented:
            woken.acquire()
    except BaseException:
        operation.cancel()
        raise
    finally:
        del waiters.semaphores[waiter]
    return result
