"""Lets asyncio tasks wait for operations of the native module.

Each event loop watches one pipe. The background thread writes to it when operations can continue, and the woken tasks
poll their operations again. A task takes a result only in the step that returns it, so a cancellation loses none.
"""

from __future__ import annotations

import asyncio
import itertools
import weakref
from typing import TypeVar

from . import _native, _platform

T = TypeVar("T")


class _Waiters:
    """The waiting tasks of one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.wakeups = _native.Wakeups()
        self.ids = itertools.count()
        self.futures: dict[int, asyncio.Future[None]] = {}
        _platform.watch(loop, self.wakeups, self._wake)

    def _wake(self, woken: list[int]) -> None:
        for waiter in woken:
            future = self.futures.get(waiter)
            if future is not None and not future.done():
                future.set_result(None)


_WAITERS: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiters] = weakref.WeakKeyDictionary()


async def wait(operation: _native.Operation[T]) -> T:
    """Returns the result of an operation. Cancelling the task cancels the operation."""
    loop = asyncio.get_running_loop()
    waiters = _WAITERS.get(loop)
    if waiters is None:
        waiters = _WAITERS[loop] = _Waiters(loop)
    waiter = next(waiters.ids)
    try:
        while (result := operation.poll(waiters.wakeups, waiter)) is NotImplemented:
            future = waiters.futures[waiter] = loop.create_future()
            await future
    except BaseException:
        operation.cancel()
        raise
    finally:
        waiters.futures.pop(waiter, None)
    return result


async def ready(value: T) -> T:
    """Returns the value. The native module uses this for awaitables that never wait."""
    return value
