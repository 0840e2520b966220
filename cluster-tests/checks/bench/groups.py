"""Compares groups and retained values with the last release, on nodes with four workers.

    scripts/build-released last && python3 -m venv target/bench && target/bench/bin/pip install ./python
    target/bench/bin/python scripts/bench/groups [--binary target/release/broky] [--old PATH] [--runs 5] [--values N]

The two versions take turns, each with fresh nodes. Prints a Markdown table with the medians.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import threading
import time
from collections.abc import Callable
from functools import partial

import broky

from checks.bench.tables import table
from checks.nodes import RELEASES, ROOT, Cluster, get, need_binary, new_parser

MEMBERS = 4
SLOW_JOBS = 40
JOB_SECONDS = 0.2
LATE_SECONDS = 0.3  # after which all members but the first join


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--old", default=str(ROOT / "target/released" / RELEASES[-1] / "broky"), help="the last release")
    parser.add_argument("--values", type=int, default=1_000_000, help="of the second lookup; at least 9")
    options = parser.parse_args()
    old = need_binary(options.old, "scripts/build-released last")
    works: dict[str, Callable[[str], float]] = {
        "fast jobs, one node, in k/s": partial(fast_jobs, 1),
        "fast jobs, three nodes, in k/s": partial(fast_jobs, 3),
        "slow jobs, as a multiple of the ideal time": slow_jobs,
        "one key among 1,000 values, in ms": partial(exact_key, 1_000),
        f"one key among {options.values:,} values, in ms": partial(exact_key, options.values),
    }
    rows = []
    for name, work in works.items():
        runs = [(work(old), work(options.binary)) for _ in range(options.runs)]
        before, now = (statistics.median(figures) for figures in zip(*runs))
        rows.append([name, f"{before:,.2f}", f"{now:,.2f}", f"{now / before:.3f}x"])
    print(table(["work", RELEASES[-1], "this version", "ratio"], rows))


def fast_jobs(nodes: int, binary: str) -> float:
    with Cluster(binary, "--workers", "4", "--memory", "128MiB", size=nodes) as cluster:
        bench = cluster.run("bench", "--members", str(MEMBERS), "--credit", "256", "--seconds", "2", "--json",
                            stdout=subprocess.PIPE)
        report = json.loads(bench.communicate()[0])
        assert bench.returncode == 0, report
        return float(report["delivered_per_second"]) / 1000


def slow_jobs(binary: str) -> float:
    done = threading.Semaphore(0)

    def work(member: broky.Member) -> None:
        for job in member:
            with job:
                time.sleep(JOB_SECONDS)
            done.release()

    with Cluster(binary, "--workers", "4", size=1) as cluster, broky.connect(cluster.clients[0]) as client:
        first = client.group("workers", "job")
        cluster.push(b"x\n" * SLOW_JOBS, "job")
        begun = time.monotonic()
        threading.Thread(target=work, args=(first,)).start()
        time.sleep(LATE_SECONDS)
        for _ in range(MEMBERS - 1):
            threading.Thread(target=work, args=(client.group("workers"),)).start()
        assert all(done.acquire(timeout=60) for _ in range(SLOW_JOBS)), "jobs are missing"
        return (time.monotonic() - begun) * MEMBERS / (SLOW_JOBS * JOB_SECONDS + (MEMBERS - 1) * LATE_SECONDS)


def exact_key(values: int, binary: str) -> float:
    with Cluster(binary, "--workers", "4", "--memory", "2GiB", size=1) as cluster:
        cluster.push("".join(f"price.{n}\t17\n" for n in range(values)).encode(), "--keyed", "--retain")
        times = []
        for n in range(9):
            begun = time.perf_counter()
            assert f'"price.{n}"' in (get(cluster.clients[0], f"/v1/values?pattern=price.{n}") or "")
            times.append(time.perf_counter() - begun)
        return 1000 * statistics.median(times)
