"""Jobs that pass a node that does not coordinate them must not use up its ports. Uses the network lab, and needs root.

    scripts/check ports [--binary target/release/broky] [--jobs 100000] [plain] [tls] [calls]

That node has 2,000 local ports, and each closed connection holds one for a minute. Loopback would hide that.
Several clients enqueue, take and acknowledge over HTTP. Each job must arrive once, and the node must dial few connections.
The part `calls` expects the same of single jobs, requests and lists at one of five nodes.
"""

from __future__ import annotations

import json
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from checks.bench.calls import Calls, answer_of
from checks.network.lab import Lab, ip
from checks.network.parts import run
from checks.script import new_parser

NODES = (0, 1, 2)
CLIENT = 3
CALLERS = 16
# A caller enqueues so many jobs, and then takes as many.
ROUND_JOBS = 10
# Each worker needs a link to each shard of the other nodes for pushes and deliveries, and a few to the coordinator.
DIALS_MAX = 100
CALLED_NODES = 5
CALLS = 200


def post(connection: HTTPConnection, path: str, body: bytes = b"") -> Any:
    connection.request("POST", f"/v1/groups/mail/{path}", body)
    return json.loads(answer_of(connection))


def dials(net: Lab, host: int) -> int:
    """The number of TCP connections that a host has begun."""
    with net.inside(host):
        lines = Path("/proc/thread-self/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("ActiveOpens")])


def work(net: Lab, host: int, jobs: range) -> list[int]:
    """Enqueues these jobs, and takes as many. Returns the taken ones."""
    connection = net.connect(CLIENT, ip(host))
    taken: list[int] = []
    for count, job in enumerate(jobs, 1):
        post(connection, "enqueue", b"%d" % job)
        while len(taken) < count and (count % ROUND_JOBS == 0 or count == len(jobs)):
            answer = post(connection, f"take?max={count - len(taken)}&wait_ms=5000")
            assert answer["jobs"], "a job is missing"
            post(connection, "ack", json.dumps([it["receipt"] for it in answer["jobs"]]).encode())
            taken += [int(it["payload"]) for it in answer["jobs"]]
    return taken


def pass_jobs(args: Namespace, has_tls: bool) -> str:
    with Lab(args.binary, len(NODES) + 1) as net:
        if has_tls:
            net.use_tls()
        net.cluster(NODES)
        post(net.connect(CLIENT, ip(0)), "create?queue")
        [group] = net.nodes[0].report("/groups")["groups"]
        host = next(host for host in NODES if f"n{host}" != group["node"])
        with net.inside(host):
            Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("40000 41999")
        before = dials(net, host)
        begun = time.monotonic()
        with ThreadPoolExecutor(CALLERS) as callers:
            shares = callers.map(partial(work, net, host), [range(at, args.jobs, CALLERS) for at in range(CALLERS)])
            taken = [job for share in shares for job in share]
        seconds = time.monotonic() - begun
        dialled = dials(net, host) - before
        assert sorted(taken) == list(range(args.jobs)), "some jobs have not arrived once"
        assert dialled <= DIALS_MAX, f"n{host} has dialled {dialled} connections"
        return f"{args.jobs} jobs in {seconds:.0f} s, with {dialled} new connections"


def make_calls(args: Namespace) -> str:
    with Lab(args.binary, CALLED_NODES + 1) as net:
        net.cluster(tuple(range(CALLED_NODES)))
        dialled = {}
        for name, call in Calls(partial(net.connect, CALLED_NODES, ip(0))).by_name().items():
            before = dials(net, 0)
            for _ in range(CALLS):
                call()
            dialled[name] = dials(net, 0) - before
        assert max(dialled.values()) <= DIALS_MAX, f"n0 has dialled these connections: {dialled}"
        return f"{CALLS} calls of each kind, with these new connections: {dialled}"


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--jobs", type=int, default=100_000)
    run(parser, {"plain": partial(pass_jobs, has_tls=False), "tls": partial(pass_jobs, has_tls=True), "calls": make_calls})
