"""Compares the services `PubSub` and `Broker` for single messages, with generated Python stubs.

    scripts/bench/pubsub [--binary target/release/broky] [--calls 2000]

Each push can be retried safely, and waits for its answer. In the second work, it also waits for its delivery. Needs grpcio-tools.
"""

from __future__ import annotations

import importlib
import itertools
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from checks.nodes import ROOT, Cluster, import_from, need_package, new_parser, run_part

KEYS = 1000
PAYLOAD = b"x" * 128
# The services take turns, so that a change of the machine's load affects both.
TURNS = 5
NUMBERS = itertools.count(1)


class Service(NamedTuple):
    push: Callable[[str, int], object]
    subscribe: Callable[[], Any]


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--calls", type=int, default=2000, help="calls in each turn (default 2,000)")
    options = parser.parse_args()
    need_package("grpcio-tools", "grpc_tools")
    with tempfile.TemporaryDirectory() as stubs:
        for file in (ROOT / "proto/broky/v1/broky.proto", ROOT / "proto/broky/pubsub/v1/pubsub.proto"):
            outputs = [f"--python_out={stubs}", f"--grpc_python_out={stubs}"]
            subprocess.run([sys.executable, "-m", "grpc_tools.protoc", "-I", file.parent, *outputs, file.name], check=True)
        for name in ("broky_pb2", "broky_pb2_grpc", "pubsub_pb2", "pubsub_pb2_grpc"):
            import_from(Path(stubs), name)
        passed = [run_part(f"{size} nodes", partial(measure, options.binary, size, options.calls)) for size in (1, 3)]
    sys.exit(0 if all(passed) else 1)


def pubsub(channel: object) -> Service:
    pb = importlib.import_module("pubsub_pb2")
    stub = importlib.import_module("pubsub_pb2_grpc").PubSubStub(channel)
    return Service(lambda key, number: stub.Push(pb.PushRequest(key=key, payload=PAYLOAD, retry_key=str(number))),
                   lambda: stub.Subscribe(pb.SubscribeRequest(patterns=["*"])))


def broker(channel: object) -> Service:
    pb = importlib.import_module("broky_pb2")
    stub = importlib.import_module("broky_pb2_grpc").BrokerStub(channel)

    def push(key: str, number: int) -> None:
        request = pb.PushRequest(messages=[pb.Message(key=key.encode(), payload=PAYLOAD)], producer_id=1, sequence=number)
        assert stub.Push(request).outcomes[0].kind == pb.OUTCOME_KIND_COMMITTED

    return Service(push, lambda: stub.Subscribe(iter([pb.SubscribeRequest(open=pb.Open(patterns=[b"*"]))])))


def measure(binary: str, size: int, calls: int) -> str:
    lines = ""
    grpc = importlib.import_module("grpc")
    with Cluster(binary, "--workers", "4", size=size) as cluster, grpc.insecure_channel(cluster.clients[0]) as channel:
        for work in ("push", "push and delivery"):
            turns = [[run(cluster, service(channel), calls, reads=work != "push") for service in (pubsub, broker)] for _ in range(TURNS)]
            rate = statistics.median(large[0] / small[0] for small, large in turns)
            cpu = statistics.median(small[1] / large[1] for small, large in turns)
            lines += f"\n  {work}: PubSub has {rate:.2f} of the rate of Broker, and {cpu:.2f} of its CPU time in the nodes"
    return lines


def run(cluster: Cluster, service: Service, calls: int, *, reads: bool) -> tuple[float, float]:
    """Returns the elapsed time, and the CPU time of the nodes."""
    stream = service.subscribe()
    next(stream)
    if not reads:
        stream.cancel()
    cpu_before = sum(node.run_seconds() for node in cluster.nodes)
    started = time.monotonic()
    for number in itertools.islice(NUMBERS, calls):
        service.push(f"orders.{number % KEYS}", number)
        if reads:
            next(response for response in stream if response.messages)
    stream.cancel()
    return time.monotonic() - started, sum(node.run_seconds() for node in cluster.nodes) - cpu_before
