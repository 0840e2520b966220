"""The state of the whole process: the thread that forwards logs, and the hooks for `fork` and the interpreter's exit."""

from __future__ import annotations

import atexit
import contextlib
import logging
import threading

from . import _native, _platform
from ._errors import InternalError

EXIT_SECONDS = 2.0
"""How long the interpreter's exit waits for unsettled pushes and unsent acks."""

log = logging.getLogger("broky")


class _LogForwarder:
    """A thread that logs the events of the Rust client. Each datagram is a byte with the level, and then the text."""

    def __init__(self) -> None:
        self.channel = _platform.LogChannel()
        self.thread = threading.Thread(target=self._forward, name="broky-logs", daemon=True)
        self.thread.start()

    def stop(self) -> None:
        """Logs the remaining events. A daemon thread that writes during the interpreter's shutdown can abort it."""
        self.channel.end()
        self.thread.join(EXIT_SECONDS)

    def _forward(self) -> None:
        with contextlib.closing(self.channel):
            while event := self.channel.receive():
                log.log(event[0], "%s", event[1:].decode(errors="replace"))


_forwarder: _LogForwarder | None = None
_starting = threading.Lock()


def forward_logs() -> None:
    """Starts the thread for logs, unless it runs. A program that only imports broky has no threads."""
    global _forwarder
    with _starting:
        _forwarder = _forwarder or _LogForwarder()


def install_hooks() -> None:
    """Registers the hooks. Exit handlers that a program registers after its import can still use their clients."""
    _platform.after_fork(_handle_fork)
    atexit.register(_finish)


def _handle_fork() -> None:
    global _forwarder, _starting
    _native.handle_fork()
    if _forwarder is not None:
        _forwarder.channel.close()
    _forwarder, _starting = None, threading.Lock()


def _finish() -> None:
    try:
        with contextlib.suppress(InternalError):
            finishing = _native.finish(EXIT_SECONDS)
            if finishing is not None and (unsettled := finishing.wait()):
                log.warning("broky: the program exits with %d unsettled pushes, which may be lost", unsettled)
    finally:
        if _forwarder is not None:
            _forwarder.stop()
