"""Checks what many idle consumer groups cost, on nodes with four workers and the default --memory.

    scripts/check crowd [--binary target/release/broky] [CHECK ...]

    memory    10,000 groups run at one node. Other keys turn its memory over twice. The limit holds, and each group gets its job.
    failover  The same groups on three nodes. After a flood, one node is killed, and then another is paused. Both times, each
              group gets its job, and none reports a gap.
    cost      Prints the CPU time of unrelated pushes with 1,000 idle groups, and without groups.
"""

from __future__ import annotations

import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from checks.nodes import Cluster, new_parser, side_by_side

MIB = 1 << 20
MEMORY_BYTES = 512 * MIB
BESIDES_BYTES = 150 * MIB  # as for the default --memory in docs/sizing.md
GROUPS = 10_000
POSITIONS_PER_SECOND = 500
RUNS = 3


def main() -> None:
    checks = {"memory": check_memory, "failover": check_failover, "cost": measure_cost}
    parser = new_parser(__doc__)
    parser.add_argument("names", nargs="*", metavar="CHECK", default=list(checks))
    options = parser.parse_args()
    if unknown := set(options.names) - checks.keys():
        parser.error(f"no check is called {min(unknown)}")
    passed = [side_by_side({name: partial(checks[name], options.binary)}) for name in options.names]
    sys.exit(0 if all(passed) else 1)


class Crowd(Cluster):
    """Nodes with data directories, and one group per customer."""

    def __init__(self, binary: str, size: int) -> None:
        super().__init__(binary, "--workers", "4", size=size, has_data=True)

    def create_groups(self, count: int) -> None:
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda n: self.create_group(f"customer-{n}", f"order.{n}.*"), range(count)))

    def flood(self, mib: int, message_bytes: int = 1000) -> None:
        """Pushes messages that no group matches, to all vbuckets."""
        lines = "".join(f"other.{n}\t{'x' * message_bytes}\n" for n in range(16 * MIB // message_bytes)).encode()
        push = self.run("push", "--keyed", stdin=subprocess.PIPE)
        assert push.stdin
        for _ in range(mib // 16):
            push.stdin.write(lines)
        push.stdin.close()
        assert push.wait() == 0, "the flood is not acknowledged"

    def groups(self) -> list[dict[str, Any]]:
        node = next(node for node in self.nodes if node.is_wanted)
        return [group for group in node.report("/groups")["groups"] if group["is_running"]]

    def wait_for_all(self, what: str, **expected: object) -> float:
        def is_met() -> bool:
            time.sleep(1)
            return sum(expected.items() <= group.items() for group in self.groups()) == GROUPS

        return self.wait_for(what, is_met, 300)

    def check_jobs(self, earlier: int = 0) -> float:
        """Pushes one job for each group. Returns the time until all groups have it."""
        begun = time.monotonic()
        self.push("".join(f"order.{n}.new\tjob\n" for n in range(GROUPS)).encode(), "--keyed")
        self.wait_for_all("each group has its job", backlog_messages=earlier + 1)
        seconds = time.monotonic() - begun
        lost = [group["name"] for group in self.groups() if group["lost_messages"] or group["uncounted_gaps"]]
        assert not lost, f"{len(lost)} groups report a gap, such as {lost[0]}"
        return seconds

    def peak_mib(self) -> int:
        peak = max(node.memory_bytes("VmHWM") for node in self.nodes if node.is_wanted)
        assert peak <= MEMORY_BYTES + BESIDES_BYTES, f"a node has taken {peak // MIB} MiB"
        return peak // MIB

    def cpu_seconds_of(self, work: Any) -> float:
        before = sum(node.run_seconds() for node in self.nodes)
        work()
        return sum(node.run_seconds() for node in self.nodes) - before


def check_memory(binary: str) -> str:
    with Crowd(binary, 1) as cluster:
        node = cluster.nodes[0]
        assert node.metric("broky_memory_max_bytes") == MEMORY_BYTES, "the default --memory has changed"
        cluster.flood(16)
        resident, counted = node.memory_bytes(), node.metric("broky_memory_used_bytes")
        cluster.create_groups(GROUPS)
        time.sleep(3)  # the groups shrink after a second without work
        resident = node.memory_bytes() - resident
        counted = node.metric("broky_memory_used_bytes") - counted
        idle = cluster.cpu_seconds_of(lambda: time.sleep(20)) / 20
        cluster.flood(1024)
        peak = cluster.peak_mib()
        cluster.check_jobs()
        return (f"a group takes {resident / GROUPS / 1024:.1f} KiB with its messages in the log, and counts with "
                f"{counted / GROUPS / 1024:.1f} KiB; idle CPU {idle:.1%}; peak {peak} MiB, with jobs {cluster.peak_mib()} MiB")


def check_failover(binary: str) -> str:
    with Crowd(binary, 3) as cluster:
        cluster.create_groups(GROUPS)
        cluster.flood(768)
        time.sleep(2 * GROUPS / len(cluster.nodes) / POSITIONS_PER_SECOND)  # the running round of cursors, and the next one
        cluster.wait_for_all("the positions are stored", is_stored=True)
        cluster.wait_until_may_stop(cluster.nodes[0])
        cluster.nodes[0].kill()
        after_kill = cluster.check_jobs()
        cluster.nodes[1].send_signal(signal.SIGSTOP)
        time.sleep(3)
        cluster.nodes[1].send_signal(signal.SIGCONT)
        after_pause = cluster.check_jobs(earlier=1)
        return (f"all groups have their job {after_kill:.0f} s after the kill, and {after_pause:.0f} s after the pause; "
                f"peak {cluster.peak_mib()} MiB")


def measure_cost(binary: str) -> str:
    def trickle(cluster: Crowd, per_second: int) -> None:
        push = cluster.run("push", "--keyed", stdin=subprocess.PIPE, bufsize=0)
        assert push.stdin
        for number in range(10 * per_second):
            push.stdin.write(f"other.{number}\tx\n".encode())
            time.sleep(1 / per_second)
        push.stdin.close()
        assert push.wait() == 0

    loads: dict[str, Callable[[Crowd], object]] = {
        "1 push a second": partial(trickle, per_second=1),
        "500 a second": partial(trickle, per_second=500),
        "1 GiB in batches": lambda cluster: cluster.flood(1024, 100),
    }
    with Crowd(binary, 1) as plain, Crowd(binary, 1) as one, Crowd(binary, 1) as crowded:
        one.create_groups(1)
        crowded.create_groups(1000)
        clusters = (plain, one, crowded)
        for cluster in clusters:
            cluster.flood(512)
        lines = []
        for name, load in loads.items():
            runs = [[cluster.cpu_seconds_of(partial(load, cluster)) for cluster in clusters] for _ in range(RUNS)]
            none, single, many = (statistics.median(times) for times in zip(*runs, strict=True))
            lines.append(f"{name}: {none * 1000:.1f} ms without groups, {single / none:.2f} times with one, "
                         f"{many / none:.2f} times with 1,000")
        return "".join(f"\n        {line}" for line in lines)
