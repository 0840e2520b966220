"""Runs the turns of one side, and reads the CPU clocks. A load fails unless each write is confirmed, and each payload arrives.

The programs in go/, python/ and load.mjs run for one row, so that its subscribers and workers burden no other row.
Their argument is a plan in JSON: the fields of `Side` and `Work`, and some limits. Each line of stdin is the number of calls
for each caller. When these calls are done and verified, the program prints an empty line.
"""

from __future__ import annotations

import json
import resource
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import NamedTuple

from checks.bench.matrix.servers import STREAM_BYTES, Side
from checks.nodes import MIB, Processes
from checks.script import ROOT

HANDLERS = 32
TURN_BYTES_MAX = 32 * MIB  # the jobs of a turn must fit into a backlog


class Cost(NamedTuple):
    """CPU time, in microseconds."""

    servers: float
    client: float

    def since(self, before: Cost, operations: float) -> Cost:
        return Cost((self.servers - before.servers) / operations, (self.client - before.client) / operations)


class Load(ABC):
    def __init__(self, side: Side, owner: Processes) -> None:
        self.side = side
        self.owner = owner
        self.clients: list[subprocess.Popen[bytes]] = []

    @abstractmethod
    def warm_up(self, seconds: float) -> None:
        """Makes later turns last about this long."""

    @abstractmethod
    def turn(self) -> Cost:
        """The cost of one operation."""

    def start(self, command: list[str], **options: object) -> subprocess.Popen[bytes]:
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": None, "env": self.side.variables, **options}
        self.clients.append(self.owner.spawn(command, **options))
        return self.clients[-1]

    def spent(self) -> Cost:
        """The client's time includes the commands that have ended."""
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        servers = cpu_seconds(server.process for server in self.side.cluster.servers)
        return Cost(1e6 * servers, 1e6 * (cpu_seconds(self.clients) + ended.ru_utime + ended.ru_stime))


class CountedLoad(Load):
    """A turn is a number of calls."""

    calls = 1  # of each caller

    @abstractmethod
    def run(self) -> None:
        """Makes the calls of one turn."""

    def warm_up(self, seconds: float) -> None:
        work = self.side.work
        calls_max = max(1, TURN_BYTES_MAX // (work.callers * work.messages * work.size))
        self.run()
        while seconds and self.calls < calls_max:
            begun = time.monotonic()
            self.run()
            if time.monotonic() - begun > 0.7 * seconds:
                break
            self.calls = min(2 * self.calls, calls_max)

    def turn(self) -> Cost:
        before = self.spent()
        self.run()
        return self.spent().since(before, self.calls * self.side.work.callers * self.side.work.messages)


class Program(CountedLoad):
    def __init__(self, command: list[str], side: Side, owner: Processes) -> None:
        super().__init__(side, owner)
        plan = {**side.work._asdict(), "work": side.work.name, "kind": side.kind, "server": side.server, "name": side.name,
                "keys": side.keys, "pattern": side.pattern, "handlers": HANDLERS, "replicas": side.shape.copies - 1,
                "keep": STREAM_BYTES // side.work.size}
        variables = {**side.variables, "NODE_PATH": "/usr/share/nodejs"}
        self.process = self.start([*command, json.dumps(plan)], env=variables, cwd=ROOT / "cluster-tests", bufsize=0)

    def run(self) -> None:
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(b"%d\n" % self.calls)
        assert self.process.stdout.readline() == b"\n", f"the load of {self.side.kind} has failed"


class Bench(Load):
    """Each turn is a `broky bench`. It uses the Rust client for broky, and bare protocols for the peers."""

    def __init__(self, binary: str, side: Side, owner: Processes) -> None:
        super().__init__(side, owner)
        work = side.work
        everywhere = ",".join(side.cluster.clients)
        target = {"broky": f"--server {everywhere}", "jetstream": f"--jetstream {everywhere}", "nats": f"--nats {side.server}",
                  "valkey": f"--valkey {side.server} --stream", "pubsub": f"--valkey {side.server}"}[side.kind]
        mode = "request" if work.name == "request" else "throughput" if work.messages > 1 else "one-in-flight"
        flags = f"{target} --mode {mode} --size {work.size} --keys {work.keys} --publishers {work.callers} --json --marks"
        if work.name == "job":
            flags += f" --members 1 --credit {HANDLERS} {'--enqueue' if side.kind == 'broky' else '--consumer push'}"
        if work.subscribers:
            flags += f" --subscribers {work.subscribers}"
        if work.name == "push":
            flags += " --confirm"
        if side.shape.is_elsewhere and side.kind in ("broky", "jetstream"):
            flags += " --read-from follower"
        self.command = [binary, "bench", *flags.split(), "--key", f"bench-{side.name}"]

    def warm_up(self, seconds: float) -> None:
        self.command += ["--warmup", f"{seconds / 2}", "--seconds", f"{max(seconds, 0.05)}"]

    def turn(self) -> Cost:
        process = self.start(self.command)
        assert process.stdout
        marks = []
        for mark in (b"measuring\n", b"measured\n"):
            assert process.stdout.readline() == mark, f"the bench of {self.side.kind} has failed"
            marks.append((time.monotonic(), self.spent()))
        report = json.loads(process.stdout.read())
        self.clients.remove(process)
        assert process.wait() == 0 and not report["lost"] and report["delivered_per_second"], report
        (begun, before), (ended, after) = marks
        return after.since(before, (ended - begun) * report["delivered_per_second"] / max(1, self.side.work.subscribers))


def cpu_seconds(processes: Iterable[subprocess.Popen[bytes]]) -> float:
    """The CPU clock of a process counts nanoseconds, and includes its ended threads."""
    return sum(time.clock_gettime(~process.pid << 3 | 2) for process in processes)
