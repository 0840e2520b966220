"""The differences between Unix and Windows: how the background thread reaches Python, and `fork`.

Windows has no pairs of datagram sockets, and its event loop cannot watch a pipe. The replacements also work on Unix,
where the tests run them.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import threading
import weakref
from collections.abc import Callable

from . import _native

LOOPBACK = "127.0.0.1"
LOG_LINE_BYTES_MAX = 2048


class LogChannel:
    """Carries the log events of the native module, as datagrams. Without `is_unix`, they pass a UDP port on loopback."""

    def __init__(self, is_unix: bool = sys.platform != "win32") -> None:
        self._senders = None
        if sys.platform != "win32" and is_unix:
            self._reader, self._writer = socket.socketpair(type=socket.SOCK_DGRAM)
            os.dup2(self._writer.fileno(), _native.log_descriptor(), inheritable=False)
        else:
            self._reader, self._writer = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
            self._reader.bind((LOOPBACK, 0))
            self._writer.connect(self._reader.getsockname())
            # Any program can send to the port, so `receive` accepts only these two sockets.
            self._senders = {self._writer.getsockname(), (LOOPBACK, _native.log_to_port(self._reader.getsockname()[1]))}
        self._reader.setblocking(True)
        self._writer.setblocking(False)

    def receive(self) -> bytes:
        """Waits for the next event. After `end`, the result is empty."""
        while True:
            event, sender = self._reader.recvfrom(LOG_LINE_BYTES_MAX)
            if self._senders is None or sender in self._senders:
                return event

    def end(self) -> None:
        """Marks the end of the events, unless the channel is full."""
        with contextlib.suppress(OSError):
            self._writer.send(b"")

    def close(self) -> None:
        """Closes both sockets."""
        self._reader.close()
        self._writer.close()


def watch(loop: asyncio.AbstractEventLoop, wakeups: _native.Wakeups, wake: Callable[[list[int]], None]) -> None:
    """Lets the loop call `wake` with the ids of the woken tasks, for as long as the loop exists."""
    if sys.platform != "win32":
        with contextlib.suppress(NotImplementedError):
            loop.add_reader(wakeups.fileno(), lambda: wake(wakeups.take()))
            return
    weakref.finalize(loop, wakeups.interrupt).atexit = False
    threading.Thread(target=_relay, args=(weakref.ref(loop), wakeups, wake), name="broky-wakeups", daemon=True).start()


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


def after_fork(handler: Callable[[], None]) -> None:
    """Registers a function that runs in the child after each `fork`."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=handler)
