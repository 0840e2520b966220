"""Runs the programs of docs/grpc.md on five nodes, while each node is killed or frozen.

    scripts/check feeds [--binary target/release/broky] [--rust target/debug/examples/feed]

The Python program and the lines for grpcurl come from the page, as they are written. Needs grpcurl, Go, the Python package grpcio-tools,
and Debian's gRPC for Go.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from functools import partial
from pathlib import Path

from checks.interop.channels import check_expired_deadlines, check_full_connection, check_spread, check_stalling_node
from checks.nodes import Cluster, stop_at_once
from checks.script import ROOT, code_blocks, need_binary, need_package, need_tool, new_parser, side_by_side
from checks.traffic import expect_once_and_in_order

PAGE = "docs/grpc.md"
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
        shutil.copytree(ROOT / "proto/broky/pubsub/v1", folder)
        programs = {
            "python": prepare_python(folder),
            "go": prepare_go(folder),
            "rust": [need_binary(arguments.rust, "cargo build --workspace --examples")],
        }
        side_by_side({
            "grpcurl": partial(check_grpcurl, arguments.binary),
            "failovers": partial(check_failovers, arguments.binary, folder, programs),
            "kept keys": partial(check_kept_keys, arguments.binary),
            "full connection": partial(check_full_connection, arguments.binary),
            "expired deadlines": partial(check_expired_deadlines, arguments.binary),
            "spread": partial(check_spread, arguments.binary),
            "stalling node": partial(check_stalling_node, arguments.binary),
        })


def prepare_python(folder: Path) -> list[str]:
    subprocess.run(code_blocks(PAGE, "sh")[1], shell=True, cwd=folder, check=True)
    (folder / "feed.py").write_text(code_blocks(PAGE, "python")[0])
    return [sys.executable, "feed.py"]


def prepare_go(folder: Path, source: Path = ROOT) -> list[str]:
    shutil.copy(source / "examples/grpc/feed.go", folder)
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I", "."]
    subprocess.run([*protoc, "--go_out=.", "--go-grpc_out=.", "pubsub.proto"], cwd=folder, check=True)
    variables = {**os.environ, "GO111MODULE": "off", "GOPATH": f"{folder.parents[1]}:/usr/share/gocode",
                 "GOCACHE": str(ROOT / "target/go"), "CGO_ENABLED": "0"}
    for verb in ("build", "vet"):
        subprocess.run([need_tool("go"), verb, "feed.go"], cwd=folder, env=variables, check=True)
    assert not subprocess.check_output(["gofmt", "-l", "feed.go"], cwd=folder), "feed.go is not formatted"
    # Debian's version of gRPC obeys a retry policy only with this variable.
    return ["env", "GRPC_GO_RETRY=on", "./feed"]


def check_grpcurl(binary: str) -> str:
    need_tool("grpcurl")
    with Cluster(binary, size=1) as cluster:
        push, subscribe = map(shlex.split, code_blocks(PAGE, "sh")[0].replace("127.0.0.1:7400", cluster.clients[0]).splitlines())
        assert not subprocess.check_output(push).strip()
        output = cluster.folder / "grpcurl.out"
        with output.open("w") as file:
            cluster.spawn(subscribe, stdout=file)
        cluster.wait_for("the message", lambda: output.read_text().strip() == code_blocks(PAGE, "text")[0].strip())
        # So many small frames would get a padding.
        for _ in range(99):
            cluster.push(b"one chair", "orders.eu")
        cluster.wait_for("only messages", lambda: output.read_text().split() == code_blocks(PAGE, "text")[0].split() * 100)
    return "one line pushes, and one prints only messages"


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

    def __init__(self, cluster: Cluster, folder: Path, name: str, command: list[str]) -> None:
        variables = {**os.environ, "BROKY_SERVER": ",".join(cluster.clients)}
        self.name = name
        self.pusher = cluster.spawn([*command, "push"], cwd=folder, env=variables, stdin=subprocess.PIPE, bufsize=0)
        self.reader = cluster.spawn([*command, "sub"], cwd=folder, env=variables, stdout=subprocess.PIPE)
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


def check_failovers(binary: str, folder: Path, programs: dict[str, list[str]]) -> str:
    with Cluster(binary, "--workers", "4", size=5) as cluster:
        feeds = [Feed(cluster, folder, name, command) for name, command in programs.items()]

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
