"""Catches SIGTERM and Ctrl-C while workers run on the main thread.

With asyncio, several workers overlap in any order, so the first one installs the handlers and the last one restores them.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator
from types import FrameType
from typing import Any

from . import _platform

_previous: dict[int, Any] = {}
_listeners: dict[object, list[int]] = {}


@contextlib.contextmanager
def listening(caught: list[int]) -> Iterator[None]:
    """Appends each signal to `caught`. On another thread than the main one, it does nothing.

    If the program has a handler of its own, that one gets the first signal after the block. So a web server that runs a
    worker still stops, and a handler that exits does not cut the running jobs.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    key = object()
    _listeners[key] = caught
    try:
        _install()
        yield
    finally:
        _listeners.pop(key, None)
        if not _listeners:
            _restore()
    if caught and _is_own_handler(handler := signal.getsignal(caught[0])) and callable(handler):
        handler(caught[0], None)


def _install() -> None:
    for number in {signal.SIGINT, signal.SIGTERM} - _previous.keys():
        # Python cannot restore a handler that C code has installed, which it reports as `None`.
        if signal.getsignal(number) not in (None, signal.SIG_IGN):
            with contextlib.suppress(ValueError):  # under gevent, another thread can look like the main one
                _previous[number] = signal.signal(number, _catch)


def _restore() -> None:
    while _previous:
        number, handler = _previous.popitem()
        if signal.getsignal(number) is _catch:
            signal.signal(number, handler)


def _catch(number: int, _: FrameType | None) -> None:
    # A signal can interrupt the holder of any lock, so this takes none. The workers poll their lists.
    for caught in list(_listeners.values()):
        caught.append(number)


def _is_own_handler(handler: object) -> bool:
    """Python's default and that of `asyncio.run` would only turn a finished stop into a `KeyboardInterrupt`."""
    is_of_asyncio = getattr(getattr(handler, "func", None), "__module__", None) == "asyncio.runners"
    return handler not in (_catch, signal.default_int_handler) and not is_of_asyncio


def _forget() -> None:
    """The child of a fork runs no worker, and `Process.terminate` must end it."""
    _listeners.clear()
    _restore()


_platform.after_fork(_forget)
