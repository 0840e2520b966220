"""Clients that push numbered lines, and clients that check them.

Each key is its own key_partition and has one producer, which numbers the key's messages from 0. So a reader has read every message
once and in order when each number is the count of the key's earlier messages.
"""

from __future__ import annotations

import re
import subprocess
import threading
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from checks.nodes import CHILDREN, Cluster, wait_for

KEYS = 200  # of each producer
TICK_SECONDS = 0.05
LINES_PER_TICK = 10  # of each producer
LOSS = re.compile(r"\bgap\b|(?<!connection )\blost\b|started anew|joins the group again")  # in the notices of `broky sub`

Counts = Counter[str]  # messages by key


def count_next(reader: str, counts: Counts, key: str, number: str | int) -> None:
    """Counts a message, which must be the next one of its key."""
    assert str(number) == str(counts[key]), f"{reader} got message {number} of {key}, not {counts[key]}"
    counts[key] += 1


def expect_once_and_in_order(reader: str, messages: Iterable[tuple[str, str | int]], pushed: Counts) -> None:
    """Fails unless these keys and numbers are exactly the pushed messages."""
    counts: Counts = Counter()
    for key, number in messages:
        count_next(reader, counts, key, number)
    assert counts == pushed, f"{reader} lacks {dict(pushed - counts)}, and has {dict(counts - pushed)} too many"


class Client:
    """A `broky` command. Its stdout and stderr are the files NAME.out and NAME.err."""

    def __init__(self, name: str, command: list[str], folder: Path) -> None:
        self.name = name
        self.out, self.err = folder / f"{name}.out", folder / f"{name}.err"
        self.taken_bytes = 0
        with self.out.open("wb") as out, self.err.open("wb") as err:
            self.process = CHILDREN.start(command, stdin=subprocess.PIPE, stdout=out, stderr=err, bufsize=0)

    def write(self, lines: list[str]) -> None:
        assert self.process.stdin
        data = "".join(f"{line}\n" for line in lines).encode()
        with suppress(BrokenPipeError):  # `check` and `finish` report the exit code
            while data:
                data = data[self.process.stdin.write(data):]

    def take(self) -> list[tuple[str, str]]:
        """The key and the payload of each complete line of stdout since the last call."""
        with self.out.open("rb") as out:
            out.seek(self.taken_bytes)
            data = out.read()
        data = data[:data.rfind(b"\n") + 1]
        self.taken_bytes += len(data)
        return [(key, payload) for key, _, payload in (line.partition(" ") for line in data.decode().splitlines())]

    def check(self) -> None:
        """Fails when the command has failed or has reported a loss."""
        code, said = self.process.poll(), self.err.read_text()
        assert not code, f"{self.name} ended with exit code {code}: {said[-1000:]}"
        assert not LOSS.search(said), f"{self.name} reported a loss: {said[-1000:]}"

    def finish(self) -> Client:
        """Closes stdin, and waits until the command has succeeded."""
        assert self.process.stdin
        self.process.stdin.close()
        wait_for(f"{self.name} ends", lambda: self.process.poll() is not None)
        self.check()
        return self


def start_client(cluster: Cluster, name: str, *arguments: str, binary: str = "", server: str = "") -> Client:
    """Starts a command that ends with the cluster. By default, it knows all nodes."""
    command = [binary or cluster.binary, *arguments, "--server", server or ",".join(cluster.clients)]
    client = Client(f"{len(cluster.commands):02}-{name}", command, cluster.folder)
    cluster.commands.append(client.process)
    return client


class Producer:
    """Feeds `broky push --keyed`. The command succeeds only when the cluster has acknowledged every line."""

    def __init__(self, client: Client, prefix: str, tick_seconds: float = TICK_SECONDS) -> None:
        self.client, self.prefix = client, prefix
        self.tick_seconds = tick_seconds
        self.lines = 0
        self.is_stopped = threading.Event()
        self.thread = threading.Thread(target=self.feed, daemon=True)

    def push(self, count: int) -> None:
        self.client.write([f"{self.prefix}.{n % KEYS}\t{n // KEYS}" for n in range(self.lines, self.lines + count)])
        self.lines += count

    def feed(self) -> None:
        while not self.is_stopped.wait(self.tick_seconds):
            self.push(LINES_PER_TICK)

    def counts(self) -> Counts:
        rounds, rest = divmod(self.lines, KEYS)
        return Counter({f"{self.prefix}.{key}": rounds + (key < rest) for key in range(KEYS)})

    def finish(self) -> None:
        self.is_stopped.set()
        wait_for(f"{self.client.name} reads its input", lambda: not self.thread.is_alive())
        self.client.finish()


class Reader:
    """Checks that a subscription gets each message once and in order, from the first one."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.counts: Counts = Counter()

    def missing(self, expected: Counts) -> Counts:
        """Checks the new lines, and returns the expected messages that have not arrived yet."""
        self.client.check()
        for key, payload in self.client.take():
            count_next(self.client.name, self.counts, key, payload)
        return expected - self.counts

    def wait_for(self, expected: Counts) -> None:
        wait_for(f"{self.client.name} reads {sum(expected.values())} messages", lambda: not self.missing(expected))


class Group:
    """Checks the deliveries of a consumer group. A message may repeat, unless the group had stored its acknowledgement."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.members: list[Client] = []
        self.deliveries: Counter[tuple[str, str]] = Counter()
        self.stored: set[tuple[str, str]] = set()

    def collect(self, stored_of: Client | None = None) -> None:
        """Counts the new deliveries. The group's stored position includes those to the member `stored_of`."""
        for member in self.members:
            member.check()
            messages = member.take()
            for message in messages:
                assert message not in self.stored, f"{member.name} got {message} again: the group lost its position"
            self.deliveries.update(messages)
            if member is stored_of:
                self.stored.update(messages)

    def wait_for_all(self, pushed: Counts) -> None:
        expected = {(key, str(number)) for key, count in pushed.items() for number in range(count)}

        def has_all() -> bool:
            self.collect()
            return self.deliveries.keys() >= expected

        wait_for(f"group {self.name} gets all {len(expected)} messages", has_all)
        assert self.deliveries.keys() <= expected, f"group {self.name} got messages that were not pushed"
