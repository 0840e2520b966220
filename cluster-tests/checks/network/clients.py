"""Clients and observers on the hosts of a `Lab`."""

from __future__ import annotations

import json
import socket
import statistics
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from typing import TYPE_CHECKING, Any

from checks.network.lab import Lab, ip

if TYPE_CHECKING:
    from typing import Self

# Rates count the bytes of MEASURE_SECONDS, after TCP has opened its window.
WARMUP_SECONDS = 3
MEASURE_SECONDS = 3


def command(net: Lab, host: int, nodes: Iterable[int], *args: object, **options: Any) -> subprocess.Popen[bytes]:
    """Starts a command of broky that knows the addresses of these nodes."""
    return net.spawn(net.on_host(host, net.binary, *args, "--server", net.addresses(nodes)), **options)


def subscriber(net: Lab, host: int, nodes: Iterable[int], *args: object,
               stdout: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
    """Starts `broky sub`, and waits for its first line on stderr."""
    process = command(net, host, nodes, "sub", *args, stdout=stdout, stderr=subprocess.PIPE)
    assert process.stderr
    process.stderr.readline()
    return process


def producer(net: Lab, host: int, nodes: Iterable[int], *flags: object, keys: int = 1024,
             lines: int = 10**9) -> subprocess.Popen[bytes]:
    """Starts `broky push` with messages of 1,000 bytes, whose keys match load.*."""
    program = f'BEGIN {{ for (i = 0; i < {lines}; i++) printf "load.%d\\t%s\\n", i % {keys}, "{"x" * 1000}" }}'
    source = net.spawn(["awk", program], stdout=subprocess.PIPE)
    return command(net, host, nodes, "push", "--keyed", "--quiet", *flags, stdin=source.stdout)


def plain_tcp_rate(net: Lab, source: int, target: int) -> float:
    """The MB/s of one TCP connection."""
    with net.inside(target):
        listener = socket.create_server((ip(target), 0))
    with net.inside(source):
        sender = socket.create_connection(listener.getsockname())
    buffer = bytearray(1 << 20)

    def send() -> None:
        with suppress(OSError):  # the receiver has closed the connection
            while True:
                sender.sendall(bytes(len(buffer)))

    def receive(seconds: float) -> int:
        deadline = time.monotonic() + seconds
        count = 0
        while time.monotonic() < deadline:
            count += receiver.recv_into(buffer)
        return count

    with listener, sender, listener.accept()[0] as receiver:
        threading.Thread(target=send, daemon=True).start()
        receive(WARMUP_SECONDS)
        return receive(MEASURE_SECONDS) / MEASURE_SECONDS / 1e6


class Periodic:
    """Calls `step` in a thread, during a `with` block. A failed step fails the block."""

    def __init__(self, period_seconds: float) -> None:
        self.period_seconds = period_seconds
        self.is_stopped = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.error: Exception | None = None

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        self.is_stopped.set()
        self.thread.join()
        if self.error and not failure:
            raise self.error

    def run(self) -> None:
        try:
            while not self.is_stopped.wait(self.period_seconds):
                self.step()
        except Exception as error:  # noqa: BLE001 - the end of the block raises it
            self.error = error

    def step(self) -> None:
        raise NotImplementedError


class Watch(Periodic):
    """Records each change in the number of under-replicated vbuckets, as one node sees it."""

    def __init__(self, net: Lab, host: int) -> None:
        super().__init__(0.1)
        self.net = net
        self.host = host
        self.begun = time.monotonic()
        self.count = 0
        self.changes: list[str] = []

    def step(self) -> None:
        count = self.net.nodes[self.host].view().get("under_replicated", self.count)
        if count != self.count:
            self.count = count
            self.changes.append(f"{count} under-replicated after {time.monotonic() - self.begun:.1f} s")


class Probe(Periodic):
    """A light client: one small HTTP push at a time, to changing keys. It repeats a push until it is committed."""

    def __init__(self, net: Lab, host: int, node: int, producer: int = 1, body: bytes = b"x") -> None:
        super().__init__(0.02)
        self.producer = producer
        self.body = body
        self.net = net
        self.host = host
        self.node = node
        self.connection: HTTPConnection | None = None
        self.waits: list[float] = []
        self.failures: Counter[str] = Counter()

    def step(self) -> None:
        begun = time.monotonic()
        while failure := self.try_push(len(self.waits) + 1):
            self.failures[failure] += 1
            if self.is_stopped.wait(0.05):
                break
        self.waits.append(time.monotonic() - begun)

    def try_push(self, sequence: int) -> str | None:
        """Returns the cause of a failure."""
        try:
            self.connection = self.connection or self.net.connect(self.host, ip(self.node))
            self.connection.request("POST", f"/v1/push/probe.{sequence}?producer={self.producer}&sequence={sequence}", self.body)
            answer = json.loads(self.connection.getresponse().read())
        except (OSError, HTTPException) as error:
            self.connection = None
            return type(error).__name__
        return None if answer.get("outcome") == "committed" else str(answer["code"])

    def summary(self) -> str:
        times = f"p50 {statistics.median(self.waits) * 1000:.0f} ms, longest {max(self.waits) * 1000:.0f} ms"
        return f"{times}, failures {dict(self.failures)}"


@dataclass
class FlowResult:
    missing: int
    repeated: int
    longest_ms: int  # from a push to its delivery


class Flow(Periodic):
    """An application: `broky push` sends 20 numbered lines a second under 50 keys. `broky sub` reads them, with these flags."""

    def __init__(self, net: Lab, host: int, nodes: list[int], *flags: str) -> None:
        super().__init__(0.05)
        self.prefix = f"flow{len(net.commands)}"
        self.sent: list[float] = []  # the time of each line
        self.received: dict[int, float] = {}
        self.repeated = 0
        self.reader = subscriber(net, host, nodes, f"{self.prefix}.*", *flags, stdout=subprocess.PIPE)
        self.writer = command(net, host, nodes, "push", "--keyed", "--timeout", 120, stdin=subprocess.PIPE, bufsize=0)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        assert self.reader.stdout
        for line in self.reader.stdout:
            self.repeated += int(line) in self.received
            self.received.setdefault(int(line), time.monotonic())

    def step(self) -> None:
        assert self.writer.stdin
        number = len(self.sent)
        self.sent.append(time.monotonic())
        self.writer.stdin.write(f"{self.prefix}.{number % 50}\t{number}\n".encode())

    def finish(self) -> FlowResult:
        """Waits up to 5 s for missing lines, and ends both commands."""
        deadline = time.monotonic() + 5
        while len(self.received) < len(self.sent) and time.monotonic() < deadline:
            time.sleep(0.05)
        self.reader.kill()
        self.writer.kill()
        longest = max(self.received.get(number, time.monotonic()) - sent for number, sent in enumerate(self.sent))
        return FlowResult(len(self.sent) - len(self.received), self.repeated, round(longest * 1000))
