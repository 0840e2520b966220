"""Starts a node for tests. With pytest, use the fixtures `broky_node` and `broky_client`, which need no import."""

from __future__ import annotations

import contextlib
import http.client
import importlib.metadata
import os
import platform
import shutil
import socket
import subprocess
import tempfile
import time
from typing import TYPE_CHECKING

from ._errors import ConfigError, ConnectError

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["Node", "find_binary"]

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

    `flags` are added to `broky serve`. The node ignores the `BROKY_*` variables of this process.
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


def _free_addresses(count: int) -> list[str]:
    with contextlib.ExitStack() as sockets:
        listeners = [sockets.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        return [f"{HOST}:{listener.getsockname()[1]}" for listener in listeners]
