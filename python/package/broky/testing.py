"""Starts nodes for tests. With pytest, use the fixtures `broky_node`, `broky_client` and `broky_chaos`, which need no import."""

from __future__ import annotations

import contextlib
import http.client
import importlib.metadata
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from typing import IO, TYPE_CHECKING, cast

from ._errors import ConfigError, ConnectError

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["Chaos", "Node", "find_binary"]

START_SECONDS = 30
START_ATTEMPTS = 3
HOST = "127.0.0.1"


def find_binary() -> str:
    """Returns the path of the program `broky`: from the variable `BROKY_BINARY`, from this package, or from `PATH`."""
    wanted = os.environ.get("BROKY_BINARY", "").strip()
    if found := shutil.which(wanted or _installed_binary() or "broky"):
        return found
    if wanted:
        raise ConfigError(f"BROKY_BINARY is {wanted!r}, which is no program: set it to the path of broky, or unset it")
    if platform.system() == "Windows":
        raise ConfigError("a node needs Linux or macOS: run the tests in WSL, or connect to a node in Docker")
    raise ConfigError(
        "the program broky is not on PATH, and this package was built without it. Install a wheel of a release, or run "
        "`cargo install --locked --path cli` in a checkout of broky. Or set BROKY_BINARY to the program's path."
    )


def _installed_binary() -> str | None:
    """The program from this package's wheel. It is not on `PATH` unless the virtual environment is activated."""
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        for file in importlib.metadata.files("broky") or ():
            if file.parts[-2:] == ("bin", "broky") and os.path.isfile(path := str(file.locate())):
                return os.path.normpath(path)
    return None


class Node:
    """An empty node on free ports of the loopback address. It runs inside a `with` block.

    `flags` are added to `broky serve`. The node ignores the `BROKY_*` variables of this process. It has no data
    directory, unless `flags` name one.
    """

    address: str
    """The address for clients, `host:port`."""
    admin_address: str
    """The address of the status page and the metrics."""
    process: subprocess.Popen[bytes]

    def __init__(self, *flags: str) -> None:
        self._command = [find_binary(), "serve", "--name", "test", *flags]

    def __enter__(self) -> Self:
        # Another process can take a free port before the node does.
        for _ in range(START_ATTEMPTS):
            output = self._start()
            if output is None:
                return self
        raise ConnectError(f"the node did not start:\n{output}")

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def _start(self) -> str | None:
        """Starts the node, and waits until it is ready. If that fails, returns the node's output."""
        self.address, peer_address, self.admin_address = _free_addresses(3)
        listen = ["--listen", self.address, "--peer-listen", peer_address, "--admin-listen", self.admin_address]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("BROKY_")}
        environment.update(BROKY_DATA_DIR="none", BROKY_FOUND_AT_ONCE="true")
        with tempfile.TemporaryFile() as output, contextlib.ExitStack() as cleanup:
            self.process = subprocess.Popen(
                self._command + listen, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
            cleanup.push(self)
            deadline = time.monotonic() + START_SECONDS
            while self.process.poll() is None and time.monotonic() < deadline:
                if self._is_ready():
                    cleanup.pop_all()
                    return None
                time.sleep(0.01)
            output.seek(0)
            return output.read().decode(errors="replace")

    def _is_ready(self) -> bool:
        with contextlib.closing(http.client.HTTPConnection(self.admin_address, timeout=5)) as connection:
            try:
                connection.request("GET", "/readyz")
                return connection.getresponse().status == http.HTTPStatus.OK
            except (OSError, http.client.HTTPException):
                return False


class Chaos:
    """A local cluster in which `broky chaos` breaks one node after another. It runs inside a `with` block.

    `flags` are added to `broky chaos`. Its timeline goes to `sys.stderr`. If it fails, the end of the block raises `ConnectError`.
    """

    addresses: list[str]
    """The `host:port` of each node, for clients."""
    admin_address: str
    """The admin address of the first node."""
    timeline: list[str]
    """The lines that `broky chaos` has printed so far."""

    def __init__(self, *flags: str) -> None:
        # The shell ends with its stdin, so the cluster also ends when this process is killed.
        script = 'echo "$BROKY_SERVER $BROKY_ADMIN"; read -r _; exit 0'
        self._command = [find_binary(), "chaos", *flags, "--", "sh", "-c", script]

    def __enter__(self) -> Self:
        self.timeline = []
        self._healed = 0
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(self._command, stdin=pipe, stdout=pipe, stderr=pipe, encoding="utf-8", errors="replace")
        self._reader = threading.Thread(target=self._read_timeline, name="broky-chaos", daemon=True)
        self._reader.start()
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self._stop)
            if line := cast("IO[str]", self._process.stdout).readline():
                servers, self.admin_address = line.split()
                self.addresses = servers.split(",")
                cleanup.pop_all()
                return self
        raise self._failure()

    def __exit__(self, raised: object, *_: object) -> None:
        self._stop()
        if self._process.returncode and self.timeline and "nothing was tested" in self.timeline[-1]:
            sys.stderr.write("broky: let the block use the cluster until `faults_healed` rises\n")
        elif self._process.returncode and raised is None:
            raise self._failure()

    @property
    def faults_healed(self) -> int:
        """The number of faults that are over. Without `--faults`, only those of nodes count.

        Raises `ConnectError` after a failure of `broky chaos`, so a loop on it ends.
        """
        if self._process.poll():
            raise self._failure()
        return self._healed

    def _read_timeline(self) -> None:
        is_chosen = any(flag.startswith("--faults") for flag in self._command)
        counts = True
        for line in cast("IO[str]", self._process.stderr):
            self.timeline.append(line.rstrip())
            sys.stderr.write(line)
            if begun := re.search(r"fault \d+: (\w+)", line):
                counts = is_chosen or begun[1] in ("kill", "pause", "cut", "restart")
            if counts and re.search(r"fault \d+ is healed", line):
                self._healed += 1

    def _stop(self) -> None:
        with self._process:
            # Closing the pipe is not enough, because a forked child of the test may hold a copy.
            with contextlib.suppress(BrokenPipeError):
                os.write(cast("IO[str]", self._process.stdin).fileno(), b"\n")
            self._reader.join()

    def _failure(self) -> ConnectError:
        self._reader.join()
        return ConnectError("\n".join([f"broky chaos ended with code {self._process.returncode}:", *self.timeline]))


def _free_addresses(count: int) -> list[str]:
    with contextlib.ExitStack() as sockets:
        listeners = [sockets.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        return [f"{HOST}:{listener.getsockname()[1]}" for listener in listeners]
