"""Measures a failover under load in broky, JetStream and Valkey: the longest wait of a writer, and the lost writes.

Each run starts three fresh servers on loopback. Four writers send numbered writes of 128 B, and await each confirmation. After
2 to 3 s, the leader gets SIGKILL or SIGSTOP. When all writers get confirmations again, a paused leader gets SIGCONT. The writers
continue for 3 s, and then the script reads all writes back.

All writers share one retry loop over the bare protocols, so that no library's back-off counts. They use broky's HTTP API, not
its Python package. After a refusal, a writer retries in 10 ms. After a broken connection or 200 ms without an answer, it tries
the next server, or asks the next Sentinel. So time-outs can add about 0.4 s to a wait, mostly beside a paused leader.

Only processes started here are ended, by their process id. Standard library only.
Exit code: 0 measured, 2 the measurement failed, 69 a program is missing.
"""

from __future__ import annotations

import argparse
import random
import signal
import statistics
import subprocess
import threading
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPException
from typing import Any, NamedTuple

from checks.bench.brokers import need_valkey
from checks.bench.replicated import READ_SECONDS, WRITERS, Broky, JetStream, System, Valkey, payload_of
from checks.bench.runs import say
from checks.bench.tables import table
from checks.nodes import ROOT, Cluster, exit_on_sigterm, need_binary, need_tool

ANSWER_SECONDS = 0.2  # the time-out of a writer
RETRY_SECONDS = 0.01
BEFORE_SECONDS = (2, 3)  # random, so that the fault has no fixed distance from a heartbeat
AFTER_SECONDS = 3  # the return of a paused leader can cause a second wait
TAKEOVER_SECONDS_MAX = 120
HEAD = ("system", "fault", "longest wait, s", "confirmed", "missing", "duplicates")


class Run(NamedTuple):
    wait_seconds: float  # the longest time between two confirmations of one writer
    confirmed: int
    missing: int  # confirmed, but not read back
    duplicates: int  # further copies of a write


SYSTEMS: dict[str, Callable[[Namespace], System]] = {
    "broky": Broky,
    "jetstream": JetStream,
    "valkey-tuned": partial(Valkey, down_after_ms=1000, failover_timeout_ms=5000),
    "valkey-default": partial(Valkey, down_after_ms=30_000, failover_timeout_ms=180_000),
}


def main() -> int:
    exit_on_sigterm()
    options = parse_options()
    rows, settings = [], []
    for name in options.systems:
        runs = []
        for number in range(1, options.runs + 1):
            try:
                system = SYSTEMS[name](options)
                runs.append(measure(system, options.fault))
            except (AssertionError, OSError, HTTPException, subprocess.SubprocessError) as error:
                say(f"failover: {name}: {error}")
                return 2
            say(f"{name}, run {number}: {runs[-1].wait_seconds:.2f} s, {runs[-1].missing} missing")
        waits, *counts = zip(*runs)
        rows.append([name, options.fault, spread(waits, ".2f"), *(spread(values, ",.10g") for values in counts)])
        settings.append(f"- {name}: {system.settings}")
    print(table(HEAD, rows), f"\nMedian (range) of {options.runs} run(s).\n", *settings, sep="\n")
    return 0


def parse_options() -> Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--broky", metavar="FILE", default=str(ROOT / "target/release/broky"), help="default target/release/broky")
    parser.add_argument("--nats-server", metavar="FILE", default="nats-server", help="default: from PATH")
    parser.add_argument("--valkey-server", metavar="FILE", help="also runs the Sentinels; default: from PATH")
    parser.add_argument("--runs", type=int, default=5, help="fresh clusters per system (default 5)")
    parser.add_argument("--fault", choices=("kill", "pause"), default="kill", help="SIGKILL or SIGSTOP (default kill)")
    parser.add_argument("--systems", metavar="NAME,..", type=lambda text: text.split(","), default="broky,jetstream,valkey-tuned",
                        help="default %(default)s; valkey-default has Sentinel's default times")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    if not set(options.systems) <= SYSTEMS.keys():
        parser.error(f"--systems takes a list of {', '.join(SYSTEMS)}")
    if "broky" in options.systems:
        options.broky = need_binary(options.broky)
    if "jetstream" in options.systems:
        options.nats_server = need_tool(options.nats_server, "nats-server")
    if any(name.startswith("valkey") for name in options.systems):
        options.valkey_server = need_valkey(options.valkey_server)
    return options


def measure(system: System, fault: str) -> Run:
    confirmations: list[list[float]] = [[] for _ in range(WRITERS)]  # the times, by writer
    done = threading.Event()
    with system.cluster as cluster, ThreadPoolExecutor(WRITERS) as pool:

        def have_confirmations_after(moment: float) -> bool:
            for writer in writers:
                if writer.done():
                    writer.result()  # raises the writer's failure
            return all(times and times[-1] > moment for times in confirmations)

        def wait_for_writers(what: str) -> None:
            # An answer that was on its way at the fault proves no takeover.
            cluster.wait_for(what, partial(have_confirmations_after, time.monotonic() + ANSWER_SECONDS), TAKEOVER_SECONDS_MAX)

        retry(cluster, "all copies are in sync", lambda _: system.is_formed() or None)
        try:
            writers = [pool.submit(keep_writing, system, writer, confirmations[writer], done) for writer in range(WRITERS)]
            wait_for_writers("the first writes are confirmed")
            time.sleep(random.uniform(*BEFORE_SECONDS))
            leader = system.leader()
            if fault == "kill":
                leader.kill()
            else:
                leader.send_signal(signal.SIGSTOP)
            wait_for_writers("another server takes over")
            if fault == "pause":
                leader.send_signal(signal.SIGCONT)
            time.sleep(AFTER_SECONDS)
            wait_for_writers("the last writes are confirmed")
        except KeyboardInterrupt:
            for server in cluster.servers:  # Ctrl-C reaches them too, and must not count as their crash
                server.kill()
            raise
        finally:
            done.set()
        for writer in writers:
            writer.result()
        stored = Counter(retry(cluster, "the writes are read back", partial(read_back, system)))
    confirmed = {payload_of(writer, n + 1) for writer, times in enumerate(confirmations) for n in range(len(times))}
    wait = max(later - earlier for times in confirmations for earlier, later in zip(times, times[1:]))
    return Run(wait, len(confirmed), len(confirmed - stored.keys()), stored.total() - len(stored))


def keep_writing(system: System, writer: int, times: list[float], done: threading.Event) -> None:
    """Repeats each write until it is confirmed, and notes the time. The writers begin at different servers."""
    turn = writer
    while not done.is_set():
        with suppress(OSError, HTTPException), closing(system.connect(turn, ANSWER_SECONDS)) as link:
            while not done.is_set():
                if system.write(link, writer, len(times) + 1):
                    times.append(time.monotonic())
                else:
                    time.sleep(RETRY_SECONDS)
        turn += 1
        time.sleep(RETRY_SECONDS)


def read_back(system: System, turn: int) -> list[str]:
    with closing(system.connect(turn, READ_SECONDS)) as link:
        return system.read(link)


def retry(cluster: Cluster, what: str, attempt: Callable[[int], Any]) -> Any:
    """The first result other than None. Each attempt gets its number."""
    results: list[Any] = []

    def has_result() -> bool:
        try:
            results.append(attempt(len(results)))
        except (OSError, HTTPException):
            results.append(None)
        return results[-1] is not None

    cluster.wait_for(what, has_result)
    return results[-1]


def spread(values: tuple[float, ...], form: str) -> str:
    """The median, and the range unless all values are equal."""
    median = f"{statistics.median(values):{form}}"
    return median if min(values) == max(values) else f"{median} ({min(values):{form}} to {max(values):{form}})"
