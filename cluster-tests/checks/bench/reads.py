"""Measures the CPU time that a cluster spends on a push, on a read of a value, and on opening and closing a subscription.

The calls come one at a time.

    python3 -m venv target/bench && target/bench/bin/pip install ./python
    target/bench/bin/python scripts/bench/reads [--binary target/release/broky] [--calls 20000]
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from http.client import HTTPConnection

import broky

from checks.nodes import Cluster, new_parser, run_part

KEYS = [f"value.{n}" for n in range(1000)]
PAYLOAD = b"x" * 128
# The kinds of calls take turns, so that a change of the machine's load affects all of them.
TURNS = 5


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--calls", type=int, default=20_000, help="calls of each kind (default 20,000)")
    options = parser.parse_args()
    passed = [run_part(f"{size} nodes", partial(measure, options.binary, size, options.calls)) for size in (1, 3)]
    sys.exit(0 if all(passed) else 1)


def measure(binary: str, size: int, calls: int) -> str:
    with Cluster(binary, size=size) as cluster, broky.connect(cluster.clients) as client:
        connection = HTTPConnection(cluster.clients[0], timeout=30)
        kinds: dict[str, Callable[[str], object]] = {
            "set_value": lambda key: client.set_value(key, PAYLOAD),
            "push": lambda key: client.push(key, PAYLOAD),
            "value": client.value,
            "subscribe": lambda key: client.subscribe(key).close(),
            "HTTP push": lambda key: http(connection, "POST", f"/v1/push/{key}", PAYLOAD),
            "HTTP value": lambda key: http(connection, "GET", f"/v1/values/{key}", None),
        }
        for key in KEYS:
            client.set_value(key, PAYLOAD)
        turns = [{name: cost(cluster, call, max(calls // TURNS, 1)) for name, call in kinds.items()} for _ in range(TURNS)]
    cpu = {name: statistics.median(turn[name][0] for turn in turns) for name in kinds}
    lines = [f"{name:12}{cpu[name]:7.1f} us of CPU, {statistics.median(turn[name][1] for turn in turns):7.1f} us a call" for name in kinds]
    pairs = (("value", "push"), ("value", "set_value"), ("subscribe", "push"), ("HTTP value", "HTTP push"))
    lines += [f"{read} / {write}: {cpu[read] / cpu[write]:.2f}" for read, write in pairs]
    return "".join(f"\n  {line}" for line in lines)


def cost(cluster: Cluster, call: Callable[[str], object], calls: int) -> tuple[float, float]:
    """The CPU time of all nodes for one call, and its elapsed time, in microseconds."""
    before = sum(node.run_seconds() for node in cluster.nodes)
    begun = time.monotonic()
    for n in range(calls):
        call(KEYS[n % len(KEYS)])
    elapsed = time.monotonic() - begun
    return 1e6 * (sum(node.run_seconds() for node in cluster.nodes) - before) / calls, 1e6 * elapsed / calls


def http(connection: HTTPConnection, method: str, path: str, body: bytes | None) -> None:
    connection.request(method, path, body)
    response = connection.getresponse()
    answer = response.read()
    assert response.status == 200, answer
