"""Checks `broky fanout` and `broky kafka` against librdkafka's mock cluster, which speaks the protocol of Kafka.

    scripts/check kafka [--binary target/release/broky] [--old PATH] [CHECK..]

The check that judges a time runs alone, and then the others run side by side. Each prints one line with its figures, and fails with a reason. They need the Python package
confluent-kafka. `check_released` runs only when you name it. It needs the binary of a release, which `scripts/build-released last` builds.
"""

from __future__ import annotations

import json
import queue
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import IO

from checks.interop import kafka_source
from checks.interop.kafka_mock import Kafka
from checks.interop.kafka_source import subscribe
from checks.nodes import FOUR_WORKERS, Cluster, connect_to, get, wait_for
from checks.script import RELEASES, ROOT, choose, code_blocks, need_binary, new_parser, run_part, side_by_side
from checks.traffic import expect_once_and_in_order

RELEASE = RELEASES[-1]
PARTITIONS = 4
RECORDS = 30_000


def varint(message: bytes, at: int) -> tuple[int, int]:
    """The number that begins at this index, and the index after it."""
    value = shift = 0
    while True:
        value |= (message[at] & 0x7F) << shift
        shift += 7
        at += 1
        if message[at - 1] < 0x80:
            return value, at


class Instance:
    """A service instance: acknowledges each record on receipt, or none. It always answers ack requests."""

    def __init__(self, address: str, name: str, sends_acks: bool = True) -> None:
        self.socket = connect_to(address, None)
        self.socket.sendall(name.encode() + b"\n")
        self.sends_acks = sends_acks
        self.values: queue.Queue[tuple[str, int, int]] = queue.Queue()
        self.seen: list[str] = []
        self.stall = 0.0
        threading.Thread(target=self.work, args=(self.socket.makefile("rb"),), daemon=True).start()

    def work(self, stream: IO[bytes]) -> None:
        latest = None
        while len(prefix := stream.read(4)) == 4:
            message = stream.read(int.from_bytes(prefix, "little"))
            numbers = {8: 0, 16: 0}
            end = 0
            while end < len(message) and message[end] in numbers:
                numbers[message[end]], end = varint(message, end + 1)
            is_record = message[end : end + 1] == b"\x1a"
            if self.sends_acks or not is_record:
                # A record begins with its partition and offset, which are also its acknowledgement.
                self.socket.sendall(end.to_bytes(4, "little") + message[:end])
            if is_record:
                value = message[varint(message, end + 1)[1] :]
                self.seen.append(value.decode())
                self.values.put((value.decode(), numbers[8], numbers[16]))
                now = time.monotonic()
                self.stall = max(self.stall, now - (latest or now))
                latest = now

    def next(self) -> tuple[str, int, int]:
        """The next record, which must arrive within two seconds."""
        return self.values.get(timeout=2)

    def close(self) -> None:
        self.socket.shutdown(socket.SHUT_RDWR)


def start_daemon(cluster: Cluster, topic: str, *flags: str) -> str:
    """Starts `broky fanout`, and returns the address for instances."""
    stderr = cluster.folder / f"fanout-{topic}-{time.monotonic()}"
    with stderr.open("wb") as file:
        cluster.run("fanout", "--id", "s", "--topic", topic, "--listen", "127.0.0.1:0", *flags, stderr=file)
    wait_for("the daemon is ready", lambda: "fanout: ready" in stderr.read_text(), 20)
    found = re.search(r"instances connect to ([\d.:]+),", stderr.read_text())
    assert found, stderr.read_text()
    return found.group(1)


def wait_for_members(cluster: Cluster, count: int) -> None:
    """Waits until the daemons have this many instances in their groups."""

    def members() -> int:
        groups = json.loads(get(cluster.admins[0], "/groups") or "{}").get("groups", [])
        return sum(len(group["members"]) for group in groups if group["name"].startswith("fanout."))

    wait_for(f"{count} instances are members", lambda: members() == count)


def check_instances(cluster: Cluster, kafka: Kafka) -> str:
    """The three scenarios of the original's own tests: one instance, two, and one that acknowledges nothing."""
    kafka.create("test_topic", PARTITIONS)
    # With the default of 50 ms, a busy machine would also suspend the instances that acknowledge.
    address = start_daemon(cluster, "test_topic", "--kafka", kafka.addresses, "--ack-timeout", "400ms")
    slowest = 0.0
    for scenario, names in enumerate((["INSTANCE_0"], ["INSTANCE_0", "INSTANCE_1"], ["dead", "INSTANCE_1"])):
        instances = [Instance(address, name, name != "dead") for name in names]
        wait_for_members(cluster, len(names))
        begun = time.monotonic()
        expected = {f"{scenario}-{number}" for number in range(3)}
        for number in range(3):
            kafka.push("test_topic", f"{scenario}-{number}", partition=number)
        values: set[str] = set()
        while values != expected:
            assert time.monotonic() - begun < 6, f"scenario {scenario}: only {values}"
            for instance in instances:
                while instance.sends_acks and not instance.values.empty():
                    value, partition, offset = instance.next()
                    assert value == f"{offset}-{partition}", (value, partition, offset)
                    # A record of the previous scenario arrives again if its instance left too early.
                    values |= {value} & expected
            time.sleep(0.001)
        slowest = max(slowest, time.monotonic() - begun)
        assert all(instance.seen for instance in instances), f"scenario {scenario}: an instance got no record"
        for instance in instances:
            instance.close()
        wait_for_members(cluster, 0)
    assert slowest < 2, f"{slowest:.2f} s for three records"
    return f"three scenarios, the slowest took {slowest * 1000:.0f} ms"


def check_example(cluster: Cluster, _kafka: Kafka) -> str:
    """The Python instance of docs/tools/fanout.md prints a pushed record."""
    port = start_daemon(cluster, "orders").rsplit(":", 1)[1]
    example = code_blocks("docs/tools/fanout.md", "python")[0]
    out = cluster.folder / "example"
    with out.open("wb") as file:
        instance = cluster.spawn([sys.executable, "-c", example.replace("4987", port)], stdout=file)
    cluster.run("push", "orders", stdin=subprocess.PIPE).communicate(b"one chair\n", timeout=60)
    wait_for("the example prints the record", lambda: out.read_text().startswith("one chair\n"))
    instance.kill()
    return "the instance of the manual prints its record"


def check_records(cluster: Cluster, kafka: Kafka) -> str:
    """Records with every compression arrive with their key, headers and timestamp, also those of a new topic."""
    codecs = ["gzip", "snappy", "lz4", "zstd"]
    out, stderr = cluster.folder / "json", cluster.folder / "codecs"
    subscribe(cluster, out, "codecs", "--format", "json")
    with stderr.open("wb") as file:
        cluster.run("kafka", "--topic", "codecs", "--kafka", kafka.addresses, stderr=file)
    wait_for("the source waits for the topic", lambda: "no such topic yet" in stderr.read_text(), 20)
    for codec in codecs:
        producer = kafka.new_producer(**{"compression.type": codec, "linger.ms": 50})
        for _ in range(100):
            producer.produce("codecs", codec * 100, "k", 3, timestamp=1_700_000_000_123, headers=[("h", b"1")])
        assert producer.flush(10) == 0
    wait_for("all records arrive", lambda: out.read_bytes().count(b"\n") >= 100 * len(codecs), 20)
    for offset, line in enumerate(out.read_text().splitlines()):
        record = json.loads(line)
        assert record["payload"] == codecs[offset // 100] * 100, line
        headers = {"h": "1", "kafka-key": "k", "kafka-partition": "3", "kafka-offset": str(offset)}
        assert record["headers"] == headers and record["ts_producer"] == "1700000000123000000", line
    return f"{', '.join(codecs)}: 100 records of each"


def check_copy(cluster: Cluster, kafka: Kafka) -> str:
    """Under load, the source is killed three times, and the leader of a partition once. Each record is copied once, and
    the instances of a daemon get all of them."""
    kafka.create("load", PARTITIONS)
    out, stderr = cluster.folder / "sub", cluster.folder / "kafka"
    subscribe(cluster, out, "load")

    def start() -> subprocess.Popen[bytes]:
        with stderr.open("wb") as file:
            return cluster.run("kafka", "--topic", "load", "--kafka", kafka.addresses, stderr=file)

    def wait_for_source() -> None:
        wait_for("the source copies", lambda: "copying" in stderr.read_text(), 20)

    source = start()
    wait_for_source()
    instances = [Instance(start_daemon(cluster, "load"), name) for name in ("a", "b")]
    begun = time.monotonic()
    for number in range(RECORDS):
        kafka.push("load", f"{number % PARTITIONS} {number // PARTITIONS}", partition=number % PARTITIONS)
        if number % 1000 == 0:
            time.sleep(0.2)
        if number in (RECORDS // 5, RECORDS // 3, RECORDS // 2):
            wait_for_source()
            source.send_signal(signal.SIGKILL)
            source.wait()
            source = start()
        if number == RECORDS * 2 // 3:
            cluster.node(cluster.nodes[0].report("/explain?key=load&partition=load/0")["leader"]).kill()
    kafka.flush()
    wait_for("the last record arrives", lambda: out.read_bytes().count(b"\n") >= RECORDS, 30)
    seconds = time.monotonic() - begun
    time.sleep(0.5)
    records = ((partition, int(number)) for partition, number in map(str.split, out.read_text().splitlines()))
    expect_once_and_in_order("the subscriber", records, Counter(str(n % PARTITIONS) for n in range(RECORDS)))
    wait_for("the instances have every record", lambda: len({v for i in instances for v in i.seen}) == RECORDS, 30)
    repeated = sum(len(instance.seen) for instance in instances) - RECORDS
    stall = max(instance.stall for instance in instances)
    assert stall < 10, f"an instance got nothing for {stall:.1f} s"
    return (
        f"{RECORDS} records once and in order in {seconds:.1f} s; 3 sources and 1 leader killed; "
        f"instances got {repeated} twice, and waited at most {stall:.1f} s"
    )


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--old", metavar="PATH", default=str(ROOT / "target/released" / RELEASE / "broky"),
                        help=f"a binary of a release, with its tools (default target/released/{RELEASE}/broky)")
    parser.add_argument("checks", nargs="*", metavar="CHECK", help="only these checks, such as check_copy")
    options = parser.parse_args()

    def check_released(cluster: Cluster, kafka: Kafka) -> str:
        return kafka_source.check_released_source(cluster, kafka, options.old)

    # The first one counts the members of all groups, and the second one kills a node.
    with_own_cluster = (check_instances, check_copy)
    checks = {check.__name__: check for check in (
        *with_own_cluster, check_example, check_records, kafka_source.check_new_topic, kafka_source.check_new_versions,
        kafka_source.check_brokers, kafka_source.check_names, check_released,
    )}
    names = options.checks or [name for name in checks if name != "check_released"]
    if "check_released" in names:
        need_binary(options.old, f"scripts/build-released {RELEASE}")

    def run(check: Callable[[Cluster, Kafka], str]) -> str:
        if check not in with_own_cluster:
            return check(shared, Kafka())
        with Cluster(options.binary, *FOUR_WORKERS) as cluster:
            return check(cluster, Kafka())

    parts = choose({name: partial(run, check) for name, check in checks.items()}, names)
    if timed := parts.pop("check_instances", None):
        run_part("check_instances", timed)
    with Cluster(options.binary, *FOUR_WORKERS) as shared:
        assert side_by_side(parts), "a check has failed"
