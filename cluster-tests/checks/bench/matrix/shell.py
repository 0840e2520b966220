"""The loads of the shell: each call starts `broky` or `valkey-cli`. Subscribers and responders keep running."""

from __future__ import annotations

import itertools
import subprocess
from abc import abstractmethod

from checks.bench.matrix.loads import CountedLoad
from checks.bench.matrix.servers import STREAM_BYTES, Side, valkey_cli
from checks.nodes import Processes


class Shell(CountedLoad):
    def __init__(self, command: list[str], side: Side, owner: Processes) -> None:
        super().__init__(side, owner)
        self.command = command
        self.payload = "x" * side.work.size
        self.keys = itertools.cycle(side.keys)
        self.variables = {**side.variables, "BROKY_SERVER": side.server}
        work = side.work
        if work.name == "replay":
            self.write(work.messages, is_value=False)
        if work.name in ("get", "list"):
            self.write(work.keys, is_value=True)
        for _ in range(work.subscribers):
            self.subscribe()

    @abstractmethod
    def write(self, count: int, *, is_value: bool) -> None:
        """Stores messages for the next keys, with one command."""

    @abstractmethod
    def subscribe(self) -> None:
        """Starts a subscriber."""

    @abstractmethod
    def read(self) -> str:
        """Makes one call of a work that prints payloads."""

    def run(self) -> None:
        work = self.side.work
        for _ in range(self.calls):
            if work.name in ("push", "batch", "fan-out", "set"):
                self.write(work.messages, is_value=work.name == "set")
            else:
                payloads = self.read().splitlines().count(self.payload)
                assert payloads == (work.keys if work.name == "list" else work.messages), f"{self.side.kind} prints {payloads} payloads"
            if work.subscribers:
                self.await_deliveries()

    def await_deliveries(self) -> None:
        expected = f"{self.payload}\n".encode()
        for subscriber in self.clients:
            payloads = (line for line in subscriber.stdout or () if line == expected)
            assert all(next(payloads, None) for _ in range(self.side.work.messages)), "a subscriber has ended"

    def call(self, *arguments: str, data: str = "") -> str:
        done = subprocess.run([*self.command, *arguments], input=data, env=self.variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{self.side.kind} {arguments}: {done.stderr}"
        return done.stdout

    def listen(self, *arguments: str) -> None:
        """Starts a command, whose first line says that it has subscribed."""
        process = self.start([*self.command, *arguments], env=self.variables, stderr=subprocess.STDOUT)
        line = process.stdout.readline() if process.stdout else b""
        assert b"subscribe" in line or b"joined" in line, line


class BrokyShell(Shell):
    def __init__(self, binary: str, side: Side, owner: Processes) -> None:
        super().__init__([binary], side, owner)
        if side.work.name in ("request", "service"):
            self.listen("reply", *(["--group"] if side.work.name == "service" else []), side.name, "--", "cat")

    def write(self, count: int, *, is_value: bool) -> None:
        lines = "".join(f"{key}\t{self.payload}\n" for key in itertools.islice(self.keys, count))
        self.call("push", "--keyed", *(["--retain"] if is_value else []), data=lines)

    def subscribe(self) -> None:
        self.listen("sub", self.side.pattern)

    def read(self) -> str:
        side = self.side
        if side.work.name == "replay":
            return self.call("sub", side.pattern, "--from", "earliest", "--count", str(side.work.messages))
        if side.work.name in ("get", "list"):
            return self.call("sub", next(self.keys) if side.work.name == "get" else side.pattern, "--from", "latest", "--until-end")
        if side.work.name == "job":
            self.call("enqueue", side.name, data=self.payload)
            return self.call("sub", "--group", side.name, "--count", "1")
        return self.call("request", side.name, "-", data=self.payload)


class ValkeyShell(Shell):
    def __init__(self, side: Side, owner: Processes) -> None:
        self.wait = [f"WAIT {side.shape.copies - 1} 0"] if side.kind == "valkey" and side.shape.copies > 1 else []
        self.jobs = itertools.count(1)
        super().__init__(valkey_cli(side.server, side.variables), side, owner)

    def write(self, count: int, *, is_value: bool) -> None:
        name = self.side.name
        add = f"XADD {name} MAXLEN ~ {STREAM_BYTES // len(self.payload)} *"
        verb = "PUBLISH" if self.side.kind == "pubsub" else f"HSET {name}" if is_value else add
        self.pipe([f"{verb} {key} {self.payload}" for key in itertools.islice(self.keys, count)])

    def subscribe(self) -> None:
        self.listen("PSUBSCRIBE", self.side.pattern)

    def read(self) -> str:
        name = self.side.name
        if self.side.work.name == "job":
            job = next(self.jobs)
            self.pipe([f"XADD {name} {job} job {self.payload}"])
            lines = [f"XREADGROUP GROUP workers one STREAMS {name} >", f"XACK {name} workers {job}", f"XDEL {name} {job}", *self.wait]
            return self.call(data="\n".join(lines))
        reads = {"replay": f"XRANGE {name} - +", "get": f"HGET {name} {next(self.keys)}", "list": f"HGETALL {name}"}
        return self.call(*reads[self.side.work.name].split())

    def pipe(self, lines: list[str]) -> None:
        commands = [line.split() for line in lines + self.wait]
        data = "".join(f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words) for words in commands)
        answer = self.call("--pipe", data=data)
        assert f"errors: 0, replies: {len(commands)}\n" in answer, answer
