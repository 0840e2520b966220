"""Measures the latency of one client's pushes while other clients log in with signed tokens. It needs PyJWT.
It also needs root, to return from the lowest priority.

Each login is a new connection with a new token, which opens an event stream. A flood sends forged tokens as fast as the
node answers. The loads take turns, and the table has the medians.
"""

from __future__ import annotations

import itertools
import json
import os
import socket
import statistics
import subprocess
import time
from collections import deque

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from checks.bench.tables import table
from checks.nodes import Cluster, new_parser, port_of

ACCESS = """
[anonymous]
push = ["*"]
subscribe = ["*"]

[signed.customers]
secret_file = "secret"
jwks_file = "keys"
subscribe = ["order.{sub}.*"]
"""
SECRET = "s" * 32
OPEN_MAX = 64


def measure(cluster: Cluster, tokens: list[str], rate: float, status: bytes) -> tuple[float, float, float]:
    """The logins per second, and the p50 and p99 of the pushes."""
    flags = "--json --mode open-loop --pacing sleep --rate 1000 --seconds 3 --warmup 0.5"
    bench = cluster.run("bench", *flags.split(), stdout=subprocess.PIPE)
    clients: deque[socket.socket] = deque()
    begun = time.monotonic()
    count = 0
    # The pages of users do not run on the node's cores.
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    for subject, token in itertools.takewhile(lambda _: bench.poll() is None, itertools.cycle(enumerate(tokens))):
        count += 1
        time.sleep(max(0, begun + count / rate - time.monotonic()))
        clients.append(socket.create_connection(("127.0.0.1", port_of(cluster.clients[0])), 30))
        clients[-1].sendall(f"GET /v1/subscribe?pattern=order.{subject}.*&ids&token={token} HTTP/1.0\r\n\r\n".encode())
        if len(clients) > OPEN_MAX:
            with clients.popleft() as client:
                assert (answer := client.recv(1 << 16)).split()[1] == status, answer
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    latency = json.loads(bench.communicate(timeout=60)[0])["latency_us"]
    return count / (time.monotonic() - begun), latency["p50"], latency["p99"]


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    cluster = Cluster(options.binary, "--workers", "4", size=1)
    key, foreign = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    (cluster.folder / "secret").write_text(SECRET)
    (cluster.folder / "keys").write_text(f'{{"keys": [{jwt.get_algorithm_by_name("ES256").to_jwk(key.public_key())}]}}')
    cluster.use_access(ACCESS)

    def sign(key: object, algorithm: str) -> list[str]:
        return [jwt.encode({"sub": str(n), "exp": time.time() + 3600}, key, algorithm) for n in range(4000)]

    loads: dict[str, tuple[list[str], float, bytes]] = {
        "none": ([], 0, b""), "HS256": (sign(SECRET, "HS256"), 1000, b"200"), "ES256": (sign(key, "ES256"), 1000, b"200"),
        "a flood of forged ES256": (sign(foreign, "ES256"), 1e6, b"401")}
    with cluster:
        runs = [{name: measure(cluster, *load) for name, load in loads.items()} for _ in range(options.runs)]
    medians = {name: [statistics.median(each) for each in zip(*(run[name] for run in runs))] for name in loads}
    print(table(("logins", "per second", "p50", "p99", "ratio of p99"),
                ((name, f"{rate:,.0f}", f"{p50:,.0f} us", f"{p99:,.0f} us", f"{p99 / medians['none'][2]:.2f}")
                 for name, (rate, p50, p99) in medians.items())))
