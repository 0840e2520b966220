"""Measures pushed and enqueued jobs, scheduled jobs, planned stops, and jobs over HTTP, on nodes with four workers.

    python3 -m venv target/bench && target/bench/bin/pip install ./python redis
    target/bench/bin/python scripts/bench/jobs [--binary target/release/broky] [--old PATH] [--runs 3] [--quick] [PART...]

The parts `plain`, `named` and `scale` print ratios. Their two sides take turns on fresh nodes, and the medians count. They need
no Python package, and `plain` needs the last release. The part `handler` needs valkey-server.
"""

from __future__ import annotations

import json
import re
import statistics
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime, timezone
from functools import partial
from http.client import HTTPConnection
from importlib import import_module

from checks.bench.brokers import Broker, need_valkey
from checks.bench.tables import table
from checks.nodes import MIB, Cluster
from checks.script import RELEASES, ROOT, choose, in_turn, need_binary, need_tool, new_parser

Figures = dict[str, float]
MEMBERS = ("--members", "4", "--credit", "256")
# Each job has the time of its enqueue. After the last one, the worker prints the waits.
HANDLER = """
import json, sys, time
waits = []
def handle(sent):
    waits.append(time.monotonic() - float(sent))
    if len(waits) == 1:
        print(flush=True)
    if len(waits) > int(sys.argv[2]):
        print(json.dumps(waits[1:]), flush=True)
"""
WORKERS = {
    "broky": """
import broky
broky.connect(sys.argv[1]).work("mail", lambda job: handle(job.payload))
""",
    "valkey": """
import redis
client = redis.from_url(f"redis://{sys.argv[1]}", protocol=2)
client.xgroup_create("mail", "workers", "0", mkstream=True)
while True:
    [[_, [[entry, fields]]]] = client.xreadgroup("workers", "one", {"mail": ">"}, count=1, block=0)
    handle(fields[b"sent"])
    client.xack("mail", "workers", entry)
""",
}


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--quick", action="store_true", help="a hundredth of the jobs: for a look, not for a claim")
    parser.add_argument("--old", default=str(ROOT / "target/released" / RELEASES[-1] / "broky"), help="for the part `plain`")
    parser.add_argument("--runs", type=int, default=3, help="of each side of a ratio")
    options = parser.parse_args()
    divisor, runs, seconds = (100, 1, 0.2) if options.quick else (1, options.runs, 3.0)
    parts: dict[str, Callable[[str], str]] = {
        "plain": partial(plain, old=options.old, runs=runs, seconds=seconds),
        "named": partial(named, runs=runs, seconds=seconds),
        "scale": partial(scale, runs=runs, jobs=1_000_000 // divisor),
        "handler": partial(handler, runs=runs, jobs=3000 // divisor),
        "lateness": lateness,
        "stop": partial(stop, jobs=150_000 // divisor),
        "http": partial(http, jobs=300_000 // divisor),
    }
    in_turn(choose({name: partial(part, options.binary) for name, part in parts.items()}, options.parts))


def compare(runs: int, sides: dict[str, Callable[[], Figures]]) -> str:
    """A table with the medians of two sides, and the ratio of the second to the first."""
    results = [[measure() for measure in sides.values()] for _ in range(runs)]
    rows = []
    for figure in results[0][0]:
        first, second = (statistics.median(run[figure] for run in side) for side in zip(*results))
        rows.append([figure, f"{first:,.2f}", f"{second:,.2f}", f"{second / first:.2f}x"])
    return f"\n{table(['', *sides, 'ratio'], rows)}\n"


def flow(binary: str, seconds: float, *flags: str) -> Figures:
    """Jobs of 128 bytes, from one producer to four workers. Each figure has fresh nodes."""
    figures = {}
    for size in (1, 3):
        for mode in ("throughput", "one-in-flight"):
            with Cluster(binary, "--workers", "4", "--memory", "512MiB", size=size) as cluster:
                report = cluster.bench(*MEMBERS, "--mode", mode, "--seconds", str(seconds), "--warmup", str(seconds / 3), *flags)
            if mode == "throughput":
                figures[f"{size} node(s), pipelined, k/s"] = report["delivered_per_second"] / 1000
            else:
                for name in ("p50", "p99"):
                    figures[f"{size} node(s), one in flight until a worker has it, {name} in us"] = report["latency_us"][name]
    return figures


def plain(binary: str, old: str, runs: int, seconds: float) -> str:
    """Pushed jobs, each version with its own client."""
    old = need_binary(old, "scripts/build-released last")
    return compare(runs, {"old": partial(flow, old, seconds), "this version": partial(flow, binary, seconds)})


def named(binary: str, runs: int, seconds: float) -> str:
    def measure(*flags: str) -> Figures:
        figures = flow(binary, seconds, *flags)
        for size in (1, 3):
            with Cluster(binary, "--workers", "4", size=size) as cluster:
                report = cluster.bench(*MEMBERS, "--scheduled", "1", "--seconds", "5", *flags)
            figures[f"{size} node(s), one awaited call, p50 in us"] = report["add_one_us"]
        return figures

    return compare(runs, {"pushed": measure, "enqueued with names": partial(measure, "--enqueue")})


def scale(binary: str, runs: int, jobs: int) -> str:
    def measure(*flags: str) -> Figures:
        return due_together(binary, jobs // 10, *flags) | due_together(binary, jobs, *flags)

    return compare(runs, {"pushed": measure, "enqueued with names": partial(measure, "--enqueue")})


def due_together(binary: str, jobs: int, *flags: str) -> Figures:
    """Jobs of one byte on three nodes. A pushed job is removed by its id, and an enqueued one by its name."""
    with Cluster(binary, "--workers", "4", "--memory", "2GiB") as cluster:
        before = max(node.memory_bytes() for node in cluster.nodes)
        report = cluster.bench(*MEMBERS, "--scheduled", str(jobs), "--size", "1", "--seconds", str(5 + jobs / 70_000), *flags)
        memory = max(node.memory_bytes("VmHWM") for node in cluster.nodes) - before
    figures = {
        "until all are scheduled, s": report["add_seconds"],
        "from their time until all are done, s": report["deliver_seconds"],
        "backlog, MiB": report["backlog_bytes"] / MIB,
        "memory that the largest node adds, MiB": memory / MIB,
        "one more job, us": report["add_one_us"],
        "its removal, us": report["remove_one_us"],
    }
    return {f"{jobs:,} jobs: {name}": value for name, value in figures.items()}


def handler(binary: str, runs: int, jobs: int) -> str:
    """From the enqueue in one Python process to the handler in another, with one copy and an idle worker."""
    tools = Namespace(broky=binary, memory="256MiB", valkey_server=need_valkey(None))

    def measure(kind: str) -> Figures:
        with Broker(kind, tools) as server, sender(kind, server.clients[0]) as send:
            worker = server.spawn([sys.executable, "-c", HANDLER + WORKERS[kind], server.clients[0], str(jobs)], stdout=subprocess.PIPE)
            send("0")
            assert worker.stdout and worker.stdout.readline(), "the worker has ended"
            for _ in range(jobs):
                time.sleep(0.001)
                send(str(time.monotonic()))
            waits = sorted(json.loads(worker.stdout.readline()))
        return {f"from the enqueue to the handler, p{rank} in us": 1e6 * waits[jobs * rank // 100] for rank in (50, 99)}

    return compare(runs, {"Valkey stream": partial(measure, "valkey"), "broky": partial(measure, "broky")})


@contextmanager
def sender(kind: str, address: str) -> Iterator[Callable[[str], object]]:
    if kind == "broky":
        with import_module("broky").connect(address) as client:
            client.create_queue("mail")
            yield lambda sent: client.enqueue("mail", sent)
    else:
        with import_module("redis").from_url(f"redis://{address}", protocol=2) as client:
            yield lambda sent: client.xadd("mail", {"sent": sent})


def lateness(binary: str) -> str:
    import broky  # only some parts need the package

    with Cluster(binary, "--workers", "4") as cluster, broky.connect(cluster.clients) as client:
        member = client.group("later", "job.*")
        late = []
        for n in range(200):
            due = time.time() + 0.03
            client.push(f"job.{n}", "", due=datetime.fromtimestamp(due, timezone.utc))
            with member.receive(10):
                late.append(1000 * (time.time() - due))
    late.sort()
    return f"a due job reaches an idle member after {late[0]:.1f} ms at least, p50 {late[100]:.1f} ms, p99 {late[197]:.1f} ms"


def stop(binary: str, jobs: int) -> str:
    with Cluster(binary, "--workers", "4", "--memory", "1GiB", "--save-on-stop", size=1, has_data=True) as cluster:
        node = cluster.nodes[0]
        file = cluster.folder / "n1/saved.bin"
        cluster.create_group("later", "job.*")
        cluster.push(b"".join(b"job.%d\t%s\n" % (n, b"x" * 1000) for n in range(jobs)), "--keyed", "--delay", "1h")
        cluster.push(b"".join(b"value.%d\t%s\n" % (n, b"x" * 1000) for n in range(jobs)), "--keyed", "--retain")
        cluster.wait_for_group("later", "all are scheduled", scheduled_messages=jobs, is_stored=True)
        node.stop()
        size = file.stat().st_size / MIB
        begun = time.monotonic()
        subprocess.run(["cp", "--reflink=never", file, cluster.folder / "copy"], check=True)
        copied = time.monotonic() - begun
        subprocess.run(["sync", cluster.folder / "copy"], check=True)
        synced = time.monotonic() - begun
        cluster.start()
        ready = time.monotonic() - begun - synced
        saved, loaded = map(float, re.findall(r"copies.* seconds=([\d.]+)", node.log_text()))
    return f"{size:.0f} MiB: cp {copied:.2f} s, with sync {synced:.2f} s; save {saved:.2f} s; load {loaded:.2f} s, ready {ready:.2f} s"


def http(binary: str, jobs: int) -> str:
    """One producer and four workers, with jobs of 128 bytes and three copies."""
    lines = []
    for batch in (256, 2048):
        with Broker("jetstream", Namespace(nats_server=need_tool("nats-server"))) as nats:
            run = [binary, "bench", *nats.flags, "--size", "128", "--members", "4", "--consumer", "pull", "--credit", str(batch),
                   "--read-from", "leader", "--seconds", "3", "--json", "--window"]
            theirs = max(json.loads(subprocess.check_output([*run, it]))["delivered_per_second"] for it in ("65536", "524288"))
        ours = http_rate(binary, batch, jobs)
        lines.append(f"\n  batches of {batch}: broky {ours:,.0f}/s, JetStream {theirs:,.0f}/s, {ours / theirs:.2f}x")
    return "".join(lines)


def http_rate(binary: str, batch: int, jobs: int) -> float:
    acked: list[int] = []

    def work(address: str) -> None:
        connection = HTTPConnection(address, timeout=30)
        while sum(acked) < jobs:
            connection.request("POST", f"/v1/groups/work/take?max={batch}&wait_ms=20")
            if receipts := [job["receipt"] for job in json.load(connection.getresponse())["jobs"]]:
                connection.request("POST", "/v1/groups/work/ack", json.dumps(receipts).encode())
                acked.append(json.load(connection.getresponse())["count"])

    with Cluster(binary, "--workers", "4") as cluster, ThreadPoolExecutor(4) as pool:
        cluster.create_group("work", "job", when_full="reject")
        cluster.keep_pushing((b"x" * 128 + b"\n") * jobs, "job")
        begun = time.monotonic()
        list(pool.map(work, (cluster.clients * 2)[:4]))
        return jobs / (time.monotonic() - begun)
