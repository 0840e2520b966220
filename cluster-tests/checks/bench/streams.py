"""Measures the memory and CPU of one node with many streams of server-sent events, each on a connection of its own.

1. The streams open, and wait.
2. The script pushes small messages, one at a time. Every stream must get every message once and in order.
3. More streams open on another key, and never read. The script floods that key with twice the node's --memory.
4. Step 2 again, while those streams are still open.

Memory is the node's resident set; it excludes the kernel's socket buffers. The aim is a peak of at most --memory plus 150 MiB.

Only the process started here is ended, by its process id. Standard library only.
Exit code: 0 the aim is met, 1 it is missed, 2 the measurement failed, 69 the binary is missing.
"""

from __future__ import annotations

import argparse
import re
import resource
import selectors
import socket
import subprocess
import time
from argparse import Namespace
from contextlib import ExitStack

from checks.bench.brokers import MIB, SHAPE_MEMORY, Broker, Node, need_binary
from checks.bench.runs import say
from checks.bench.tables import table
from checks.nodes import ROOT, WITHOUT_PROXY

MESSAGES = 50  # of each step
PAYLOAD_BYTES = 100
FLOOD_PAYLOAD_BYTES = 1024
IDLE_SECONDS = 15  # includes one heartbeat of each stream
OPENING_MAX = 100  # streams at a time, so that the listener's backlog does not overflow
SILENCE_SECONDS_MAX = 60
OVERHEAD_MIB_MAX = 150
MARK = re.compile(rb"event: ?(ready|gap|end)|<(\d+)>")
HEAD = ("step", "time", "CPU of the node", "memory", "peak", "per stream")


class Stream:
    """One subscription. It reads HTTP/1.0, whose body has no chunks."""

    def __init__(self, node: Node, pattern: str) -> None:
        host, port = node.address.split(":")
        self.socket = socket.create_connection((host, int(port)), timeout=SILENCE_SECONDS_MAX)
        request = f"GET /v1/subscribe?pattern={pattern} HTTP/1.0\r\nHost: {host}\r\nAccept: text/event-stream\r\n\r\n"
        self.socket.sendall(request.encode())
        self.rest = b""  # an incomplete line
        self.is_ready = False
        self.messages = 0

    def read(self) -> None:
        data = self.socket.recv(1 << 16)
        if not data:
            raise RuntimeError(f"the node closed a stream after {self.messages} messages: {self.rest!r}")
        lines, _, self.rest = (self.rest + data).rpartition(b"\n")
        for event, number in MARK.findall(lines):
            if event == b"ready":
                self.is_ready = True
            elif number == b"%d" % self.messages:
                self.messages += 1
            else:
                raise RuntimeError(f"a stream got {(event or number).decode()} instead of message {self.messages}")


class Steps:
    """The rows of the result."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.rows: list[list[str]] = []
        self.empty_mib = self.memory_mib("VmRSS")
        self.begun, self.cpu_seconds = time.monotonic(), node.run_seconds()
        self.finish("no streams")

    def memory_mib(self, field: str) -> float:
        return self.node.memory_bytes(field) / MIB

    def finish(self, step: str, streams: int = 0, deliveries: int = 0) -> None:
        """Adds the row of a step, and starts the next step."""
        now, cpu_seconds, mib = time.monotonic(), self.node.run_seconds(), self.memory_mib("VmRSS")
        used = cpu_seconds - self.cpu_seconds
        cpu = f"{used:.2f} s" + (f", {used / deliveries * 1e6:.0f} us per delivery" if deliveries else "")
        each = f"{(mib - self.empty_mib) * 1024 / streams:.1f} KiB" if streams else ""
        row = [step, f"{now - self.begun:.1f} s", cpu, f"{mib:.0f} MiB", f"{self.memory_mib('VmHWM'):.0f} MiB", each]
        say(", ".join(filter(None, row)))
        self.rows.append(row)
        self.begun, self.cpu_seconds = now, cpu_seconds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--broky", metavar="PATH", default=str(ROOT / "target/dist/broky"),
                        help="the broker to measure (default target/dist/broky)")
    parser.add_argument("--workers", type=int, default=4, help=f"workers of the node, with {SHAPE_MEMORY} (default 4)")
    parser.add_argument("--streams", type=int, default=10_000, help="streams that read (default 10,000)")
    parser.add_argument("--stuck", type=int, default=1000, help="streams that never read (default 1,000)")
    options = parser.parse_args()
    if min(options.workers, options.streams, options.stuck) < 1:
        parser.error("--workers, --streams and --stuck must be at least 1")
    need_binary(options.broky, "cargo build --profile dist")
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    # The node keeps up to 4,096 descriptors from its clients.
    if files < (needed := options.streams + options.stuck + 4200):
        parser.error(f"these streams need {needed} open files, but `ulimit -Hn` is {files}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    try:
        with Broker(f"broky-1x{options.workers}", options) as broker, ExitStack() as sockets:
            return 0 if measure(broker.nodes[0], options, sockets) else 1
    except (AssertionError, RuntimeError, OSError, subprocess.SubprocessError) as error:
        say(f"streams: {error}")
        return 2


def measure(node: Node, options: Namespace, sockets: ExitStack) -> bool:
    """Prints the result, and returns whether it meets the aim."""
    memory_bytes = int(node.metrics()["broky_memory_max_bytes"])
    steps = Steps(node)
    streams = open_streams(node, "news.*", options.streams, sockets)
    steps.finish(f"{len(streams):,} streams open", len(streams))
    time.sleep(IDLE_SECONDS)
    steps.finish("they wait", len(streams))
    deliver(node, streams)
    steps.finish(f"each gets {MESSAGES} messages", len(streams), len(streams) * MESSAGES)
    open_streams(node, "flood.*", options.stuck, sockets)
    lines = b"".join(b"flood.%d\t%s\n" % (key, b"x" * FLOOD_PAYLOAD_BYTES) for key in range(1024))
    subprocess.run([options.broky, "push", "--keyed", "--quiet", "--server", node.address],
                   input=lines * (2 * memory_bytes // len(lines)), check=True, timeout=600)
    steps.finish(f"{options.stuck:,} more never read a flood")
    deliver(node, streams)
    steps.finish(f"the others get {MESSAGES} messages", deliveries=len(streams) * MESSAGES)

    peak_mib, aim_mib = steps.memory_mib("VmHWM"), memory_bytes / (1 << 20) + OVERHEAD_MIB_MAX
    closed = len(streams) + options.stuck - node.metrics()["broky_delivery_subscriptions"]
    print(table(HEAD, steps.rows))
    print(f"\nThe node closed {closed:.0f} streams that never read. Its peak was {peak_mib:.0f} MiB; the aim is {aim_mib:.0f} MiB.")
    return peak_mib <= aim_mib


def open_streams(node: Node, pattern: str, count: int, sockets: ExitStack) -> list[Stream]:
    streams: list[Stream] = []
    while len(streams) < count:
        opening = [Stream(node, pattern) for _ in range(min(OPENING_MAX, count - len(streams)))]
        for stream in opening:
            sockets.enter_context(stream.socket)
            while not stream.is_ready:
                stream.read()
        streams += opening
    return streams


def deliver(node: Node, streams: list[Stream]) -> None:
    """Pushes each message after all streams have the one before. So no write of the node carries two messages."""
    with selectors.DefaultSelector() as selector:
        for stream in streams:
            selector.register(stream.socket, selectors.EVENT_READ, stream)
        for number in range(streams[0].messages, streams[0].messages + MESSAGES):
            payload = (b"<%d>" % number).ljust(PAYLOAD_BYTES, b"x")
            WITHOUT_PROXY.open(f"http://{node.address}/v1/push/news.{number}", payload, SILENCE_SECONDS_MAX).close()
            waiting, deadline = set(streams), time.monotonic() + SILENCE_SECONDS_MAX
            while waiting:
                if time.monotonic() > deadline:
                    raise RuntimeError(f"{len(waiting)} streams did not get message {number}")
                for key, _ in selector.select(1):
                    key.data.read()
                    if key.data.messages > number:
                        waiting.discard(key.data)
