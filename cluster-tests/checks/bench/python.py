"""Compares the Python package with nats-py and JetStream, by the CPU time of the Python process.

    python3 -m venv target/bench && target/bench/bin/pip install ./python nats-py
    target/bench/bin/python scripts/bench/python [--binary target/release/broky] [--runs 3]

Each run starts one broky node and one nats-server with JetStream in memory, on loopback. Both clients use asyncio. The
CPU time includes all threads of the client's process, and excludes the broker and the responder. Prints a Markdown table
with the medians. Needs nats-server on PATH.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import broky
import nats
from nats.aio.msg import Msg
from nats.js import JetStreamContext
from nats.js.api import ConsumerConfig, StorageType

from checks.bench.brokers import Broker, need_binary, need_tool
from checks.bench.tables import table
from checks.nodes import ROOT

PAYLOAD = b"x" * 128
# The number of messages in a measurement. Each takes a second or more.
MESSAGES = {"broky": 500_000, "nats": 40_000}
ROUND_TRIPS = 5_000
# The default credit of a broky member, and so the limit for unacknowledged jobs in JetStream.
JOBS_AHEAD = 256

PUSHES, DELIVERIES, JOBS = "pipelined pushes, each confirmed", "deliveries", "acknowledged jobs"
SINGLE_PUSHES, REQUESTS = "single pushes, each awaited", "requests, one at a time"


class Rates:
    """The measurements of one client: messages per CPU second and per second, for each kind of work."""

    def __init__(self) -> None:
        self.per_cpu_second: dict[str, list[float]] = defaultdict(list)
        self.per_second: dict[str, list[float]] = defaultdict(list)

    @contextlib.contextmanager
    def measure(self, work: str, messages: int) -> Iterator[None]:
        cpu, clock = time.process_time(), time.perf_counter()
        yield
        self.per_cpu_second[work].append(messages / (time.process_time() - cpu))
        self.per_second[work].append(messages / (time.perf_counter() - clock))


async def measure_broky(address: str, rates: Rates) -> None:
    count = MESSAGES["broky"]
    async with broky.aio.connect(address) as client:
        with rates.measure(PUSHES, count):
            async with client.producer() as producer:
                for _ in range(count):
                    await producer.push("bench", PAYLOAD)
        with rates.measure(DELIVERIES, count):
            left = count * len(PAYLOAD)
            async with client.subscribe("bench", start="earliest") as messages:
                async for message in messages:
                    left -= len(message.payload)
                    if left == 0:
                        break
        with rates.measure(JOBS, count):
            left = count * len(PAYLOAD)
            async with client.group("workers", "bench", start="earliest") as jobs:
                async for job in jobs:
                    async with job:
                        left -= len(job.payload)
                    if left == 0:
                        break
        with rates.measure(SINGLE_PUSHES, ROUND_TRIPS):
            for _ in range(ROUND_TRIPS):
                await client.push("single", PAYLOAD)
        async with responder("broky", address):
            await client.request("echo", PAYLOAD)
            with rates.measure(REQUESTS, ROUND_TRIPS):
                for _ in range(ROUND_TRIPS):
                    await client.request("echo", PAYLOAD)


async def measure_nats(address: str, rates: Rates) -> None:
    count = MESSAGES["nats"]
    async with await nats.connect(address) as client:
        stream = client.jetstream()
        await stream.add_stream(name="bench", subjects=["bench", "single"], storage=StorageType.MEMORY)
        with rates.measure(PUSHES, count):
            for _ in range(count):
                await stream.publish_async("bench", PAYLOAD)
            await stream.publish_async_completed()
        with rates.measure(DELIVERIES, count):
            await consume(stream, count, ordered_consumer=True)
        with rates.measure(JOBS, count):
            await consume(stream, count, queue="workers", config=ConsumerConfig(max_ack_pending=JOBS_AHEAD))
            await client.flush()
        with rates.measure(SINGLE_PUSHES, ROUND_TRIPS):
            for _ in range(ROUND_TRIPS):
                await stream.publish("single", PAYLOAD)
        async with responder("nats", address):
            await client.request("echo", PAYLOAD, timeout=10)
            with rates.measure(REQUESTS, ROUND_TRIPS):
                for _ in range(ROUND_TRIPS):
                    await client.request("echo", PAYLOAD, timeout=10)


async def consume(stream: JetStreamContext, count: int, **options: Any) -> None:
    """Reads with a push consumer and a callback, the fastest way of nats-py. It acks after the callback, unless ordered."""
    left, done = count * len(PAYLOAD), asyncio.Event()

    async def take(message: Msg) -> None:
        nonlocal left
        left -= len(message.data)
        if left == 0:
            done.set()

    await stream.subscribe("bench", cb=take, **options)
    await done.wait()


@contextlib.asynccontextmanager
async def responder(system: str, address: str) -> AsyncIterator[None]:
    """Runs `respond` in another process."""
    command = [sys.executable, str(ROOT / "scripts/bench/python"), "--respond", system, address]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None and await process.stdout.readline() == b"ready\n"
        yield
    finally:
        process.kill()
        await process.wait()


async def respond(system: str, address: str) -> None:
    """Replies to each request with its payload. Both responders are plain subscribers."""
    if system == "broky":
        async with broky.aio.connect(address) as client, client.subscribe("echo") as requests:
            print("ready", flush=True)
            async for request in requests:
                await client.reply(request, request.payload)
        return

    async def echo(request: Msg) -> None:
        await request.respond(request.data)

    connection = await nats.connect(address)
    await connection.subscribe("echo", cb=echo)
    await connection.flush()
    print("ready", flush=True)
    await asyncio.Event().wait()


def print_table(ours: Rates, theirs: Rates) -> None:
    rows = []
    for work in ours.per_second:
        cells = [work]
        for both in ((ours.per_cpu_second, theirs.per_cpu_second), (ours.per_second, theirs.per_second)):
            our, their = (statistics.median(rates[work]) for rates in both)
            cells += [f"{our / 1000:,.1f} k", f"{their / 1000:,.1f} k", f"{our / their:.2f}x"]
        rows.append(cells)
    print(table(["work", "broky, per CPU second", "nats-py", "ratio", "broky, per second", "nats-py", "ratio"], rows))


def main() -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=Path, default=ROOT / "target" / "release" / "broky", help="the broky to run")
    parser.add_argument("--runs", type=int, default=3, help="the number of runs of each client")
    parser.add_argument("--respond", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.respond:
        asyncio.run(respond(*arguments.respond))
        return
    binary = need_binary(str(arguments.binary))
    tools = argparse.Namespace(broky=binary, memory="2GiB", nats_server=need_tool("nats-server"))
    ours, theirs = Rates(), Rates()
    for _ in range(arguments.runs):
        with Broker("broky", tools) as server:
            asyncio.run(measure_broky(server.clients[0], ours))
        with Broker("jetstream-1", tools) as server:
            asyncio.run(measure_nats(server.clients[0], theirs))
    print_table(ours, theirs)
