"""Runs the programs of docs/grpc.md on five nodes, while each node is killed or frozen.

    scripts/check feeds [--binary target/release/broky] [--rust target/debug/examples/feed]

The programs in Python and Java and the lines for grpcurl come from the page, as they are written. Needs grpcurl, jq, Go, the Python package
grpcio-tools, and Debian's gRPC for Go and Java.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

from checks.interop.channels import check_expired_deadlines, check_full_connection, check_spread, check_stalling_node
from checks.interop.programs import PAGE, Commands, import_stubs, prepare_all, shell_block, verbs_of
from checks.nodes import Cluster, stop_at_once
from checks.script import ROOT, code_blocks, need_binary, need_package, need_tool, new_parser, side_by_side
from checks.traffic import expect_once_and_in_order

# A pusher gets so many lines ahead of its reader. So a fault meets pushes in flight.
AHEAD = 20
PUSH_SECONDS = 0.005


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--rust", default=str(ROOT / "target/debug/examples/feed"))
    arguments = parser.parse_args()
    need_package("grpcio-tools", "grpc_tools")
    with tempfile.TemporaryDirectory() as root:
        folder = Path(root) / "src/feed"
        programs = {
            **prepare_all(folder),
            "single": verbs_of(sys.executable, "feed.py"),
            "rust": verbs_of(need_binary(arguments.rust, "cargo build --workspace --examples")),
        }
        stubs = import_stubs(folder)
        side_by_side({
            "grpcurl": partial(check_grpcurl, arguments.binary),
            "failovers": partial(check_failovers, arguments.binary, folder, programs),
            "value": partial(check_value, arguments.binary, folder),
            "failed vbucket": partial(check_failed_vbucket, arguments.binary, *stubs),
            "kept keys": partial(check_kept_keys, arguments.binary),
            "full connection": partial(check_full_connection, arguments.binary),
            "expired deadlines": partial(check_expired_deadlines, arguments.binary),
            "spread": partial(check_spread, arguments.binary),
            "stalling node": partial(check_stalling_node, arguments.binary),
        })


def check_grpcurl(binary: str) -> str:
    need_tool("grpcurl")
    with Cluster(binary, size=1) as cluster:
        push, subscribe = map(shlex.split, shell_block("PubSub/Push").replace("127.0.0.1:7400", cluster.clients[0]).splitlines())
        assert not subprocess.check_output(push).strip()
        output = cluster.folder / "grpcurl.out"
        with output.open("w") as file:
            cluster.spawn(subscribe, stdout=file)

        def words(text: str) -> list[str]:
            return re.sub(r"\d+", "N", text).split()

        cluster.wait_for("the message", lambda: words(output.read_text()) == words(code_blocks(PAGE, "text")[0]))
        # So many small frames would get a padding.
        for _ in range(99):
            cluster.push(b"one chair", "orders.eu")
        cluster.wait_for("only messages", lambda: words(output.read_text()) == words(code_blocks(PAGE, "text")[0]) * 100)
        worker = shell_block("call Take").replace("127.0.0.1:7400", cluster.clients[0])
        cluster.wait_for("the shell runs a job", lambda: subprocess.check_output(["sh", "-ec", worker]).startswith(b"one chair\n"))
        cluster.wait_for_group("shell", "the job is done", acked_messages=1)
    return "one line pushes, one prints only messages, and four run a job"


def check_value(binary: str, folder: Path) -> str:
    with Cluster(binary, size=1) as cluster:
        variables = {**os.environ, "BROKY_SERVER": cluster.clients[0]}
        assert subprocess.check_output([sys.executable, "value.py"], cwd=folder, env=variables, timeout=60) == b"49\n"
    return "the program reads its value"


def check_failed_vbucket(binary: str, pb: Any, stubs: Any) -> str:
    import grpc

    with Cluster(binary, "--workers", "4", "--replicas", "1", "--min-isr", "1", "--save-on-stop", has_data=True) as cluster:
        messages = [pb.PushRequest(key=f"orders.{number % 30}", payload=b"%d" % number) for number in range(90)]
        request = pb.PushBatchRequest(messages=messages, retry_key="run", number=1)
        outcomes: list[str] = []

        def push(at: int) -> bool:
            with grpc.insecure_channel(cluster.clients[at]) as channel:
                try:
                    return not stubs.PubSubStub(channel).PushBatch(request, timeout=60).duplicate
                except grpc.RpcError as error:
                    assert error.code() == grpc.StatusCode.UNAVAILABLE, error.details()
                    outcomes.append(dict(error.trailing_metadata()).get("broky-stored", ""))
                    return False

        leaders = [cluster.nodes[0].report(f"/explain?key={message.key}")["leader"] for message in messages]
        cluster.nodes[2].stop()
        assert not push(0)
        assert [sign == "+" for sign in outcomes[0]] == [leader != "n3" for leader in leaders], outcomes
        cluster.start()
        cluster.wait_for("the retry at another node", lambda: push(1))
        lines = cluster.output("sub", "orders.*", "--from", "earliest", "--until-end", "--quiet").split()
        assert sorted(map(int, lines), key=lambda number: number % 30) == sorted(range(90), key=lambda number: number % 30), lines
    return f"a batch names its {outcomes[0].count('+')} stored messages, and its retry adds only the others"


def check_kept_keys(binary: str) -> str:
    with Cluster(binary, "--workers", "4", "--save-on-stop", has_data=True) as cluster:
        def is_duplicate() -> bool:
            request = '{"key": "orders", "retry_key": "17"}'
            return b"true" in subprocess.check_output(
                ["grpcurl", "-plaintext", "-d", request, cluster.clients[0], "broky.pubsub.v1.PubSub/Push"])

        assert not is_duplicate()
        for node in cluster.nodes:
            cluster.replace(node, kill=True)
        assert is_duplicate(), "a new copy lacks the retry key"
        stop_at_once(cluster.nodes)
        cluster.start()
        assert is_duplicate(), "the saved files lack the retry key"
    return "a retry key survives the replacement of each node, and a stop of all"


class Feed:
    """The pusher and the reader of one language. The reader also gets the lines of the other languages."""

    def __init__(self, cluster: Cluster, folder: Path, name: str, commands: Commands) -> None:
        variables = {**os.environ, "BROKY_SERVER": ",".join(cluster.clients)}
        self.name = name
        self.pusher = cluster.spawn(commands["push"], cwd=folder, env=variables, stdin=subprocess.PIPE, bufsize=0)
        self.reader = cluster.spawn(commands["sub"], cwd=folder, env=variables, stdout=subprocess.PIPE)
        self.lines: list[str] = []
        self.pushed = 0
        self.returned = 0
        self.is_ending = False
        for _ in range(AHEAD):
            self.push()
        threading.Thread(target=self.read, daemon=True).start()

    def push(self) -> None:
        assert self.pusher.stdin
        self.pushed += 1
        self.pusher.stdin.write(f"{self.name} {self.pushed}\n".encode())

    def read(self) -> None:
        assert self.reader.stdout
        for line in self.reader.stdout:
            self.lines.append(line.decode().strip())
            if self.lines[-1].startswith(self.name):
                if not self.is_ending:
                    self.push()
                    time.sleep(PUSH_SECONDS)
                self.returned += 1

    def has_reached(self, count: int) -> bool:
        assert self.pusher.poll() is None and self.reader.poll() is None, f"a program in {self.name} has ended"
        return self.returned >= count


def check_failovers(binary: str, folder: Path, programs: dict[str, Commands]) -> str:
    with Cluster(binary, "--workers", "4", size=5) as cluster:
        feeds = [Feed(cluster, folder, name, commands) for name, commands in programs.items()]

        def await_progress() -> float:
            goals = {feed: feed.pushed + 5 * AHEAD for feed in feeds}
            return cluster.wait_for("all feeds continue", lambda: all(feed.has_reached(goal) for feed, goal in goals.items()))

        await_progress()
        # Each node dies once, and so do the leader and the node of each reader.
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
            node.kill()
            await_progress()
            node.start()
            cluster.wait_until_ready()
        waits = []
        for node in [node for node in cluster.nodes if node.metric("broky_delivery_subscriptions") > 0]:
            cluster.wait_until_may_stop(node)
            node.send_signal(signal.SIGSTOP)
            waits.append(await_progress())
            node.send_signal(signal.SIGCONT)
            cluster.wait_until_ready()
        await_progress()
        return f"{count_lines(cluster, feeds)} lines, each once and in order; a frozen node delays by at most {max(waits):.0f} s"


def count_lines(cluster: Cluster, feeds: list[Feed]) -> int:
    """Ends the pushes, and checks that each reader has exactly the pushed lines."""
    for feed in feeds:
        feed.is_ending = True
    cluster.wait_for("the last pushes", lambda: all(feed.has_reached(feed.pushed) for feed in feeds))
    total = sum(feed.pushed for feed in feeds)
    cluster.wait_for("the last lines", lambda: all(len(feed.lines) >= total for feed in feeds))
    for reader in feeds:
        messages = ((name, int(number) - 1) for name, number in map(str.split, reader.lines))
        expect_once_and_in_order(reader.name, messages, Counter({feed.name: feed.pushed for feed in feeds}))
    return total
