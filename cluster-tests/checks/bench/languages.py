"""Measures the CPU time of a push and of a job in TypeScript and Go, beside a peer with three copies. The worst ratio comes first.

Go's peer is JetStream, and TypeScript's is Valkey with WAIT. A job is enqueued, run by one of 32 handlers, and acknowledged.
The brokers take turns, and each has three servers with default threads. The time counts all servers and the client.
broky's client calls a node that does not coordinate its queue.

Needs Node, Go, nats-server, valkey-server, and Debian's golang-github-nats-io-go-nats-dev and node-redis.
"""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import time
from argparse import Namespace
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from checks.bench.brokers import Broker, need_valkey
from checks.bench.tables import table
from checks.clients.languages import GO_VARIABLES, install_typescript
from checks.nodes import Cluster, Processes, is_listening, port_of, post, wait_for_value
from checks.script import ROOT, need_tool, new_parser

PEERS = {"Go": "jetstream", "TypeScript": "valkey"}


class Work(NamedTuple):
    name: str
    callers: int
    calls: int  # of each caller in one turn
    size: int


WORKS = [Work(name, *shape) for name in ("push", "job") for shape in ((32, 200, 128), (1, 400, 128), (32, 10, 64 << 10))]


class Load:
    """A running program of one language at one broker."""

    def __init__(self, servers: Processes, command: list[str]) -> None:
        self.servers = servers
        variables = {**os.environ, "NODE_PATH": "/usr/share/nodejs"}
        self.process = servers.spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables)

    def cost(self, work: Work) -> tuple[float, float]:
        """The microseconds of one operation, in the servers and in the client."""
        assert self.process.stdin and self.process.stdout
        before = self.cpu_seconds()
        self.process.stdin.write(f"{' '.join(map(str, work))}\n".encode())
        self.process.stdin.flush()
        assert self.process.stdout.readline(), f"the load has ended in {work}"
        servers, client = (1e6 * (now - then) / work.callers / work.calls for now, then in zip(self.cpu_seconds(), before))
        return servers, client

    def cpu_seconds(self) -> tuple[float, float]:
        return sum(process_seconds(server.process.pid) for server in self.servers.servers), process_seconds(self.process.pid)


def process_seconds(pid: int) -> float:
    """The CPU clock of a process counts nanoseconds, and includes its ended threads."""
    return time.clock_gettime(~pid << 3 | 2)


def build_go(folder: Path, source: Path) -> list[str]:
    shutil.copytree(source / "clients/go", folder / "src/broky")
    variables = {**os.environ, **GO_VARIABLES, "GO111MODULE": "off", "GOPATH": f"{folder}:/usr/share/gocode"}
    for verb in ("vet", "build"):
        subprocess.run([need_tool("go"), verb, Path(__file__).with_suffix(".go")], cwd=folder, env=variables, check=True)
    return [str(folder / "languages")]


def replicated_valkey(program: str) -> tuple[Processes, str]:
    """A primary with two replicas, and its address."""
    owner = Processes()
    addresses = [owner.free_address() for _ in range(3)]
    for number, address in enumerate(addresses):
        flags = ["--bind", "127.0.0.1", "--port", str(port_of(address)), "--save", "", "--repl-diskless-sync-delay", "0"]
        flags += ["--dir", str(owner.folder), "--dbfilename", f"{number}.rdb"]
        flags += ["--replicaof", "127.0.0.1", str(port_of(addresses[0]))] if number else []
        owner.serve(f"valkey-{number}", [program, *flags], partial(is_listening, address))
    return owner, addresses[0]


def new_queue(cluster: Cluster, name: str) -> list[str]:
    """The arguments of a load at a node that does not coordinate this queue."""
    assert post(cluster.clients[0], f"/v1/groups/{name}/create?queue=true")[0] == 200
    coordinator = wait_for_value("the coordinator", lambda: cluster.group(name).get("node"))
    return ["broky", next(node.address for node in cluster.nodes if node.name != coordinator), name]


def compare(language: str, own: Load, peer: Load, work: Work, turns: int) -> tuple[float, list[str]]:
    """The ratio, and a row of the table. The first turn only warms up."""
    costs = [(own.cost(work), peer.cost(work)) for _ in range(turns + 1)][1:]
    ratio = statistics.median(sum(ours) / sum(theirs) for ours, theirs in costs)
    cells = [" + ".join(f"{statistics.median(part):.0f}" for part in zip(*side)) for side in zip(*costs)]
    return ratio, [language, work.name, str(work.callers), str(work.size), cells[0], f"{PEERS[language]} {cells[1]}", f"{ratio:.2f}"]


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--turns", type=int, default=5, help="of each broker for each row (default 5)")
    parser.add_argument("--packages", type=Path, default=ROOT, help="the checkout with broky's packages (default: this one)")
    options = parser.parse_args()
    with ExitStack() as stack:
        broky = stack.enter_context(Cluster(options.binary))
        jetstream = stack.enter_context(Broker("jetstream", Namespace(nats_server=need_tool("nats-server", "nats-server"))))
        valkey, primary = replicated_valkey(need_valkey(None))
        stack.enter_context(valkey)
        go = build_go(broky.folder / "go", options.packages)
        typescript = install_typescript(broky.folder / "typescript", options.packages, Path(__file__).with_suffix(".mjs"))
        loads = {"Go": (Load(broky, go + new_queue(broky, "go")), Load(jetstream, [*go, "jetstream", jetstream.clients[0]])),
                 "TypeScript": (Load(broky, typescript + new_queue(broky, "typescript")), Load(valkey, [*typescript, "valkey", primary]))}
        rows = [compare(language, *pair, work, options.turns) for language, pair in loads.items() for work in WORKS]
    head = ["language", "work", "callers", "bytes", "broky: nodes + client, in us", "peer", "ratio"]
    print(table(head, (row for _, row in sorted(rows, reverse=True))))
