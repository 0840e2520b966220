"""Calls of the packages for TypeScript and Go that overlap, and so share requests. Each caller must get its own outcome."""

from __future__ import annotations

import hashlib
import signal
import threading
from collections import Counter
from collections.abc import Mapping
from functools import partial

from checks.clients.language_load import Background, wait_until_empty
from checks.clients.languages import Call, Client, Driver
from checks.nodes import FOUR_WORKERS, Cluster, wait_for

TOKEN = "joined-" + "0" * 32
KEYS = '["go.own.*", "typescript.own.*"]'
ACCESS = f'[users.app]\ntoken = "sha256:{hashlib.sha256(TOKEN.encode()).hexdigest()}"\npush = {KEYS}\nsubscribe = {KEYS}\ngroups = {KEYS}\n'
CROWD = 10_000
WAVE = 64


def check(binary: str, commands: Mapping[str, list[str]]) -> str:
    with Cluster(binary, *FOUR_WORKERS, size=1) as cluster:
        for language, command in commands.items():
            crowd(Client(Driver(cluster, language, command), cluster.clients, timeoutMs=100_000), cluster)
    cluster = Cluster(binary, *FOUR_WORKERS, "--message-max", "4KiB", size=1)
    cluster.use_access(ACCESS)
    with cluster:
        for language, command in commands.items():
            client = Client(Driver(cluster, language, command), cluster.clients, token=TOKEN, timeoutMs=100_000)
            bad_neighbours(client)
    return f"{CROWD} callers, and callers beside denied, oversized and rejected messages, get their own outcomes"


def crowd(client: Client, cluster: Cluster) -> None:
    payloads = list(map(str, range(CROWD)))
    for call in [client("push", f"crowd.{number % 100}", payload) for number, payload in enumerate(payloads)]:
        call.result()
    assert stored(cluster, client.own("crowd.*")) == Counter(payloads)


def stored(cluster: Cluster, pattern: str) -> Counter[str]:
    return Counter(cluster.output("sub", pattern, "--from", "earliest", "--until-end", "--quiet").splitlines())


def bad_neighbours(client: Client) -> None:
    """All messages have one partition, so a rejected one would hold its successors back."""
    client("createQueue", "own.full", backlogMax=65_536).result()
    client("createQueue", "own.jobs").result()
    wait_for("the queue is full", partial(is_full, client), pause=0)
    subscriber = client.subscribe("own.log")
    worker = client("work", "own.jobs", concurrency=16)
    good: list[Call] = []
    bad: list[tuple[Call, str]] = []
    payloads = [f"good {number}" for number in range(100)]
    for number, payload in enumerate(payloads):
        good += [client("push", "own.log", payload, partition="one"), client("enqueue", "own.jobs", payload)]
        kinds = [("push", "foreign", "x", "DENIED"), ("push", "own.log", "x" * 5_000, "MESSAGE_TOO_LARGE"),
                 ("push", "own.full", "x" * 4_000, "BACKLOG_FULL"), ("enqueue", "own.jobs", "x" * 5_000, "MESSAGE_TOO_LARGE"),
                 ("enqueue", "own.full", "x" * 4_000, "BACKLOG_FULL")]
        name, key, wrong, code = kinds[number % len(kinds)]
        bad.append((client(name, key, wrong, partition="one"), code))
    for call in good:
        call.result()
    for call, code in bad:
        call.failure(code, "", unknown=False)
    client("push", "own.log", "end", partition="one").result()
    wait_for(f"{subscriber.what} gets all messages", partial(subscriber.times.get, "end"))
    assert Counter(subscriber.events["message"]) == Counter([*payloads, "end"]), subscriber.events["message"]
    assert Counter(worker.expect("done", len(payloads))) == Counter(payloads), worker.events["done"]
    assert not worker.events["error"], worker.events["error"]


def is_full(client: Client) -> bool:
    """Fills the queue by one more job."""
    return client("enqueue", "own.full", "x" * 1_000).fails() and client("push", "own.full", "x" * 1_000, partition="one").fails()


class Waves:
    """Pushes and enqueues in waves of overlapping calls, until `finish`."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.count = 0
        self.is_ending = threading.Event()
        client("createQueue", "waves").result()
        self.thread = Background(self.repeat)

    def repeat(self) -> None:
        while not self.is_ending.wait(0.005):
            numbers = range(self.count, self.count + WAVE)
            calls = [self.client("push", f"wave.{number % 20}", str(number)) for number in numbers]
            for call in calls + [self.client("enqueue", "waves", str(number)) for number in numbers]:
                call.result()
            self.count += WAVE

    def wait_for_progress(self) -> None:
        def has_progress(goal: int = self.count + 2 * WAVE) -> bool:
            self.thread.check()
            return self.count >= goal

        wait_for(f"{self.client.driver.language} continues", has_progress, 120)

    def finish(self, cluster: Cluster) -> int:
        self.is_ending.set()
        self.thread.finish()
        expected = Counter(map(str, range(self.count)))
        worker = self.client("work", "waves", concurrency=32)
        worker.expect("done", self.count)
        wait_until_empty(self.client, "waves")
        for seen in stored(cluster, self.client.own("wave.*")), Counter(worker.events["done"]):
            assert seen == expected, f"{worker.what}: missing: {expected - seen}; twice: {seen - expected}"
        return self.count


def through_faults(binary: str, commands: Mapping[str, list[str]]) -> str:
    with Cluster(binary, *FOUR_WORKERS) as cluster:
        drivers = [Driver(cluster, language, command) for language, command in commands.items()]
        loads = [Waves(Client(driver, cluster.clients, timeoutMs=100_000)) for driver in drivers]

        def wait_for_progress() -> None:
            for load in loads:
                load.wait_for_progress()

        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
            node.kill()
            wait_for_progress()
            cluster.start()
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
            node.send_signal(signal.SIGSTOP)
            wait_for_progress()
            node.send_signal(signal.SIGCONT)
            wait_for_progress()
        for load in loads:
            load.is_ending.set()
        # A node that has just thawed reports an old end of the log.
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
        counts = [load.finish(cluster) for load in loads]
    return f"{counts} joined messages, and as many jobs, were stored once through a kill and a freeze of each node"
