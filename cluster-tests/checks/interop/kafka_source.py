"""The checks of scripts/check kafka in which Kafka changes, or is unusual. Each has a mock cluster of its own."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections import Counter
from pathlib import Path

from checks.interop.kafka_mock import BROKERS, FETCH, Kafka
from checks.nodes import Cluster, wait_for


def subscribe(cluster: Cluster, out: Path, *args: str) -> None:
    """Starts `broky sub` with its output in this file, and waits until it receives new messages."""
    stderr = out.with_suffix(".stderr")
    with out.open("wb") as file, stderr.open("wb") as log:
        cluster.run("sub", *args, stdout=file, stderr=log, stdin=subprocess.DEVNULL)
    wait_for("the subscription is active", lambda: "subscribed to" in stderr.read_text())


class Copy:
    """A new topic, a subscriber of its key, and the values that the subscriber must get."""

    def __init__(self, cluster: Cluster, kafka: Kafka, topic: str, partitions: int = 1) -> None:
        self.cluster, self.kafka, self.topic, self.partitions = cluster, kafka, topic, partitions
        self.out, self.log = cluster.folder / f"{topic[:20]}.out", cluster.folder / f"{topic[:20]}.log"
        self.values: list[str] = []
        self.sources: list[subprocess.Popen[bytes]] = []
        kafka.create(topic, partitions)
        subscribe(cluster, self.out, topic)

    def start(self, *flags: str, binary: str | None = None, at: str | None = None) -> subprocess.Popen[bytes]:
        command = [binary or self.cluster.binary, "kafka", "--topic", self.topic, "--kafka", at or self.kafka.addresses]
        command += ["--from", "earliest", "--server", ",".join(self.cluster.clients), *flags]
        with self.log.open("ab") as log:
            source = self.cluster.spawn(command, stderr=log)
        self.sources.append(source)
        return source

    def add(self, count: int) -> None:
        new = [str(len(self.values) + number) for number in range(count)]
        self.kafka.fill(self.topic, new, self.partitions)
        self.values += new

    def check(self) -> None:
        """Waits for all values. None may have come twice before the last one."""
        deadline = time.monotonic() + 20
        while not set(got := self.out.read_text().splitlines()) >= set(self.values) and time.monotonic() < deadline:
            time.sleep(0.05)
        missing, extra = Counter(self.values) - Counter(got), Counter(got) - Counter(self.values)
        assert not missing and not extra, (
            f"{sum(missing.values())} records are missing, {sum(extra.values())} are too many\n{self.log.read_text()}"
        )

    def finish(self) -> None:
        self.check()
        for source in self.sources:
            source.kill()


def check_new_topic(cluster: Cluster, kafka: Kafka) -> str:
    """A topic is created again and grows past the position, while the source is paused."""
    copy = Copy(cluster, kafka, "again", 2)
    source = copy.start()
    copy.add(20)
    copy.check()
    source.send_signal(signal.SIGSTOP)
    kafka.control("topic_delete", "again")
    kafka.create("again", 2)
    copy.add(100)
    source.send_signal(signal.SIGCONT)
    copy.finish()
    return "all 100 records of the new topic"


def check_new_versions(cluster: Cluster, kafka: Kafka) -> str:
    """The brokers accept only the versions of Fetch that can carry zstd."""
    kafka.control("set_apiversion", FETCH, 10, 11)
    copy = Copy(cluster, kafka, "versions")
    copy.add(10)
    copy.start()
    copy.finish()
    return "Fetch 10 to 11"


def check_brokers(cluster: Cluster, kafka: Kafka) -> str:
    """200 partitions share their connections, and follow their leaders when the broker of --kafka is gone."""
    copy = Copy(cluster, kafka, "wide", 200)
    addresses = kafka.addresses.split(",")
    source = copy.start(at=addresses[0])
    copy.add(1000)
    copy.check()
    ports = [port for port in remote_ports(source.pid) if f"127.0.0.1:{port}" in addresses]
    assert BROKERS <= len(ports) <= 2 * BROKERS, f"{len(ports)} connections to Kafka"
    for partition in range(200):
        kafka.control("partition_set_leader", "wide", partition, 2 + partition % 2)
    kafka.control("broker_set_down", 1)
    copy.add(1000)
    copy.finish()
    return f"{len(ports)} connections for 200 partitions"


def check_names(cluster: Cluster, kafka: Kafka) -> str:
    """The longest name works, and so do two names that differ only in the place of a dot."""
    names = {"kafka": "t" * 249, "a.b": "c", "a": "b.c"}
    copies = {source: Copy(cluster, kafka, topic) for source, topic in names.items()}
    for source, copy in copies.items():
        copy.add(3)
        copy.start("--source", source)
        copy.check()
    for copy in copies.values():
        copy.finish()
    return "three topics at the same time"


def check_released_source(cluster: Cluster, kafka: Kafka, old: str) -> str:
    """Sources of a release and of this version share the lock, and continue at each other's position."""
    copy = Copy(cluster, kafka, "released", 4)
    source = copy.start(binary=old)
    for turn, binary in enumerate((cluster.binary, old, cluster.binary), 1):
        copy.add(400)
        copy.check()
        successor = copy.start(binary=binary)
        wait_for("the successor waits", lambda: copy.log.read_text().count("another source") == len(copy.sources) - 1)
        source.send_signal(signal.SIGTERM if turn == 3 else signal.SIGKILL)
        source.wait()
        source = successor
    copy.add(400)
    copy.finish()
    return "old, new, old, new: 1600 records once"


def remote_ports(pid: int) -> list[int]:
    """The port at the other end of each TCP connection of a process."""
    sockets = {os.path.realpath(link).rsplit(":", 1)[-1].strip("[]") for link in Path(f"/proc/{pid}/fd").iterdir()}
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    return [int(row[2].split(":")[1], 16) for row in rows if row[9] in sockets]
