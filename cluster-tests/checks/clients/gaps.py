"""Subscribers that keep up get no gap beside floods of other keys on full nodes, in any client.

    scripts/check gaps --wheel FILE [--binary target/release/broky] [--rounds 3]

Three nodes have the default settings and little memory, and quiet keys fill it. There are three subscribers of each kind.
Most choose their nodes, so it takes three rounds until each has resumed. Each round restarts one node twice during a flood:

- With a quiet key: the subscribers sleep while the flood replaces the logs, as during a slow reconnect.
- With a slow key: the subscribers get ten messages a second, and reconnect at their own pace.

It needs Go, Node, and the Python package grpcio-tools.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from functools import partial
from pathlib import Path

from checks.clients.languages import DRIVERS, install_go, install_typescript
from checks.interop.programs import prepare_python
from checks.nodes import MIB, Cluster, Node
from checks.script import ROOT, beside, need_wheel, new_parser, run_part, unpack_wheel

MEMORY_BYTES = 32 * MIB
TICK_SECONDS = 0.1
# No flood shares the vbucket of the orders. It could evict an order there, and that gap would be true.
FLOODS = (("logs",), ("other.1", "other.2", "other.3"))


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel", type=need_wheel, required=True, help="the Python package")
    parser.add_argument("--rounds", type=int, default=3, help="each restarts another node (default 3)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        folder = Path(root) / "feed"
        kinds = install(folder, options.binary, options.wheel)
        os.chdir(folder)
        run_part("floods", partial(check, options.binary, kinds, options.rounds))


def install(folder: Path, binary: str, wheel: Path) -> dict[str, list[str]]:
    """The command of each kind of subscriber. Each prints the payloads of `orders.*`."""
    shutil.copytree(ROOT / "proto/broky/pubsub/v1", folder)
    os.environ["PYTHONPATH"] = unpack_wheel(wheel, folder.parent / "python")
    os.environ["no_proxy"] = os.environ["NO_PROXY"] = "*"
    node, script = install_typescript(folder.parent / "typescript", ROOT, DRIVERS / "lines.mjs")
    return {
        "rust": [binary, "sub", "orders.*", "--from", "earliest"],
        "python": [sys.executable, str(DRIVERS / "lines.py"), "python", "sub", "orders"],
        "typescript": [node, script, "sub", "orders"],
        "go": [*install_go(folder.parent / "go", ROOT, DRIVERS / "lines.go"), "sub", "orders"],
        "events": [node, "--experimental-eventsource", "--no-warnings", script, "events"],
        "pubsub": prepare_python(folder)["sub"],
    }


class Subscriber:
    """A program that reads the orders. It reports a gap in its output, or ends."""

    def __init__(self, cluster: Cluster, kind: str, command: list[str], first: int) -> None:
        self.name = f"{kind} {first + 1}"
        # EventSource has one address, and can get the last seconds again.
        self.may_repeat = kind == "events"
        servers = cluster.clients[first:] + cluster.clients[:first]
        variables = {**os.environ, "BROKY_SERVER": servers[0] if kind == "events" else ",".join(servers)}
        self.output = cluster.folder / f"{kind}-{first + 1}.out"
        with self.output.open("wb") as file:
            self.process = cluster.spawn(command, env=variables, stdin=subprocess.PIPE, stdout=file, stderr=file)

    def orders(self) -> list[int]:
        lines = self.output.read_text().split("\n")[:-1]
        numbers = [int(line.split()[1]) for line in lines if line.startswith("order ")]
        return list(dict.fromkeys(numbers)) if self.may_repeat else numbers

    def fault(self) -> str | None:
        lines = self.output.read_text().splitlines()
        if gap := next((line for line in lines if "gap" in line.lower() or line.startswith("messages:")), None):
            return f"{self.name} has a gap: {gap[:200]}"
        if self.process.poll() is not None:
            return f"{self.name} has ended: {lines[-1:]}"
        orders = self.orders()
        return None if orders == list(range(1, len(orders) + 1)) else f"{self.name} has the orders {orders}"


class Shop:
    """Pushes numbered orders, and judges their subscribers."""

    def __init__(self, cluster: Cluster, kinds: dict[str, list[str]]) -> None:
        self.cluster = cluster
        self.count = 0
        self.pusher = cluster.run("push", "orders.tick", "--quiet", stdin=subprocess.PIPE)
        self.subscribers = [Subscriber(cluster, *kind, first) for kind in kinds.items() for first in range(len(cluster.nodes))]

    def order(self) -> None:
        assert self.pusher.stdin
        self.count += 1
        os.write(self.pusher.stdin.fileno(), f"order {self.count}\n".encode())

    def keep_ordering(self, end: threading.Event) -> None:
        while not end.wait(TICK_SECONDS):
            self.order()

    def signal_all(self, number: int) -> None:
        for subscriber in self.subscribers:
            subscriber.process.send_signal(number)

    def judge(self, what: str) -> None:
        """Waits until each subscriber has all orders, and a new one."""
        self.order()

        def awaited() -> list[str]:
            return [it.name for it in self.subscribers if len(it.orders()) < self.count and not it.fault()]

        self.cluster.wait_for(f"{what}: all subscribers have {self.count} orders", lambda: not awaited(), 90, lambda: str(awaited()))
        faults = [fault for it in self.subscribers if (fault := it.fault())]
        assert not faults, "\n".join([f"{what}:", *faults])


class Flood:
    """Pushes as fast as the cluster takes it."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.pushed_bytes = 0

    def keep_pushing(self, keys: tuple[str, ...], end: threading.Event) -> None:
        chunk = "".join(f"{key}\t{'x' * 8000}\n" for key in keys).encode() * (MEMORY_BYTES // 2 // 8000 // len(keys))
        while not end.is_set():
            self.cluster.push(chunk, "--keyed", "--quiet")
            self.pushed_bytes += len(chunk)

    def until_logs_are_replaced(self) -> None:
        goal_bytes = self.pushed_bytes + 2 * MEMORY_BYTES
        self.cluster.wait_for("the flood replaces the logs", lambda: self.pushed_bytes >= goal_bytes, 120)


def check(binary: str, kinds: dict[str, list[str]], rounds: int) -> str:
    with Cluster(binary, "--memory", str(MEMORY_BYTES)) as cluster:
        quiet = "".join(f"quiet.{number}\t{'x' * 4000}\n" for number in range(MEMORY_BYTES // 4000))
        cluster.push(quiet.encode(), "--keyed", "--quiet")
        shop = Shop(cluster, kinds)
        flood = Flood(cluster)
        shop.judge("before the floods")
        for number in range(rounds):
            check_round(shop, flood, cluster.nodes[number % len(cluster.nodes)])
        return f"{len(shop.subscribers)} subscribers have all {shop.count} orders and no gap, beside {flood.pushed_bytes // MIB} MiB"


def check_round(shop: Shop, flood: Flood, node: Node) -> None:
    cluster = shop.cluster
    cluster.wait_until_may_stop(node)
    shop.signal_all(signal.SIGSTOP)
    node.kill()
    with beside(partial(flood.keep_pushing, FLOODS[0])):
        cluster.start()
        flood.until_logs_are_replaced()
        shop.signal_all(signal.SIGCONT)
        shop.judge(f"a quiet key, and a kill of {node.name}")
    with beside(partial(flood.keep_pushing, FLOODS[1])), beside(shop.keep_ordering):
        flood.until_logs_are_replaced()
        cluster.replace(node)
        flood.until_logs_are_replaced()
    shop.judge(f"a slow key, and a restart of {node.name}")
