"""Checks by the kernel's counts how nodes with seven workers use their threads, alone and as a cluster.

Fails when a light load wakes a second thread of a node, before or after a heavy load; when a heavy load stays on one thread,
or loses or reorders a message; when an idle node does not sleep; or when a flood of small pushes starves a replay.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path

from checks.nodes import Cluster, Node, new_parser, run_part

LIGHT = "--mode open-loop --pacing sleep --rate 500 --publishers 7 --subscribers 2 --seconds 120"
HEAVY = "--seconds 4"
FLOOD = "--mode open-loop --pacing sleep --rate 200000 --publishers 64 --size 16 --confirm --warmup 0 --seconds 120"


def runs(node: Node) -> Counter[str]:
    """How often each worker thread has got a core."""
    threads = (it for it in Path(f"/proc/{node.process.pid}/task").iterdir() if "worker" in (it / "comm").read_text())
    return Counter({it.name: int((it / "schedstat").read_text().split()[2]) for it in threads})


def watch(node: Node, seconds: float) -> list[int]:
    """The runs of the threads during this time, the most first."""
    before = runs(node)
    time.sleep(seconds)
    return [*sorted((runs(node) - before).values(), reverse=True), 0, 0, 0, 0]


def check(binary: str, size: int) -> str:
    with Cluster(binary, "--workers", "7", "--memory", "128MiB", size=size) as cluster:
        node = cluster.nodes[0]

        def start(load: str) -> subprocess.Popen[bytes]:
            before = node.metric("broky_push_messages_total")
            bench = cluster.run("bench", "--keys", "1000", "--warmup", "0", *load.split(), stdout=subprocess.DEVNULL)
            cluster.wait_for("the load begins", lambda: node.metric("broky_push_messages_total") > before + 500)
            return bench

        def is_on_one_thread() -> bool:
            first, *others = watch(node, 0.5)
            return first > 50 and not any(others)

        light = start(LIGHT)
        cluster.wait_for("only one thread runs", is_on_one_thread, 10)
        light.kill()
        heavy = start(HEAVY)
        spread = cluster.wait_for("the threads of all shards run", lambda: watch(node, 0.1)[3] > 5, 3)
        assert heavy.wait(60) == 0, "the heavy load has lost or reordered messages"
        light = start(LIGHT)
        gathered = cluster.wait_for("only one thread runs again", is_on_one_thread, 20)
        light.kill()
        cluster.wait_for("the idle node sleeps", lambda: sum(watch(node, 1)) < 10, 30)
    return f"a heavy load is spread within {spread:.1f} s; the next light load is on one thread within {gathered:.1f} s"


def flood(binary: str) -> str:
    with Cluster(binary, "--workers", "1", "--memory", "1GiB", size=1) as cluster:
        history = "".join(f"{n}\n" for n in range(200_000))
        cluster.push(history.encode(), "history")
        bench = cluster.run("bench", *FLOOD.split(), stdout=subprocess.DEVNULL)
        cluster.wait_for("the flood begins", lambda: cluster.nodes[0].metric("broky_push_messages_total") > 300_000)
        replay = cluster.run("sub", "history", "--from", "earliest", "--until-end", stdout=subprocess.PIPE)
        assert replay.communicate(timeout=30)[0].decode() == history, "the replay is incomplete"
        assert bench.poll() is None, "the flood has ended before the replay"
    return "a replay ended during a flood of small pushes"


def main() -> None:
    arguments = new_parser(__doc__).parse_args()
    passed = [run_part(f"{size} x 7", partial(check, arguments.binary, size)) for size in (1, 3)]
    passed.append(run_part("flood", partial(flood, arguments.binary)))
    sys.exit(0 if all(passed) else 1)
