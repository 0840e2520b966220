"""Several nodes on this machine, for the checks that need a whole cluster."""

from __future__ import annotations

import json
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing import Self

# Flags for a small node in the shape that users run.
FOUR_WORKERS = ("--workers", "4", "--memory", "64MiB")


def wait_for(what: str, condition: Callable[[], Any], seconds: float = 60) -> float:
    """Returns how long the condition took to become true; fails after the deadline."""
    begun = time.monotonic()
    while not condition():
        assert time.monotonic() - begun < seconds, f"{what}: not within {seconds} s"
        time.sleep(0.05)
    return time.monotonic() - begun


def get(address: str, path: str) -> str | None:
    """The body of a page; None when nobody answers, or not with 200."""
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=5) as answer:
            return str(answer.read().decode())
    except OSError:
        return None


class Cluster:
    """Nodes n1, n2 and so on, and other processes. Leaving its context ends them all."""

    def __init__(self, binary: str, port: int, *flags: str, size: int = 3) -> None:
        self.binary = binary
        self.flags = flags
        self.clients = [f"127.0.0.1:{port + 10 * n}" for n in range(size)]
        self.peers = [f"127.0.0.1:{port + 10 * n + 1}" for n in range(size)]
        self.admins = [f"127.0.0.1:{port + 10 * n + 2}" for n in range(size)]
        self.nodes: list[subprocess.Popen[bytes]] = []
        self.others: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        try:
            self.nodes.extend(self.start(n) for n in range(len(self.peers)))
            wait_for("the cluster is ready", self.is_ready)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in [*self.others, *self.nodes]:
            process.kill()
            process.wait()

    def start(self, n: int, **options: Any) -> subprocess.Popen[bytes]:
        """Starts a node again, or for the first time."""
        return subprocess.Popen(self.command(n), **{"stderr": subprocess.DEVNULL, **options})

    def command(self, n: int) -> list[str]:
        """The command line of a node."""
        listen = ["--listen", self.clients[n], "--peer-listen", self.peers[n], "--admin-listen", self.admins[n]]
        cluster = ["--expect", str(len(self.peers)), "--join", ",".join(self.peers)]
        return [self.binary, "serve", "--name", f"n{n + 1}", *cluster, *listen, *self.flags]

    def run(self, *command: str, **options: Any) -> subprocess.Popen[bytes]:
        """Starts a `broky` command that uses this cluster."""
        options = {"stderr": subprocess.DEVNULL, **options}
        process = subprocess.Popen([self.binary, *command, "--server", ",".join(self.clients)], **options)
        self.others.append(process)
        return process

    def push(self, data: bytes, *arguments: str) -> None:
        """Pushes this input, and waits until all of it is committed."""
        push = self.run("push", *arguments, stdin=subprocess.PIPE)
        push.communicate(data)
        assert push.returncode == 0, f"push {arguments}: exit code {push.returncode}"

    def keep_pushing(self, data: bytes, *arguments: str) -> subprocess.Popen[bytes]:
        """Starts to push this input, and does not wait."""
        with tempfile.TemporaryFile() as file:
            file.write(data)
            file.seek(0)
            return self.run("push", *arguments, stdin=file)

    def create_group(self, name: str, pattern: str, **options: str) -> None:
        """Creates a group without members."""
        body = json.dumps({"patterns": [pattern], "options": options}).encode()
        url, headers = f"http://{self.admins[0]}/groups/{name}/create", {"content-type": "application/json"}
        urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=15).close()

    def is_ready(self) -> bool:
        return all(get(admin, "/readyz") is not None for admin in self.admins)
