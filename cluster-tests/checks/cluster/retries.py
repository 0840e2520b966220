"""Checks the promise for retries under load: within two minutes, a retry is stored once.

    scripts/check retries [--binary target/release/broky] [--minutes 5] [PART ...]

The part `rate` loads a default node with stock gRPC. It needs Go, grpcio-tools, and Debian's gRPC and NATS client for Go.
"""

from __future__ import annotations

import json
import subprocess
import time
from collections import deque

from checks.bench import stock
from checks.nodes import Cluster, Node, request, stop_at_once, wait_for
from checks.script import choose, in_turn, new_parser

WINDOW_SECONDS = 120
# The load pushes to this key too.
KEY = "orders.0"
# A batch with a message for so many keys becomes a new producer in about 640 vbuckets.
BATCH = "".join(json.dumps({"key": f"orders.{number}"}) + "\n" for number in range(1000)).encode()


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--minutes", type=float, default=5)
    parser.add_argument("only", nargs="*", metavar="PART")
    options = parser.parse_args()
    parts = {"rate": lambda: check_rate(options.binary, options.minutes), "crowd": lambda: check_crowd(options.binary)}
    in_turn(choose(parts, options.only))


def push(node: Node, path: str, body: bytes, retry_key: str) -> tuple[int, list[bool]]:
    """The status, and for each message whether it is a duplicate."""
    status, answer = request(node.address, "POST", path, body, 60, **{"Idempotency-Key": retry_key})
    return status, [json.loads(line).get("duplicate", False) for line in answer.splitlines()]


def check_rate(binary: str, minutes: float) -> str:
    # The load measures after a warm-up of half as long.
    flags = ["-callers", "32", "-seconds", str(minutes * 40)]
    program = stock.program()
    with Cluster(binary, size=1) as cluster:
        node = cluster.nodes[0]
        load = cluster.spawn([program, "-servers", node.address, *flags], stdout=subprocess.PIPE)
        pushed: deque[float] = deque()
        retried = 0
        while load.poll() is None:
            pushed.append(time.monotonic())
            assert push(node, f"/v1/push/{KEY}", b"probe", str(pushed[-1])) == (200, [False])
            while pushed[0] + WINDOW_SECONDS < time.monotonic():
                assert push(node, f"/v1/push/{KEY}", b"probe", str(pushed.popleft())) == (200, [True])
                retried += 1
            time.sleep(0.5)
        assert load.returncode == 0, "a push has failed"
        rate = json.loads(load.communicate()[0])["rate"]
        assert retried > 0, "the run is shorter than the window"
        assert node.metric("broky_push_rejected_messages_total") == 0
        assert node.metric("broky_push_producers_forgotten_total") > 0
        return f"{rate:,.0f} pushes a second with retry keys, none rejected; {retried} retries after two minutes are stored once"


def check_crowd(binary: str) -> str:
    with Cluster(binary, "--save-on-stop", has_data=True) as cluster:
        first, second, _ = cluster.nodes
        batches = 0
        while (status := push(first, "/v1/push", BATCH, str(batches))[0]) == 200:
            batches += 1
            assert batches < 10_000, "the producers have no limit"
        assert status == 429, status
        cluster.wait_for("the status names the cause", lambda: '"retries"' in first.page("/status"))

        def is_remembered(node: Node) -> bool:
            return all(push(node, "/v1/push", BATCH, str(number)) == (200, [True] * 1000) for number in (0, batches - 1))

        first.kill()
        failover_seconds = wait_for("the retries at a survivor", lambda: is_remembered(second))
        first.start()
        cluster.wait_until_ready()
        stop_at_once(cluster.nodes)
        cluster.start()
        assert is_remembered(first), "the saved files lack producers"
        wait_for("new producers have room again", lambda: push(first, "/v1/push", BATCH, "new")[0] == 200, 200, pause=2)
        return f"new producers wait after {batches} batches; retries pass {failover_seconds:.2f} s after a kill, and after a stop of all"
