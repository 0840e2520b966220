"""Counts the work for one push of 128 B and its delivery, in the nodes and in the client.

    scripts/bench/counts [--broky target/release/broky] [--shapes 1x1,1x7,3x7] [--works alone,burst] [--silent] [--profiles DIR]

A shape is the number of nodes, and of workers in each. The row `nodes` has their sum. The client is `broky bench`, with its
publishers and one subscriber, which reads at the leader of the first key. Each push is confirmed at once, unless with --silent.

| work  | load                                                                 |
| alone | one publisher, which sends again when the subscriber has its message |
| burst | 48 such publishers, each with its own connection and key             |

All processes run under callgrind, which counts the instructions outside the kernel, the calls of the allocator, and the system
calls. Readings of the clock do not count as system calls, because they are none without valgrind. `ss` counts the TCP segments
that each side sends, with bare acknowledgements.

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

CALLGRIND = ("valgrind", "--tool=callgrind", "--quiet", "--collect-systime=yes", "--compress-strings=no", "--fair-sched=yes")
WORKS = {"alone": 1, "burst": 48}
COLUMNS = ("instructions", "allocations", "system calls", "segments")
ALLOCATOR = re.compile(r"mi_(malloc|zalloc|realloc)_aligned")
CLOCK = re.compile(r"clock_gettime(@.*)?|.*::clock_gettime_via_syscall")
WARMUP_MESSAGES = 1000
PATIENCE_SECONDS = 180


@dataclass
class Probe:
    """A process under callgrind."""

    side: str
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

    def tell(self, command: str) -> float:
        """Returns the time at which it has sent the command."""
        sent = time.monotonic()
        subprocess.run(["vgdb", f"--pid={self.pid}", command], check=True, capture_output=True, timeout=PATIENCE_SECONDS)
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
    print(f"{'shape':7}{'work':7}{'side':8}{''.join(f'{name:>14}' for name in COLUMNS)}", flush=True)
    for shape in options.shapes:
        for work in options.works:
            for side, counts in measure(shape, work, options).items():
                cells = [f"{counts[name]:14,.{0 if name == 'instructions' else 1}f}" for name in COLUMNS]
                print(f"{shape:7}{work:7}{side:8}{''.join(cells)}", flush=True)


def shapes_of(text: str) -> list[str]:
    if not all(SHAPE.fullmatch(f"broky-{shape}") for shape in text.split(",")):
        raise argparse.ArgumentTypeError(f"{text!r} is no list of shapes, such as 1x1,3x7")
    return text.split(",")


def works_of(text: str) -> list[str]:
    if not set(text.split(",")) <= WORKS.keys():
        raise argparse.ArgumentTypeError(f"{text!r} is no list of {' and '.join(WORKS)}")
    return text.split(",")


class SlowBroker(Broker):
    """Under callgrind, three nodes can take more than a minute to become a cluster."""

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

        def pushed() -> float:
            assert client.poll() is None, f"the client has ended with {client.returncode}"
            return sum(node.metric("broky_push_messages_total") for node in broker.nodes)

        broker.wait_for("the load runs", lambda: pushed() >= WARMUP_MESSAGES, PATIENCE_SECONDS)
        probes = [Probe("nodes", node.process.pid, profiles[node.name]) for node in broker.nodes]
        probes.append(Probe("client", client.pid, profiles["client"]))
        # The page of metrics costs a node much work, so it is read only while callgrind does not count.
        before, begun = pushed(), time.monotonic()
        for probe in probes:
            probe.begin()
        time.sleep(options.seconds)
        sums = {probe.side: Counter[str]() for probe in probes}
        for probe in probes:
            sums[probe.side].update(probe.end())
        rate = (pushed() - before) / (time.monotonic() - begun)
        assert rate, "no message was pushed in the measured time"
        if options.profiles:
            options.profiles.mkdir(parents=True, exist_ok=True)
            for profile in profiles.values():
                shutil.copy(f"{profile}.1", options.profiles / profile.name)
    return {side: {name: counts[name] / rate for name in COLUMNS} for side, counts in sums.items()}


def callgrind(profile: Path) -> list[str]:
    return [*CALLGRIND, f"--callgrind-out-file={profile}"]


def read_profile(path: Path) -> dict[str, int]:
    text = path.read_text(errors="replace")
    summary = re.search(r"^summary: (\d+) (\d+)", text, re.MULTILINE)
    assert summary, f"{path} has no summary"
    calls = Counter[str]()
    for function, count in re.findall(r"^cfn=(.*)\ncalls=(\d+)", text, re.MULTILINE):
        calls[function] += int(count)
    allocations, readings = (sum(calls[name] for name in calls if pattern.fullmatch(name)) for pattern in (ALLOCATOR, CLOCK))
    assert allocations, f"{path} names no function of the allocator: count with a program that has its symbols"
    return {"instructions": int(summary[1]), "allocations": allocations, "system calls": int(summary[2]) - readings}


def segments_of(pid: int) -> int:
    """The segments that the open TCP connections of a process have sent."""
    sockets = subprocess.check_output(["ss", "--tcp", "--info", "--numeric", "--processes", "--oneline"], text=True)
    return sum(int(count) for count in re.findall(rf"pid={pid},.* segs_out:(\d+)", sockets))
