"""Measures how long a fourth node needs to join a cluster of three, and how long its drain takes.

The case `small` has 5,000 small messages, and so shows the fixed cost of a move. In the case `full`, the memory of all nodes is
full. Its speed is compared with a plain copy of as many bytes, made right after the move: one TCP connection on loopback, from
one buffer into a new one. The moved bytes are the payloads that nodes copied from leaders.

A join lasts from the start of the process until the node is ready and all copies are in sync on their planned nodes. A drain lasts
as long as `broky drain`. No client runs during a move.

Only processes started here are ended, by their process id. Standard library only.
Exit code: 0 all aims met, 1 some missed, 2 the measurement failed, 69 the binary is missing.
"""

from __future__ import annotations

import argparse
import mmap
import socket
import statistics
import subprocess
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from checks.bench.brokers import CLUSTER, SHAPE_MEMORY, Broker, is_at_rest, need_binary
from checks.bench.runs import say
from checks.bench.tables import table
from checks.nodes import ROOT

KEYS = 5000  # enough to reach nearly every vbucket
PAYLOAD_BYTES = {"small": 16, "full": 1024}  # by case
SMALL_SECONDS_MAX = 3
FULL_RATIO_MIN = 0.5
MOVE_SECONDS_MAX = 600  # a longer move ends the measurement
HEAD = ("case", "move", "time", "moved", "speed", "plain copy", "ratio", "aim", "result")


@dataclass(frozen=True)
class Move:
    """One join or drain."""

    seconds: float
    moved_bytes: int
    plain_seconds: float | None  # of a plain copy of as many bytes


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--broky", metavar="PATH", default=str(ROOT / "target/dist/broky"),
                        help="the broker to measure (default target/dist/broky)")
    parser.add_argument("--workers", type=int, default=1, help=f"workers of each node, with {SHAPE_MEMORY} (default 1)")
    parser.add_argument("--runs", type=int, default=1, help="fresh clusters per case; the median counts (default 1)")
    parser.add_argument("--only", choices=list(PAYLOAD_BYTES), help="measure one case only")
    parser.add_argument("--report-only", action="store_true", help="a missed aim does not change the exit code")
    options = parser.parse_args()
    if options.runs < 1 or options.workers < 1:
        parser.error("--runs and --workers must be at least 1")
    need_binary(options.broky, "cargo build --profile dist")
    lines = []
    for case in [options.only] if options.only else PAYLOAD_BYTES:
        try:
            runs = [measure(case, options) for _ in range(options.runs)]
        except (AssertionError, RuntimeError, OSError, subprocess.SubprocessError) as error:
            say(f"moves: {case}: {error}")
            return 2
        lines += [cells(case, name, [run[name] for run in runs]) for name in ("join", "drain")]
    print(table(HEAD, lines))
    return 0 if options.report_only or all(line[-1] == "met" for line in lines) else 1


def measure(case: str, options: Namespace) -> dict[str, Move]:
    """A join and a drain in a fresh cluster."""
    moves = {}
    with Broker(f"broky-{CLUSTER}x{options.workers}", options) as broker:
        fill(broker, case, options)
        for name, move in (("join", join), ("drain", drain)):
            before, begun = copied_messages(broker), time.monotonic()
            move(broker, options)
            seconds = time.monotonic() - begun
            moved_bytes = (copied_messages(broker) - before) * PAYLOAD_BYTES[case]
            if not moved_bytes:
                raise RuntimeError(f"the {name} copied no message")
            say(f"{case}: {name} took {seconds:.2f} s")
            plain = statistics.median(plain_copy_seconds(moved_bytes) for _ in range(3)) if case == "full" else None
            moves[name] = Move(seconds, moved_bytes, plain)
    return moves


def fill(broker: Broker, case: str, options: Namespace) -> None:
    """Pushes one message for each key. For full memory, the payloads alone are a quarter more than a node holds."""
    lines = b"".join(b"k%d\t%s\n" % (key, b"x" * PAYLOAD_BYTES[case]) for key in range(KEYS))
    memory_bytes = broker.nodes[0].metrics()["broky_memory_max_bytes"]
    rounds = int(1.25 * memory_bytes / (KEYS * PAYLOAD_BYTES[case])) + 1 if case == "full" else 1
    subprocess.run([options.broky, "push", "--keyed", "--quiet", *broker.flags], input=lines * rounds, check=True,
                   timeout=MOVE_SECONDS_MAX)
    broker.wait_for("all copies are in sync", broker.is_formed, MOVE_SECONDS_MAX)


def join(broker: Broker, options: Namespace) -> None:
    node = broker.add_node("--memory", SHAPE_MEMORY, "--workers", str(options.workers))

    def has_joined() -> bool:
        return is_at_rest(broker.nodes[0].report("/status")["cluster"], CLUSTER + 1) and node.is_ready()

    broker.wait_for("the join ends", has_joined, MOVE_SECONDS_MAX)


def drain(broker: Broker, options: Namespace) -> None:
    command = [options.broky, "drain", f"n{CLUSTER + 1}", "--admin", broker.admins[0]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=MOVE_SECONDS_MAX, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: exit code {done.returncode}\n{done.stderr[-2000:]}")


def copied_messages(broker: Broker) -> int:
    return int(sum(node.metrics()["broky_replication_messages_total"] for node in broker.nodes))


def plain_copy_seconds(size: int) -> float:
    """The time to copy so many bytes over loopback. Both threads spend it in system calls, outside Python's lock."""
    source = b"x" * size
    with (socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool,
          socket.create_connection(listener.getsockname()) as sender, listener.accept()[0] as receiver,
          mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE) as target):
        begun = time.monotonic()
        sent = pool.submit(sender.sendall, source)
        received = 0
        while received < size:
            count = receiver.recv_into(memoryview(target)[received:], 0, socket.MSG_WAITALL)
            if not count:
                raise RuntimeError("the connection of the plain copy closed early")
            received += count
        sent.result()
        return time.monotonic() - begun


def cells(case: str, name: str, moves: list[Move]) -> tuple[str, ...]:
    """The medians of these moves, as HEAD names them."""
    seconds = statistics.median(move.seconds for move in moves)
    start = (case, name, f"{seconds:.2f} s", f"{statistics.median(move.moved_bytes for move in moves) / 1e6:,.2f} MB")
    if case == "small":
        return (*start, "", "", "", f"< {SMALL_SECONDS_MAX} s", "met" if seconds < SMALL_SECONDS_MAX else "missed")
    speed = statistics.median(move.moved_bytes / move.seconds for move in moves)
    plain = statistics.median(move.moved_bytes / move.plain_seconds for move in moves if move.plain_seconds)
    return (*start, f"{speed / 1e6:,.0f} MB/s", f"{plain / 1e6:,.0f} MB/s", f"{speed / plain:.3f}x", f">= {FULL_RATIO_MIN}x",
            "met" if speed / plain >= FULL_RATIO_MIN else "missed")
