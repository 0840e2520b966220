"""Compares Celery on broky with Celery on Valkey, each as broker and result backend, with Celery's defaults.

    python3 -m venv target/bench && target/bench/bin/pip install './python[celery]' 'celery[redis]'
    target/bench/bin/python scripts/bench/tasks [--binary target/release/broky] [--runs 3] [--tasks 3000]

One process sends tasks to one prefork worker with two processes. The brokers take turns, each run with fresh servers.
broky's nodes have four workers. Prints a Markdown table with the medians. Needs valkey-server on PATH.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Callable
from typing import Any

from checks.bench.brokers import Broker, need_valkey
from checks.bench.celery_tasks import create
from checks.bench.tables import table
from checks.nodes import ROOT, new_parser

KINDS = {"valkey": "Valkey", "broky-1x4": "broky, one copy", "broky-3x4": "broky, three copies"}
SECONDS = 300


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=3000)
    options = parser.parse_args()
    tools = Namespace(broky=options.binary, valkey_server=need_valkey(None))
    runs = [{kind: measure(kind, tools, options.tasks) for kind in KINDS} for _ in range(options.runs)]
    rows = []
    for work in WORKS:
        valkey, *others = (statistics.median(run[kind][work] for run in runs) for kind in KINDS)
        rows.append([work, f"{valkey:,.0f}", *(f"{rate:,.0f} ({rate / valkey:.2f}x)" for rate in others)])
    print(table(["tasks a second", *KINDS.values()], rows))


def measure(kind: str, tools: Namespace, tasks: int) -> dict[str, float]:
    with Broker(kind, tools) as broker:
        url = f"{'redis' if kind == 'valkey' else 'broky'}://{','.join(broker.clients)}"
        command = [sys.executable, "-B", "-m", "celery", "--quiet", "--app", "checks.bench.celery_tasks:app", "worker",
                   "--concurrency", "2"]
        worker = broker.spawn(command, cwd=ROOT / "cluster-tests", env={**os.environ, "BENCH_URL": url},
                              stdout=subprocess.DEVNULL)
        try:
            with create(url) as app:
                add = app.tasks["add"]
                with_results(add, 100)
                rates = {}
                for name, work in WORKS.items():
                    begun = time.perf_counter()
                    rates[name] = work(add, tasks) / (time.perf_counter() - begun)
                return rates
        finally:
            worker.terminate()
            worker.wait(SECONDS)


def with_results(add: Any, tasks: int) -> int:
    results = [add.delay(number, 1) for number in range(tasks)]
    assert [result.get(SECONDS) for result in results] == list(range(1, tasks + 1))
    return tasks


def without_results(add: Any, tasks: int) -> int:
    """The queue keeps its order, so all tasks have begun when the last one ends."""
    for number in range(tasks - 1):
        add.apply_async((number, 1), ignore_result=True)
    return tasks - 1 + with_results(add, 1)


def one_at_a_time(add: Any, tasks: int) -> int:
    return sum(with_results(add, 1) for _ in range(max(tasks // 5, 1)))


WORKS: dict[str, Callable[[Any, int], int]] = {
    "sent at once, with results": with_results,
    "sent at once, without results": without_results,
    "one at a time, each result awaited": one_at_a_time,
}
