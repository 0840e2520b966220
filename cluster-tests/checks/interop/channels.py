"""The parts of `scripts/check feeds` about one channel of a stock client: full, with expired deadlines, or beside a failing node."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from checks.nodes import Cluster, Node, request, wait_for
from checks.script import ROOT, beside

PUSH = "/broky.pubsub.v1.PubSub/Push"
SUBSCRIBE = "/broky.pubsub.v1.PubSub/Subscribe"
OPTIONS = [("grpc.service_config", (ROOT / "proto/broky/pubsub/v1/service_config.json").read_text()), ("grpc.default_authority", "broky")]
SUBSCRIPTIONS_MAX = 4096
# Encoded fields: `key` or `patterns`, `payload`, `retain`, `omit_tokens` and `key_partitions`.
KEY = b"\x0a\x01k"
OLD_VALUE = KEY + b"\x12\x03old\x30\x01"
NARROW = KEY + b"\x28\x01\x22\x01k"


def check_full_connection(binary: str) -> str:
    import grpc

    async def fill(node: Node) -> Counter[str]:
        async def first(call: Any) -> str:
            try:
                await call.read()
                return "served"
            except grpc.RpcError as error:
                return str(error.details())

        async with grpc.aio.insecure_channel(node.address) as channel:
            calls = [channel.unary_stream(SUBSCRIBE)(NARROW, timeout=120) for _ in range(SUBSCRIPTIONS_MAX + 10)]
            await asyncio.gather(*(call.initial_metadata() for call in calls))
            await channel.unary_unary(PUSH)(KEY, timeout=60)
            return Counter(await asyncio.gather(*map(first, calls)))

    with Cluster(binary, "--vbuckets", "16", "--memory", "2GiB", size=1) as cluster:
        ends = asyncio.run(fill(cluster.nodes[0]))
    assert ends.pop("served") == SUBSCRIPTIONS_MAX and all("open another channel" in it for it in ends), ends
    return f"{SUBSCRIPTIONS_MAX} subscriptions and a push are served, and further subscriptions get an error"


def check_expired_deadlines(binary: str) -> str:
    import grpc

    with Cluster(binary, size=1) as cluster, grpc.insecure_channel(cluster.clients[0]) as channel:
        node = cluster.nodes[0]
        push = channel.unary_unary(PUSH)
        batches = channel.unary_stream(SUBSCRIBE)(NARROW, timeout=120)
        next(batches)  # the subscription is active
        node.send_signal(signal.SIGSTOP)
        threads = Path(f"/proc/{node.process.pid}/task")
        wait_for("the node is frozen", lambda: all(") T " in it.read_text() for it in threads.glob("*/stat")))
        # The second round gives the library time to send the resets of the first.
        for message in (OLD_VALUE, b"\x0a\x01x"):
            calls = [push.future(message, timeout=1) for _ in range(50)]
            assert {call.code() for call in calls} == {grpc.StatusCode.DEADLINE_EXCEEDED}
        node.send_signal(signal.SIGCONT)
        push(KEY + b"\x12\x03new", timeout=60)
        batch = next(batches)
        assert b"new" in batch and b"old" not in batch, batch
        assert request(node.address, "GET", "/v1/values/k")[0] == 404
    return "the connection survives 100 expired calls, and their pushes are not stored"


def check_stalling_node(binary: str) -> str:
    import grpc

    with Cluster(binary) as cluster, grpc.insecure_channel("ipv4:" + ",".join(cluster.clients), OPTIONS) as channel:
        healthy, _, sick = cluster.nodes
        push = channel.unary_unary(PUSH)

        def is_avoided() -> bool:
            # With a third of the calls at the stalling node, they would take over five seconds.
            begun = time.monotonic()
            for number in range(40):
                push(KEY + b"\x1a\x02%02d" % number, timeout=60)
                time.sleep(0.04)
            return time.monotonic() - begun < 4

        is_avoided()
        with beside(sick.keep_stalling):
            cluster.wait_for("the node is set aside", lambda: healthy.metric("broky_node_aside"))
            cluster.wait_for("the pushes avoid it", is_avoided)
    return "pushes avoid a node that is set aside"


def check_spread(binary: str) -> str:
    import grpc

    count = 30
    with Cluster(binary) as cluster, grpc.insecure_channel("ipv4:" + ",".join(cluster.clients), OPTIONS) as channel:
        def keep_subscribed(end: threading.Event) -> None:
            while not end.wait(0.1):
                with suppress(grpc.RpcError):
                    list(channel.unary_stream(SUBSCRIBE)(NARROW, timeout=5))

        def is_even() -> bool:
            return all(node.metric("broky_delivery_subscriptions") >= count / 4 for node in cluster.nodes)

        def keep_all_subscribed(end: threading.Event) -> None:
            with ThreadPoolExecutor(count) as threads:
                list(threads.map(keep_subscribed, [end] * count))

        with beside(keep_all_subscribed):
            for node in cluster.nodes:
                cluster.replace(node)
            seconds = cluster.wait_for("the subscribers spread", is_even)
    return f"{seconds:.0f} s after a rolling restart, each node has at least a quarter of the subscribers"
