"""Measures what subscribers of one key each cost a cluster of broky, and one of NATS core.

    scripts/bench/subscribers [--nodes 3 9 25] [--subscribers 10000 100000] [--kinds wide narrow nats] [--steps open close ...]

A narrow subscription names its key_partition. Each row is one step, with the CPU time and the resident memory of all nodes,
the TCP payload of their clients and that between them, and the p99 of a probe that pushes 200 confirmed messages a second.
Each row includes the cost of the probe, which the row `empty` has alone. The bytes omit connections that close during a step.
NATS core neither confirms nor resumes, so it has no probe, and no rows for a death or a restart.
"""

from __future__ import annotations

import itertools
import json
import re
import socket
import subprocess
import time
from argparse import Namespace
from collections.abc import Callable

from checks.bench.brokers import Broker
from checks.cluster.subscribers import Gateway, add_gateway, interests, subscriptions
from checks.nodes import MIB, Cluster, Node, connect_to, get
from checks.script import allow_files, need_tool, new_parser

STEPS = ("empty", "open", "idle", "delivered", "unrelated", "death", "restart", "close")
PAYLOAD = b"0" * 100


class Meter:
    """Runs the chosen steps, and prints their costs."""

    def __init__(self, cluster: Cluster, label: str, steps: list[str], probe: Gateway | None) -> None:
        self.cluster = cluster
        self.label = label
        self.steps = steps
        self.probe = probe
        self.cpu: dict[int, float] = {}  # by process id, also of ended nodes

    def read_cpu(self) -> float:
        self.cpu.update((server.process.pid, server.run_seconds()) for server in self.cluster.servers if server.is_wanted)
        return sum(self.cpu.values())

    def read_bytes(self) -> dict[tuple[str, str], int]:
        """The bytes of each socket of a node, by its two addresses. A link between nodes counts at its sender."""
        listed = subprocess.check_output([need_tool("ss", "iproute2"), "-tinpHO", "state", "established"], text=True)
        sockets = {}
        for line in listed.splitlines():
            local, remote = line.split()[2:4]
            if any(int(pid) in self.cpu for pid in re.findall(r"pid=(\d+)", line)) and local not in self.cluster.admins:
                directions = "acked|received" if local in self.cluster.clients else "acked"
                sockets[local, remote] = sum(map(int, re.findall(rf"bytes_(?:{directions}):(\d+)", line)))
        return sockets

    def measure(self, step: str, action: Callable[[], object]) -> None:
        if step not in self.steps and step != "open":
            return
        cpu = self.read_cpu()
        before = self.read_bytes()
        self.read_p99()
        begun = time.monotonic()
        action()
        seconds = time.monotonic() - begun
        cpu = self.read_cpu() - cpu
        p99 = self.read_p99()
        moved = {ends: count - before.get(ends, 0) for ends, count in self.read_bytes().items()}
        clients = sum(count for (local, _), count in moved.items() if local in self.cluster.clients)
        memory = sum(server.memory_bytes() for server in self.cluster.servers if server.is_wanted)
        print(f"| {self.label} | {step} | {seconds:.1f} | {cpu:.2f} | {memory / MIB:.0f} | {clients / 1e6:.1f} | "
              f"{(sum(moved.values()) - clients) / 1e6:.1f} | {p99} |", flush=True)

    def read_p99(self) -> str:
        return f"{self.probe.ask('count')['p99_ms']:.0f}" if self.probe else "-"


def measure_broky(options: Namespace, kind: str, nodes: int, users: int) -> None:
    with Cluster(options.binary, "--workers", options.workers, "--memory", options.memory, size=nodes) as cluster:
        probe = Gateway(cluster, options.gateway, cluster.clients[:1])
        probe.ask("probe")
        gateway = Gateway(cluster, options.gateway, cluster.clients)
        meter = Meter(cluster, f"{kind} | {nodes} | {users}", options.steps, probe)

        def wait_for_sum(gauge: Callable[[Node], float], count: int) -> None:
            def is_reached() -> bool:
                time.sleep(0.25)  # each report costs the nodes CPU time
                return sum(gauge(node) for node in cluster.nodes if node.is_wanted) == count

            cluster.wait_for(f"the nodes have {count} {gauge.__name__}", is_reached, 300)

        def deliver() -> None:
            gateway.deliver()
            time.sleep(1)  # a part of the measurement: a heartbeat and a report of progress follow each subscriber's message

        def kill() -> None:
            cluster.nodes[-1].kill()
            wait_for_sum(subscriptions, users)
            deliver()

        def restart() -> None:
            cluster.start(300)
            for node in cluster.nodes:
                cluster.wait_until_may_stop(node, 300)
                meter.read_cpu()
                cluster.replace(node)
            deliver()

        def close() -> None:
            gateway.close()
            wait_for_sum(interests, 0)

        meter.measure("empty", lambda: time.sleep(options.idle_seconds / 10))
        meter.measure("open", lambda: gateway.open(users, kind))
        meter.measure("idle", lambda: time.sleep(options.idle_seconds))
        meter.measure("delivered", deliver)
        meter.measure("unrelated", lambda: gateway.push_others(options.others))
        meter.measure("death", kill)
        meter.measure("restart", restart)
        meter.measure("close", close)


def exchange(connection: socket.socket, commands: bytes) -> int:
    """Waits until a NATS server has handled the commands. Returns the number of messages that have arrived."""
    connection.sendall(commands + b"PONG\r\nPING\r\n")
    received = bytearray()
    while b"PONG\r\n" not in received or not received.endswith(b"\r\n"):
        more = connection.recv(1 << 20)
        assert more, f"NATS has closed the connection: {received[-200:]!r}"
        received += more
    return received.count(b"MSG ")


def measure_nats(options: Namespace, nodes: int, users: int) -> None:
    tools = Namespace(broky=options.binary, nats_server=need_tool("nats-server"))
    with Broker(f"nats-{nodes}x{options.workers}", tools) as cluster:
        pusher, *readers = (connect_to(address) for address in [cluster.clients[0], *cluster.clients])
        for connection in [pusher, *readers]:
            exchange(connection, b'CONNECT {"verbose": false}\r\n')
        meter = Meter(cluster, f"nats | {nodes} | {users}", options.steps, None)
        arrived = []

        def known() -> list[int]:
            return [json.loads(get(admin, "/subsz?acc=%24G", 60) or "{}")["num_subscriptions"] for admin in cluster.admins]

        def subscribe() -> None:
            for first, reader in enumerate(readers):
                exchange(reader, b"".join(b"SUB user.%d %d\r\n" % (user, user) for user in range(first, users, nodes)))
            cluster.wait_for("each server knows all subscriptions", lambda: all(now >= was + users for now, was in zip(known(), own)))

        def push(prefix: bytes, count: int) -> None:
            exchange(pusher, b"".join(b"PUB %s.%d 100\r\n%s\r\n" % (prefix, number, PAYLOAD) for number in range(count)))

        def has_all() -> bool:
            arrived.extend([exchange(reader, b"") for reader in readers])
            return sum(arrived) == users

        def deliver() -> None:
            push(b"user", users)
            cluster.wait_for("each subscriber has its message", has_all)

        def close() -> None:
            for reader in readers:
                reader.close()
            cluster.wait_for("the subscriptions end", lambda: known() == own)

        time.sleep(2)  # the servers exchange their own subscriptions
        own = known()
        meter.measure("empty", lambda: time.sleep(options.idle_seconds / 10))
        meter.measure("open", subscribe)
        meter.measure("idle", lambda: time.sleep(options.idle_seconds))
        meter.measure("delivered", deliver)
        meter.measure("unrelated", lambda: push(b"other", options.others))
        meter.measure("close", close)


def main() -> None:
    parser = new_parser(__doc__)
    add_gateway(parser)
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 9, 25])
    parser.add_argument("--subscribers", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--kinds", nargs="+", choices=["wide", "narrow", "nats"], default=["wide", "narrow", "nats"])
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=STEPS)
    parser.add_argument("--workers", default="1")
    parser.add_argument("--memory", default="1GiB")
    parser.add_argument("--others", type=int, default=200_000, help="the unrelated messages")
    parser.add_argument("--idle-seconds", type=float, default=60)
    options = parser.parse_args()
    allow_files()
    print("| kind | nodes | subscribers | step | s | CPU s | MiB | MB of clients | MB between nodes | p99 ms |\n" + "|---" * 10 + "|")
    for kind, nodes, users in itertools.product(options.kinds, options.nodes, options.subscribers):
        if kind == "nats":
            measure_nats(options, nodes, users)
        else:
            measure_broky(options, kind, nodes, users)
