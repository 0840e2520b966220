"""Counts the work for one push of 128 B and its delivery, in the nodes and in the client.

    scripts/bench/counts [--broky target/release/broky] [--shapes 1x1,1x7,3x7] [--works alone,burst] [--silent] [--check] [--profiles DIR]

A shape is the number of nodes, and of workers in each. The row `nodes` has their sum. When one node leads all keys, the row `leader`
has that node, and `follower` the mean of the others. The client is `broky bench`, with its publishers and one subscriber, which reads
at the leader of the first key. Each push is confirmed at once, unless with --silent.

| work      | load                                                                                   |
| alone     | one publisher, which sends again when the subscriber has its message                   |
| burst     | 48 such publishers, each with its own connection and key                               |
| forwarded | like `alone`, but the client reaches only a follower, which has the row `forwarder`    |
| stock     | like `alone`, with the stock gRPC client of Go, retry keys and 1,000 keys (stock.py)   |
| calls     | over HTTP at the first node: an enqueue, a take, a request and a list (calls.py)       |

All processes but a stock client run under callgrind. It counts the instructions outside the kernel, the runs of the node workers' tasks, the calls of the
allocator, the readings of clocks, and the system calls. In a node, it counts only the node threads. `ss` counts the TCP segments that
each side sends, with bare acknowledgements.

With --check, the script fails when a count is a tenth above its value in RECORDED, twice in a row. Lower these values after a gain.

Valgrind slows a process about as much as slowclock.c then slows its clocks. So turns and timers weigh as in a real run, and the host's
load changes a count by about 1 %. The other counts omit the work inside a clock reading. All processes share one core, so no
thread polls, and no node has enough load to spread its workers.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import signal
import struct
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from subprocess import DEVNULL

from checks.bench import stock
from checks.bench.brokers import SHAPE, Broker
from checks.bench.calls import Calls
from checks.bench.single import AT_LEADER, CONFIRM, clients
from checks.script import need_binary, need_tool, plain_parser

CALLGRIND = ("valgrind", "--tool=callgrind", "--quiet", "--collect-systime=yes", "--compress-strings=no", "--fair-sched=yes",
             "--instr-atstart=no", "--separate-threads=yes")
SLOW_CLOCK = "slowclock.so"
WORKS = {"alone": 1, "burst": 48, "forwarded": 1, "stock": 1, "calls": 1}
KEY = "b"  # of a single publisher
COLUMNS = ("instructions", "tasks", "allocations", "clock readings", "system calls", "segments")
# The first columns, for x86-64. Other processors omit the instructions.
RECORDED: dict[tuple[str, str, str], tuple[float, ...]] = {
    ("1x1", "alone", "nodes"): (17_500, 3, 3.1, 12.3),
    ("1x7", "alone", "nodes"): (25_700, 7, 6.1, 16.3),
    ("3x1", "alone", "leader"): (37_800, 8, 12.2, 30),
    ("3x1", "alone", "follower"): (12_800, 2, 6.2, 10),
    ("1x1", "calls", "enqueue"): (146_000,),
    ("1x1", "calls", "take"): (245_000,),
    ("1x1", "calls", "request"): (128_000,),
    ("1x1", "calls", "list"): (660_000,),
}
ALLOCATOR = re.compile(r"mi_((malloc|zalloc|realloc)(_aligned)?|w[mz]alloc_small)")
TASK = re.compile(r"<broky_node::threads::tasks::Tasks>::run")
CLOCK = re.compile(r"(__)?clock_gettime")
# A call in a profile: the library, the function, the number of calls, their instructions, and their system calls.
CALL = re.compile(r"^(?:cob=(.*)\n)?(?:cf[il]=.*\n)?cfn=(.*)\ncalls=(\d+).*\n\S+ (\d+) ?(\d*)", re.MULTILINE)
WARMUP_MESSAGES = 300
WARMUP_CALLS = 20
COUNTED_CALLS = 100
PATIENCE_SECONDS = 180


@dataclass
class Probe:
    """A process under callgrind."""

    pid: int
    profile: Path
    is_node: bool
    segments: int = 0
    dumps: int = 0

    def begin(self) -> None:
        self.segments = segments_of(self.pid)
        self.tell("zero")

    def end(self) -> Counter[str]:
        """The counts since `begin`."""
        segments = segments_of(self.pid) - self.segments
        self.tell("dump")
        self.dumps += 1
        return sum((Counter(read_profile(path)) for path in self.files()), Counter(segments=segments))

    def files(self) -> list[Path]:
        """The latest profiles of the counted threads."""
        paths = sorted(self.profile.parent.glob(f"{self.profile.name}.{self.dumps}-*"))
        return [path for path in paths if not self.is_node or TASK.search(path.read_text(errors="replace"))]

    def tell(self, *command: str) -> None:
        subprocess.run(["vgdb", f"--pid={self.pid}", *command], check=True, capture_output=True, timeout=PATIENCE_SECONDS)


def main() -> int:
    parser = plain_parser(__doc__)
    parser.add_argument("--broky", default="target/release/broky", metavar="FILE")
    parser.add_argument("--shapes", type=shapes_of, default="1x1,1x7,3x7", metavar="NxW,..")
    parser.add_argument("--works", type=works_of, default="alone,burst", metavar="NAME,..")
    parser.add_argument("--seconds", type=float, default=10, help="of each measurement (default 10)")
    parser.add_argument("--silent", action="store_true", help="push without tickets, so that pushes share their answers")
    parser.add_argument("--check", action="store_true", help="compare the counts with the recorded ones")
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="keep callgrind's files there, for callgrind_annotate")
    options = parser.parse_args()
    options.broky = need_binary(options.broky)
    need_tool("valgrind")
    need_tool("cc", "gcc")
    need_tool("ss", "iproute2")
    if "forwarded" in options.works and any(shape.startswith("1x") for shape in options.shapes):
        parser.error("the work `forwarded` needs several nodes")
    print(f"{'shape':7}{'work':11}{'side':11}{''.join(f'{name:>16}' for name in COLUMNS)}", flush=True)
    rises: list[str] = []
    for shape in options.shapes:
        for work in options.works:
            risen = report(shape, work, options)
            # Periodic work can fall into one short measurement. A true rise shows in the next one too.
            rises += report(shape, work, options) if risen and options.check else risen
    if options.check and rises:
        print("counts: these have risen by more than a tenth:", *rises, sep="\n  ", file=sys.stderr)
        return 1
    return 0


def report(shape: str, work: str, options: argparse.Namespace) -> list[str]:
    """Prints the rows of one measurement, and returns its rises."""
    rises: list[str] = []
    sides = measure_calls(shape, options) if work == "calls" else measure(shape, work, options)
    for side, counts in sides.items():
        cells = [f"{counts[name]:16,.{0 if name == 'instructions' else 1}f}" for name in COLUMNS]
        print(f"{shape:7}{work:11}{side:11}{''.join(cells)}", flush=True)
        recorded = dict(zip(COLUMNS, RECORDED.get((shape, work, side), ()), strict=False))
        rises += [f"{shape}, {work}, {side}: {counts[name]:,.1f} {name}, instead of {count:,}" for name, count in recorded.items()
                  if counts[name] > 1.1 * count and (name != "instructions" or platform.machine() == "x86_64")]
    return rises


def shapes_of(text: str) -> list[str]:
    if not all(SHAPE.fullmatch(f"broky-{shape}") for shape in text.split(",")):
        raise argparse.ArgumentTypeError(f"{text!r} is no list of shapes, such as 1x1,3x7")
    return text.split(",")


def works_of(text: str) -> list[str]:
    if not set(text.split(",")) <= WORKS.keys():
        raise argparse.ArgumentTypeError(f"{text!r} is no list of {', '.join(WORKS)}")
    return text.split(",")


class SlowBroker(Broker):
    """Under valgrind, three nodes take long to become a cluster."""

    def start(self, seconds: float = PATIENCE_SECONDS) -> None:
        super().start(seconds)


def counted_broker(shape: str, work: str, options: argparse.Namespace) -> tuple[Broker, dict[str, Path], Path]:
    """A broker that will start under callgrind, the profile of each node and of the client, and the file of the slow clock."""
    broker = SlowBroker(f"broky-{shape}", options)
    profiles = {name: broker.folder / f"{shape}-{work}-{name}" for name in (*(node.name for node in broker.nodes), "client")}
    clock = broker.folder / "clock"
    clock.write_bytes(bytes(8))
    source = Path(__file__).with_name("slowclock.c")
    subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", clock.with_name(SLOW_CLOCK), source], check=True)
    for node in broker.nodes:
        node.wrapper = callgrind(profiles[node.name], clock)
        if work == "forwarded":
            node.flags += ["--advertise", broker.free_address()]
    return broker, profiles, clock


def measure_calls(shape: str, options: argparse.Namespace) -> dict[str, dict[str, float]]:
    """The counts of all nodes for one call of each kind."""
    broker, profiles, clock = counted_broker(shape, "calls", options)
    sides = {}
    with broker:
        calls = Calls(lambda: HTTPConnection(broker.nodes[0].address, timeout=PATIENCE_SECONDS))
        slow_down(clock)
        probes = [Probe(node.process.pid, profiles[node.name], is_node=True) for node in broker.nodes]
        for probe in probes:
            probe.tell("instrumentation", "on")
        for name, call in calls.by_name().items():
            for _ in range(WARMUP_CALLS):
                call()
            for probe in probes:
                probe.begin()
            for _ in range(COUNTED_CALLS):
                call()
            sides[name] = shares([probe.end() for probe in probes], COUNTED_CALLS)
            keep_profiles(probes, options.profiles)
    return sides


def measure(shape: str, work: str, options: argparse.Namespace) -> dict[str, dict[str, float]]:
    """The counts of each side for one message."""
    broker, profiles, clock = counted_broker(shape, work, options)
    with broker:
        # A node gives its connections to its workers in turn. So the client must always meet the nodes in the same order.
        name = broker.nodes[0].report(f"/explain?key={KEY}")["leader"]
        first, *others = sorted(broker.nodes, key=lambda node: (node.name == name) == (work == "forwarded"))
        place = [] if work == "forwarded" else AT_LEADER.split()
        load = ["--server", first.address, *clients(WORKS[work]).split(), *place, *([] if options.silent else [CONFIRM])]
        lasting = ["--seconds", "3600", "--stall", str(PATIENCE_SECONDS)]
        for node in broker.nodes:
            node.metrics()  # the first page spins until a library has measured the clock
        command = [*callgrind(profiles["client"], clock), options.broky, "bench", *load, *lasting]
        if work == "stock":
            command = [stock.program(), "-servers", first.address, "-subscribers", "1", "-seconds", "3600"]
        # At the real speed, the first messages would seem a heavy load.
        slow_down(clock)
        client = broker.spawn(command, stdout=DEVNULL)

        def pushed() -> list[float]:
            assert client.poll() is None, f"the client has ended with {client.returncode}"
            return [node.metric("broky_push_messages_total") for node in (first, *others)]

        broker.wait_for("the load runs", lambda: sum(pushed()) > 0, PATIENCE_SECONDS)
        probes = [Probe(node.process.pid, profiles[node.name], is_node=True) for node in (first, *others)]
        client_probes = [] if work == "stock" else [Probe(client.pid, profiles["client"], is_node=False)]
        for probe in (*probes, *client_probes):
            probe.tell("instrumentation", "on")
        warm = sum(pushed()) + WARMUP_MESSAGES
        broker.wait_for("the load is warm", lambda: sum(pushed()) >= warm, PATIENCE_SECONDS)
        # The page of metrics costs a node much work, so it is read only while callgrind does not count, and the client stands still.
        for probe in client_probes:
            probe.begin()
        client.send_signal(signal.SIGSTOP)
        before = pushed()
        for probe in probes:
            probe.begin()
        client.send_signal(signal.SIGCONT)
        time.sleep(options.seconds)
        client.send_signal(signal.SIGSTOP)
        of_nodes = [probe.end() for probe in probes]
        stored = [now - then for now, then in zip(pushed(), before, strict=True)]
        client.send_signal(signal.SIGCONT)
        of_client = [probe.end() for probe in client_probes]
        total = sum(stored)
        assert total, "no message was pushed in the measured time"
        assert all(counts["tasks"] for counts in of_nodes), "a profile names no task: count with a program that has its symbols"
        keep_profiles([*probes, *client_probes], options.profiles)
    sides = {"nodes": shares(of_nodes, total)}
    followers = [counts for counts, messages in zip(of_nodes, stored, strict=True) if not messages]
    if followers and len(followers) == len(of_nodes) - 1:
        sides["leader"] = shares([of_nodes[stored.index(max(stored))]], total)
        if work == "forwarded":
            sides["forwarder"] = shares([followers.pop(0)], total)
        if followers:
            sides["follower"] = shares(followers, total * len(followers))
    return {**sides, "client": shares(of_client, total)} if of_client else sides


def keep_profiles(probes: list[Probe], folder: Path | None) -> None:
    if folder:
        folder.mkdir(parents=True, exist_ok=True)
        for probe in probes:
            for path in probe.files():
                shutil.copy(path, folder)


def shares(processes: list[Counter[str]], divisor: float) -> dict[str, float]:
    return {name: sum(counts[name] for counts in processes) / divisor for name in COLUMNS}


def slow_down(clock: Path) -> None:
    with clock.open("r+b") as file:
        file.write(struct.pack("q", time.monotonic_ns() + 10_000_000))


def callgrind(profile: Path, clock: Path) -> list[str]:
    variables = [f"LD_PRELOAD={clock.with_name(SLOW_CLOCK)}", f"SLOW_CLOCK_FILE={clock}"]
    # As a batch job, no process interrupts the turn of another one.
    return ["taskset", "--cpu-list", str(max(os.sched_getaffinity(0))), "chrt", "--batch", "0", "env", *variables, *CALLGRIND, f"--callgrind-out-file={profile}"]


def read_profile(path: Path) -> dict[str, int]:
    text = path.read_text(errors="replace")
    summary = re.search(r"^summary: (\d+) (\d+)", text, re.MULTILINE)
    assert summary, f"{path} has no summary"
    calls = Counter[str]()
    instructions, system_calls = int(summary[1]), int(summary[2])
    outside_clock = [part for part in text.split("\nob=") if SLOW_CLOCK not in part.partition("\n")[0]]
    for library, function, count, their_instructions, their_system_calls in CALL.findall("\n".join(outside_clock)):
        calls[function] += int(count)
        if SLOW_CLOCK in library and CLOCK.fullmatch(function):
            instructions -= int(their_instructions)
            system_calls -= int(their_system_calls or 0)
    tasks, allocations, readings = (sum(calls[name] for name in calls if it.fullmatch(name)) for it in (TASK, ALLOCATOR, CLOCK))
    counts = {"tasks": tasks, "allocations": allocations, "clock readings": readings}
    return {"instructions": instructions, "system calls": system_calls, **counts}


def segments_of(pid: int) -> int:
    """The segments that the open TCP connections of a process have sent."""
    sockets = subprocess.check_output(["ss", "--tcp", "--info", "--numeric", "--processes", "--oneline"], text=True)
    return sum(int(count) for count in re.findall(rf"pid={pid},.* segs_out:(\d+)", sockets))
