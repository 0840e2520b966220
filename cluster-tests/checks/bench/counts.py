"""Counts the work for one push of 128 B and its delivery, in the nodes and in the client.

    scripts/bench/counts [--broky target/release/broky] [--shapes 1x1,1x7,3x7] [--works alone,burst] [--silent] [--profiles DIR]

A shape is the number of nodes, and of workers in each. The row `nodes` has their sum. When one node leads all keys, the row `leader`
has that node, and `follower` the mean of the others. The client is `broky bench`, with its publishers and one subscriber, which reads
at the leader of the first key. Each push is confirmed at once, unless with --silent.

| work  | load                                                                 |
| alone | one publisher, which sends again when the subscriber has its message |
| burst | 48 such publishers, each with its own connection and key             |

All processes run under callgrind. It counts the instructions outside the kernel, the runs of the node workers' tasks, the calls of the
allocator, the readings of clocks, and the system calls. Those readings are no system calls without valgrind, so they do not count as
such. `ss` counts the TCP segments that each side sends, with bare acknowledgements.

The counts depend less on the machine than times do. But valgrind slows the processes a lot. So timers weigh more than in a real run, no
thread polls, and a node can spread its workers over threads where a real one would not.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL

from checks.bench.brokers import SHAPE, Broker
from checks.bench.single import AT_LEADER, CONFIRM, clients
from checks.script import need_binary, need_tool, plain_parser

CALLGRIND = ("valgrind", "--tool=callgrind", "--quiet", "--collect-systime=yes", "--compress-strings=no", "--fair-sched=yes",
             "--instr-atstart=no")
WORKS = {"alone": 1, "burst": 48}
COLUMNS = ("instructions", "tasks", "allocations", "clock readings", "system calls", "segments")
ALLOCATOR = re.compile(r"mi_(malloc|zalloc|realloc)_aligned")
TASK = re.compile(r"broky_node::threads::tasks::Tasks::run")
CLOCK = re.compile(r"clock_gettime(@.*)?|.*::clock_gettime_via_syscall")
WARMUP_MESSAGES = 1000
PATIENCE_SECONDS = 180


@dataclass
class Probe:
    """A process under callgrind."""

    pid: int
    profile: Path
    begun: float = 0
    segments: int = 0

    def begin(self) -> None:
        self.segments = segments_of(self.pid)
        self.begun = self.tell("zero")

    def end(self) -> Counter[str]:
        """The counts since `begin`, for each second."""
        segments = segments_of(self.pid) - self.segments
        seconds = self.tell("dump") - self.begun
        counts = {**read_profile(Path(f"{self.profile}.1")), "segments": segments}
        return Counter({name: count / seconds for name, count in counts.items()})

    def tell(self, *command: str) -> float:
        """Returns the time at which it has sent the command."""
        sent = time.monotonic()
        subprocess.run(["vgdb", f"--pid={self.pid}", *command], check=True, capture_output=True, timeout=PATIENCE_SECONDS)
        return sent


def main() -> None:
    parser = plain_parser(__doc__)
    parser.add_argument("--broky", default="target/release/broky", metavar="FILE")
    parser.add_argument("--shapes", type=shapes_of, default="1x1,1x7,3x7", metavar="NxW,..")
    parser.add_argument("--works", type=works_of, default=",".join(WORKS), metavar="NAME,..")
    parser.add_argument("--seconds", type=float, default=10, help="of each measurement (default 10)")
    parser.add_argument("--silent", action="store_true", help="push without tickets, so that pushes share their answers")
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="keep callgrind's files there, for callgrind_annotate")
    options = parser.parse_args()
    options.broky = need_binary(options.broky)
    need_tool("valgrind")
    need_tool("ss", "iproute2")
    print(f"{'shape':7}{'work':7}{'side':9}{''.join(f'{name:>16}' for name in COLUMNS)}", flush=True)
    for shape in options.shapes:
        for work in options.works:
            for side, counts in measure(shape, work, options).items():
                cells = [f"{counts[name]:16,.{0 if name == 'instructions' else 1}f}" for name in COLUMNS]
                print(f"{shape:7}{work:7}{side:9}{''.join(cells)}", flush=True)


def shapes_of(text: str) -> list[str]:
    if not all(SHAPE.fullmatch(f"broky-{shape}") for shape in text.split(",")):
        raise argparse.ArgumentTypeError(f"{text!r} is no list of shapes, such as 1x1,3x7")
    return text.split(",")


def works_of(text: str) -> list[str]:
    if not set(text.split(",")) <= WORKS.keys():
        raise argparse.ArgumentTypeError(f"{text!r} is no list of {' and '.join(WORKS)}")
    return text.split(",")


class SlowBroker(Broker):
    """Under valgrind, three nodes take long to become a cluster."""

    def start(self, seconds: float = PATIENCE_SECONDS) -> None:
        super().start(seconds)


def measure(shape: str, work: str, options: argparse.Namespace) -> dict[str, dict[str, float]]:
    """The counts of each side for one message."""
    broker = SlowBroker(f"broky-{shape}", options)
    profiles = {name: broker.folder / f"{shape}-{work}-{name}" for name in (*(node.name for node in broker.nodes), "client")}
    for node in broker.nodes:
        node.wrapper = callgrind(profiles[node.name])
    with broker:
        load = [*broker.flags, *clients(WORKS[work]).split(), *AT_LEADER.split(), *([] if options.silent else [CONFIRM])]
        lasting = ["--seconds", "3600", "--stall", str(PATIENCE_SECONDS)]
        client = broker.spawn([*callgrind(profiles["client"]), options.broky, "bench", *load, *lasting], stdout=DEVNULL)

        def pushed() -> list[float]:
            assert client.poll() is None, f"the client has ended with {client.returncode}"
            return [node.metric("broky_push_messages_total") for node in broker.nodes]

        broker.wait_for("the load runs", lambda: sum(pushed()) > 0, PATIENCE_SECONDS)
        probes = [Probe(node.process.pid, profiles[node.name]) for node in broker.nodes]
        probes.append(Probe(client.pid, profiles["client"]))
        for probe in probes:
            probe.tell("instrumentation", "on")
        warm = sum(pushed()) + WARMUP_MESSAGES
        broker.wait_for("the load is warm", lambda: sum(pushed()) >= warm, PATIENCE_SECONDS)
        # The page of metrics costs a node much work, so it is read only while callgrind does not count.
        before, begun = pushed(), time.monotonic()
        for probe in probes:
            probe.begin()
        time.sleep(options.seconds)
        *of_nodes, of_client = [probe.end() for probe in probes]
        stored = [now - then for now, then in zip(pushed(), before, strict=True)]
        rate = sum(stored) / (time.monotonic() - begun)
        assert rate, "no message was pushed in the measured time"
        if options.profiles:
            options.profiles.mkdir(parents=True, exist_ok=True)
            for profile in profiles.values():
                shutil.copy(f"{profile}.1", options.profiles / profile.name)
    sides = {"nodes": shares(of_nodes, rate)}
    followers = [counts for counts, messages in zip(of_nodes, stored, strict=True) if not messages]
    if followers and len(followers) == len(of_nodes) - 1:
        sides["leader"] = shares([of_nodes[stored.index(max(stored))]], rate)
        sides["follower"] = shares(followers, rate * len(followers))
    return {**sides, "client": shares([of_client], rate)}


def shares(processes: list[Counter[str]], divisor: float) -> dict[str, float]:
    return {name: sum(counts[name] for counts in processes) / divisor for name in COLUMNS}


def callgrind(profile: Path) -> list[str]:
    return [*CALLGRIND, f"--callgrind-out-file={profile}"]


def read_profile(path: Path) -> dict[str, int]:
    text = path.read_text(errors="replace")
    summary = re.search(r"^summary: (\d+) (\d+)", text, re.MULTILINE)
    assert summary, f"{path} has no summary"
    calls = Counter[str]()
    for function, count in re.findall(r"^cfn=(.*)\ncalls=(\d+)", text, re.MULTILINE):
        calls[function] += int(count)
    tasks, allocations, readings = (sum(calls[name] for name in calls if it.fullmatch(name)) for it in (TASK, ALLOCATOR, CLOCK))
    assert allocations, f"{path} names no function of the allocator: count with a program that has its symbols"
    counts = {"tasks": tasks, "allocations": allocations, "clock readings": readings}
    return {"instructions": int(summary[1]), "system calls": int(summary[2]) - readings, **counts}


def segments_of(pid: int) -> int:
    """The segments that the open TCP connections of a process have sent."""
    sockets = subprocess.check_output(["ss", "--tcp", "--info", "--numeric", "--processes", "--oneline"], text=True)
    return sum(int(count) for count in re.findall(rf"pid={pid},.* segs_out:(\d+)", sockets))
