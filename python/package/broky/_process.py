"""The state of the whole process: the thread that forwards logs, and the hooks for `fork` and the interpreter's exit."""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import stat
import sys
import threading

from . import _native, _platform
from ._errors import ForkError, InternalError

EXIT_SECONDS = 2.0
"""How long the interpreter's exit waits for unsettled pushes and unsent acks."""

log = logging.getLogger("broky")


class _LogForwarder:
    """A thread that logs the events of the Rust client."""

    def __init__(self, reader: _native.LogReader) -> None:
        self.reader = reader
        self.thread = threading.Thread(target=self._forward, name="broky-logs", daemon=True)
        _platform.start_thread(self.thread)

    def stop(self) -> None:
        """Logs the remaining events. A daemon thread that writes during the interpreter's shutdown can abort it."""
        with contextlib.suppress(ForkError, InternalError):
            self.reader.interrupt()
            self.thread.join(EXIT_SECONDS)

    def _forward(self) -> None:
        with contextlib.suppress(ForkError, InternalError):
            while True:
                for level, text in self.reader.receive().wait_idly():
                    if not level:
                        return
                    log.log(level, "%s", text)


class _Exit:
    """The exit handler. Python drops it after all handlers have run, and before it finalizes."""

    has_run = False

    def __call__(self) -> None:
        self.has_run = True
        _finish()

    def __del__(self) -> None:
        # The child of a fork may drop its handlers without an exit.
        if self.has_run:
            _native.close_gate()


_forwarder: _LogForwarder | None = None


def start_threads() -> None:
    """Starts the threads of this process, unless they run. A program that only imports broky has none."""
    global _forwarder
    _close_inherited()
    with _platform.signals_blocked():
        reader = _native.start()
    if reader:
        _forwarder = _LogForwarder(reader)


def install_hooks() -> None:
    """Registers the hooks. Exit handlers that a program registers after its import can still use their clients."""
    if not _native.claim(id(sys)):
        raise ImportError("broky works in one interpreter of a process, and another one has imported it")
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        raise ImportError("broky needs the GIL: start Python without PYTHON_GIL=0 and -X gil=0")
    _platform.after_fork(_close_inherited)
    _platform.after_fork(_native.forget_threads)
    atexit.register(_Exit())


def _close_inherited() -> None:
    for descriptor, inode in _native.inherited_sockets().items():
        with contextlib.suppress(OSError):
            status = os.fstat(descriptor)
            # On macOS, all TCP sockets have the inode 0.
            if stat.S_ISSOCK(status.st_mode) and status.st_ino == inode != 0:
                os.close(descriptor)


def _finish() -> None:
    try:
        with contextlib.suppress(InternalError):
            finishing = _native.finish(EXIT_SECONDS)
            if finishing is not None and (unsettled := finishing.wait()):
                log.warning("broky: the program exits with %d unsettled pushes, which may be lost", unsettled)
    finally:
        if _forwarder is not None:
            _forwarder.stop()
