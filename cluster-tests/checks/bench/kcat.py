"""Compares how fast `broky kafka` copies a topic with how fast `kcat -C` reads it.

    scripts/bench/kcat --kafka 127.0.0.1:9092 --topic bench --fill 4000000

Needs kcat, and a topic of your own that no other program writes to. --fill first adds so many records of 128 B.
Without --kafka, the script uses the mock cluster of the package confluent-kafka. That only shows that the script works.

Both programs read the whole topic, in turns. Each time counts from the start of the process. kcat writes to /dev/null,
and the faster one of its two settings counts. The source has finished when fresh nodes with four workers have stored all
records. Only processes started here are ended, by their process id.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import time
from argparse import Namespace

from checks.bench.brokers import Broker, need_binary, need_tool
from checks.bench.tables import table
from checks.nodes import ROOT

RECORD_BYTES = 128
SECONDS_MAX = 300
SHAPES = {"one node": "broky-1x4", "three nodes, three copies": "broky-3x4"}
# By default, librdkafka pauses for up to a second whenever its queue is full.
KCAT_SETTINGS: tuple[list[str], ...] = ([], ["-X", "queued.min.messages=10000000", "-X", "queued.max.messages.kbytes=2000000"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kafka", metavar="ADDR,..")
    parser.add_argument("--topic", required=True)
    parser.add_argument("--fill", type=int, default=0, metavar="N")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--binary", dest="broky", type=need_binary, default=str(ROOT / "target/release/broky"))
    options = parser.parse_args()
    options.kafka = options.kafka or start_mock(options.topic)
    kcat = [need_tool("kcat"), "-q", "-b", options.kafka, "-t", options.topic]
    if options.fill:
        lines = "".join(f"{number:0{RECORD_BYTES}}\n" for number in range(options.fill))
        subprocess.run([*kcat, "-P"], input=lines.encode(), check=True)
    count = len(subprocess.check_output([*kcat, "-C", "-o", "beginning", "-e", "-f", "x"]))
    if count == 0:
        sys.exit("kcat: the topic is empty; add --fill N")
    seconds: dict[str, list[float]] = {name: [] for name in ("kcat -C", *SHAPES)}
    for _ in range(options.runs):
        seconds["kcat -C"].append(min(read([*kcat, *settings], count) for settings in KCAT_SETTINGS))
        for name, shape in SHAPES.items():
            seconds[name].append(copy(options, shape, count))
    rates = {name: count / statistics.median(times) for name, times in seconds.items()}
    rows = [(name, f"{rate / 1e6:.2f} M/s", f"{rate / rates['kcat -C']:.2f}x") for name, rate in rates.items()]
    print(table((f"{count} records", "rate", "against kcat"), rows))


def start_mock(topic: str) -> str:
    """Returns the addresses of a mock cluster with this topic. It ends with the process."""
    from checks.interop.kafka_mock import Kafka  # only the mock needs confluent-kafka

    kafka = Kafka()
    kafka.create(topic, partitions=3)
    return kafka.addresses


def read(kcat: list[str], count: int) -> float:
    begun = time.monotonic()
    subprocess.run([*kcat, "-C", "-o", "beginning", "-c", str(count)], stdout=subprocess.DEVNULL, check=True)
    return time.monotonic() - begun


def copy(options: Namespace, shape: str, count: int) -> float:
    with Broker(shape, options) as broker:

        def stored() -> float:
            return sum(node.metrics()["broky_push_messages_total"] for node in broker.nodes)

        command = [options.broky, "kafka", "--kafka", options.kafka, "--topic", options.topic, "--from", "earliest"]
        begun = time.monotonic()
        source = broker.spawn([*command, *broker.flags])
        # The stored positions count as messages too. They are few, so the error is far below a percent.
        while stored() < count:
            if source.poll() is not None or time.monotonic() - begun > SECONDS_MAX:
                sys.exit(f"kcat: the source has copied only {stored():.0f} of {count} records")
            time.sleep(0.05)
        return time.monotonic() - begun
