"""The differences between Unix and Windows: how the background thread reaches Python, signals, and `fork`.

The event loop of Windows cannot watch a pipe. The replacement also works on Unix, where the tests run it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Iterator

from . import _native


def watch(loop: asyncio.AbstractEventLoop, wakeups: _native.Wakeups, wake: Callable[[list[int]], None]) -> None:
    """Lets the loop call `wake` with the ids of the woken tasks, for as long as the loop exists."""
    if sys.platform != "win32":
        with contextlib.suppress(NotImplementedError):
            loop.add_reader(wakeups.fileno(), lambda: wake(wakeups.take()))
            return
    weakref.finalize(loop, wakeups.interrupt).atexit = False
    start_thread(threading.Thread(target=_relay, args=(weakref.ref(loop), wakeups, wake), name="broky-wakeups", daemon=True))


def _relay(
    reference: weakref.ref[asyncio.AbstractEventLoop], wakeups: _native.Wakeups, wake: Callable[[list[int]], None]
) -> None:
    """Passes wake-ups to a loop that cannot watch a pipe. Ends with the loop."""
    while (ids := wakeups.wait()) and (loop := reference()) is not None:
        try:
            loop.call_soon_threadsafe(wake, ids)
        except RuntimeError:  # the loop is closed
            return
        del loop  # or it could never be collected


def start_thread(thread: threading.Thread) -> None:
    """Starts a thread that takes no signal. With gevent or eventlet it is a greenlet, and its start lets other code run."""
    monkey = sys.modules.get("gevent.monkey")
    patcher = sys.modules.get("eventlet.patcher")
    is_green = (monkey and monkey.is_module_patched("threading")) or (patcher and patcher.is_monkey_patched("thread"))
    with contextlib.nullcontext() if is_green else signals_blocked():
        thread.start()


@contextlib.contextmanager
def signals_blocked() -> Iterator[None]:
    """Threads that start in this block take no signal from the program's own threads."""
    if sys.platform == "win32":
        yield
    else:
        faults = {signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGABRT}
        before = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() - faults)
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


def after_fork(handler: Callable[[], None]) -> None:
    """Registers a function that runs in the child after each `fork`."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=handler)
