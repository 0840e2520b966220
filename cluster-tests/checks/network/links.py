"""Measures broky on distant links, and with many subscriptions. Nodes have four workers. Needs root.

    scripts/check links [--binary target/release/broky] [--wheel FILE] [PART ...]

    speed    Pushes, deliveries, history and copies of one key at 80 and 150 ms, as shares of one plain TCP connection.
    threads  The time of a push at 150 ms, when 16 threads share a producer. Needs --wheel.
    many     30,000 idle subscriptions: their CPU time, and their return after the death of their node. Needs --wheel.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time
import zipfile
from argparse import Namespace

from checks.network.clients import MEASURE_SECONDS, WARMUP_SECONDS, plain_tcp_rate, producer, subscriber
from checks.network.lab import Lab
from checks.network.parts import run
from checks.nodes import Server, cpu_seconds, new_parser

THREE = [0, 1, 2]
SUBSCRIPTIONS = 30_000
THREADS = """
import concurrent.futures, random, statistics, sys, time, broky
def push(_):
    time.sleep(random.random() / 10)
    begun = time.monotonic()
    client.push("key", "x")
    return time.monotonic() - begun
with broky.connect(sys.argv[1]) as client, concurrent.futures.ThreadPoolExecutor(16) as threads:
    print(round(1000 * statistics.median(threads.map(push, range(400)))))
"""
MANY = f"""
import asyncio, sys, broky
async def read(subscription):
    async for message in subscription:
        got.add(subscription)
        if len(got) == {SUBSCRIPTIONS}:
            print("all have the message", flush=True)
async def main():
    async with broky.aio.connect(sys.argv[1], zone="a") as client:
        readers = [asyncio.create_task(read(await client.subscribe([f"user.{{n}}", "load.0"]))) for n in range({SUBSCRIPTIONS})]
        print("open", flush=True)
        await asyncio.gather(*readers)
got = set()
asyncio.run(main())
"""


def rate(net: Lab, sources: list[int], target: int, process: subprocess.Popen[bytes] | Server) -> float:
    """The MB/s to a host, over the same seconds as for plain TCP. Ends the process."""
    time.sleep(WARMUP_SECONDS)
    before = net.carried(sources, [target])
    time.sleep(MEASURE_SECONDS)
    after = net.carried(sources, [target])
    process.kill()
    return (after - before) / MEASURE_SECONDS / 1e6


def rates(args: Namespace, ms: int) -> dict[str, float]:
    with Lab(args.binary, 3) as net:
        net.cluster([0, 1], "--replicas", 1, "--min-isr", 1)
        producer(net, 0, [0], keys=1, lines=400_000).wait()
        holder = int(net.total([1], "broky_push_messages_total") > 0)
        other = 1 - holder
        net.rtt([holder], [other, 2], ms)
        found = {
            "TCP": plain_tcp_rate(net, holder, 2),
            "deliveries": rate(net, [holder], 2, subscriber(net, 2, [holder], "load.*", "--from", "earliest")),
            "history": rate(net, [holder], other, subscriber(net, 2, [other], "load.*", "--from", "earliest")),
            "pushes": rate(net, [2], holder, producer(net, 2, [holder], keys=1)),
        }
    with Lab(args.binary, 3) as net:
        net.cluster(THREE)
        producer(net, 0, THREE, keys=1, lines=400_000).wait()
        net.rtt([2], [0, 1], ms)
        net.restart(2)
        net.wait_for("first copied message", lambda: net.total([2], "broky_replication_messages_total"))
        return {**found, "copies": rate(net, [0, 1], 2, net.nodes[2])}


def speed(args: Namespace) -> str:
    lines = []
    for ms in 80, 150:
        found = rates(args, ms)
        tcp = found.pop("TCP")
        lines.append(f"{ms} ms: TCP {tcp:.1f} MB/s; " + ", ".join(f"{name} {it / tcp:.2f}" for name, it in found.items()))
    return "".join(f"\n        {line}" for line in lines)


def python(net: Lab, wheel: str | None, program: str) -> subprocess.Popen[bytes]:
    """Starts a program with the Python client on the last host."""
    assert wheel, "this part needs --wheel: run scripts/build-wheel"
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(net.folder / "wheel")
    return net.spawn(net.on_host(net.size - 1, sys.executable, "-c", program, net.addresses([0])),
                     env={**os.environ, "PYTHONPATH": str(net.folder / "wheel")}, stdout=subprocess.PIPE)


def threads(args: Namespace) -> str:
    with Lab(args.binary, 2) as net:
        net.cluster([0])
        net.rtt([0], [1], 150)
        return f"{int(python(net, args.wheel, THREADS).communicate(timeout=60)[0])} ms at the median"


def many(args: Namespace) -> str:
    def counts() -> list[float]:
        return [net.nodes[0].cpu_seconds(), cpu_seconds(client.pid), net.carried(THREE, [3])]

    with Lab(args.binary, 4) as net:
        net.cluster(THREE, zones="abc")
        client = python(net, args.wheel, MANY)
        resource.prlimit(client.pid, resource.RLIMIT_NOFILE, (1024, 1024))
        assert client.stdout and client.stdout.readline(), "the client has ended"
        time.sleep(5)
        before = counts()
        time.sleep(20)
        node, own, traffic = ((after - it) / 20 for it, after in zip(before, counts(), strict=True))
        connections = net.status(0)["connections"]
        net.nodes[0].kill()
        producer(net, 3, [1], keys=1, lines=1)
        os.set_blocking(client.stdout.fileno(), False)
        took = net.wait_for("message at all subscriptions", client.stdout.read, 120)
        return (f"idle: {node:.1%} of a core at the node, {own:.1%} at the client, {traffic / SUBSCRIPTIONS:.1f} B/s each, "
                f"{connections} connections; back after {took:.1f} s, on {net.total([1, 2], 'broky_connections_open')}")


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel")
    run(parser, {part.__name__: part for part in (speed, threads, many)})
