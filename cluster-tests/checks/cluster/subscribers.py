"""Checks many subscribers of one key each, on more nodes than a message has copies.

    scripts/check subscribers [--binary target/release/broky] [--nodes 9 --subscribers 90000 --others 200000] [CHECK ...]

    wide     Other keys get messages, and the node with the most subscribers is killed. Each subscriber gets its next message once,
             and no gap. Then all leave at once. No living follower leaves an ISR.
    narrow   The same, with subscriptions that name their key_partition.
    changes  A flood replaces the history. Then a node joins, and another one stops. No subscriber gets a gap.
    full     The subscriptions exceed the memory of a small node. The cluster refuses with the cause, and serves the others.
    mixed    With --old: subscribers miss messages, and resume from today's node at older ones, and the other way round.
    shards   A node with cores for more shards says so.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from functools import partial

from checks.nodes import Cluster, Node, Processes
from checks.script import ROOT, allow_files, choose, in_turn, need_binary, new_parser


class Gateway:
    """A process of cluster-tests/gateway."""

    def __init__(self, owner: Processes, program: str, addresses: Sequence[str]) -> None:
        self.owner = owner
        self.process = owner.spawn([program, *addresses], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self.users = 0
        self.rounds = 0
        self.ask("count")

    def ask(self, command: str) -> dict[str, float]:
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(f"{command}\n".encode())
        line = self.process.stdout.readline()
        if not line:
            raise EOFError(f"{command}: {(self.owner.folder / 'commands.log').read_text()[-1000:]}")
        counts = dict(json.loads(line))
        assert not counts["gaps"] and not counts["faults"], counts
        return counts

    def open(self, users: int, kind: str) -> None:
        self.users = users
        self.ask(f"open {users} {kind}")

    def push_others(self, count: int) -> None:
        self.ask(f"push other {count} 0")

    def deliver(self) -> None:
        """Pushes one message for each subscriber, and waits until all have arrived."""
        self.rounds += 1
        self.ask(f"push user {self.users} {self.rounds}")
        self.owner.wait_for("each subscriber has its message", lambda: self.ask("count")["messages"] == self.rounds * self.users,
                            300, lambda: str(self.ask("count")))

    def close(self) -> None:
        self.process.kill()


def add_gateway(parser: ArgumentParser) -> None:
    need = partial(need_binary, command="cargo build --release -p broky-cli -p broky-gateway")
    parser.add_argument("--gateway", type=need, default=str(ROOT / "target/release/gateway"))


def subscriptions(node: Node) -> float:
    return node.metric("broky_delivery_subscriptions")


def interests(node: Node) -> float:
    """Includes those that the node holds for the subscribers of other nodes."""
    return node.metric("broky_delivery_interests")


def departures(nodes: Sequence[Node], victim: Node) -> list[str]:
    """The log lines in which one of these nodes removes a follower other than the victim from an ISR."""
    lines = (line for node in nodes for line in node.log_text().splitlines() if "a follower leaves the ISR" in line)
    return [line for line in lines if not re.search(rf"follower\W+{victim.name}\b", line)]


def check_death(options: Namespace, kind: str) -> str:
    with Cluster(options.binary, "--workers", options.workers, size=options.nodes) as cluster:
        gateway = Gateway(cluster, options.gateway, cluster.clients)
        gateway.open(options.subscribers, kind)
        gateway.push_others(options.others)
        *living, victim = sorted(cluster.nodes, key=subscriptions)
        moved = subscriptions(victim)
        victim.kill()
        begun = time.monotonic()
        gateway.deliver()
        seconds = time.monotonic() - begun
        gateway.deliver()
        gateway.close()
        cluster.wait_for("the subscriptions end", lambda: not any(map(subscriptions, living)))
        cluster.wait_for("the leaders forget them", lambda: not any(map(interests, living)))
        assert options.untimed or not departures(living, victim), departures(living, victim)
    return f"{moved:.0f} of {options.subscribers} subscribers lost their node; all had their next message after {seconds:.1f} s"


def check_changes(options: Namespace) -> str:
    flags = ("--workers", options.workers, "--memory", "64MiB")
    with Cluster(options.binary, *flags, size=5) as cluster:
        gateways = {kind: Gateway(cluster, options.gateway, cluster.clients) for kind in ("wide", "narrow")}
        for kind, gateway in gateways.items():
            gateway.open(500, kind)
        flood = "\n".join(json.dumps({"key": f"noise.{n}", "payload": "x" * 4096}) for n in range(4000)).encode()
        for _ in range(10):
            cluster.push(flood, "--json")
            time.sleep(1)  # the pace of the load: readers get at most one checkpoint a second
        assert all(node.metric("broky_log_evicted_messages_total") for node in cluster.nodes)
        cluster.add_node(*flags)
        cluster.nodes[1].stop()
        for rounds in range(1, 6):
            gateways["wide"].deliver()
            cluster.wait_for("the narrow subscribers have their messages", partial(has_messages, gateways["narrow"], 500 * rounds))
    return "1,000 quiet subscribers kept their positions through a flood, a join and a stop"


def has_messages(gateway: Gateway, count: int) -> bool:
    return gateway.ask("count")["messages"] == count


def check_full(options: Namespace) -> str:
    with Cluster(options.binary, "--workers", "1", "--memory", "16MiB", "--connection-memory", "1GiB", "--vbuckets", "64", size=5) as cluster:
        early = Gateway(cluster, options.gateway, cluster.clients)
        early.open(100, "wide")
        try:
            Gateway(cluster, options.gateway, cluster.clients).open(40_000, "wide")
            refusal = "all subscriptions are open"
        except EOFError as error:
            refusal = str(error)
        assert "fill their room in a node's --memory" in refusal, refusal
        early.deliver()
    return "the refusal named the memory, and the earlier subscribers got their messages"


def check_mixed(options: Namespace) -> str:
    for first, others in ((options.binary, options.old), (options.old, options.binary)):
        cluster = Cluster(others, "--workers", "1", "--vbuckets", "64", size=5)
        cluster.nodes[0].binary = first
        with cluster:
            pusher = Gateway(cluster, options.gateway, cluster.clients[1:2])
            gateway = Gateway(cluster, options.gateway, cluster.clients[:1])
            gateway.open(100, "wide")
            gateway.deliver()
            assert subscriptions(cluster.nodes[0]) == 100
            gateway.process.send_signal(signal.SIGSTOP)
            cluster.nodes[0].kill()
            pusher.ask("push user 100 2")
            gateway.process.send_signal(signal.SIGCONT)
            cluster.wait_for("the subscribers have the missed messages", partial(has_messages, gateway, 200))
    return "subscribers moved between both versions, and got each message once"


def check_shards(options: Namespace) -> str:
    with Cluster(options.binary, "--workers", "1") as cluster:
        large = cluster.add_node("--workers", "8")
        cluster.wait_until_ready()
        for node in cluster.nodes:
            assert ("cores for more shards" in node.log_text()) == (node is large), node.name
        status = subprocess.run([options.binary, "status", "--admin", large.admin], capture_output=True, text=True, check=False)
        assert "this node has cores for 4" in status.stdout, status
    return "the log and the status of the larger node name its shards"


def main() -> None:
    parser = new_parser(__doc__)
    add_gateway(parser)
    parser.add_argument("--old", type=need_binary, help="the program of the last release")
    parser.add_argument("--nodes", type=int, default=9)
    parser.add_argument("--workers", default="4")
    parser.add_argument("--subscribers", type=int, default=90_000)
    parser.add_argument("--others", type=int, default=200_000, help="the messages for other keys")
    parser.add_argument("--untimed", action="store_true", help="let followers leave ISRs, as they do on a busy host")
    parser.add_argument("names", nargs="*", metavar="CHECK")
    options = parser.parse_args()
    allow_files()
    parts = {kind: partial(check_death, options, kind) for kind in ("wide", "narrow")}
    for check in [check_changes, check_full, check_shards, *([check_mixed] if options.old else [])]:
        parts[check.__name__.removeprefix("check_")] = partial(check, options)
    in_turn(choose(dict(parts), options.names))
