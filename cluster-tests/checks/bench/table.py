"""Measures the table that compares broky with its peers, in about ten minutes.

    scripts/bench/table [--binary PATH] [--rows one-copy,requests] [--quick] [--page docs/benchmarks.md]

- Each broker has its default threads for its cores. A lone server has one half of the cores, and its clients the other.
- broky's memory is full, under 1,000 keys. Messages have 128 B, unless stated.
- The clients of all brokers are those of `broky bench`. single.py describes them. Only the rows `stock-*` use
  the stock Go clients of gRPC and NATS, with a key for retries in each call.
- The brokers take nine turns of a second. The table has the medians. The *floor* is a copier, which only forwards bytes.
- The neighbours and the sick node come from scenes.py, the failover from failover.py, and the nine nodes from subscribers.py.

With --page, the table replaces the text between that page's two lines `<!-- table -->`, and its picture is written beside the page.

Exit code: 0 all rows are measured, 1 a run has failed, 2 bad arguments, 69 a program is missing.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from checks.bench import failover, scenes, single, stock
from checks.bench.brokers import Broker, need_valkey
from checks.bench.neighbours import fill
from checks.bench.plot import Drawing, show_ratio
from checks.bench.replicated import version_of
from checks.bench.runs import machine, say
from checks.bench.tables import table
from checks.script import ROOT, allow_files, need_binary, need_tool, new_parser

Figures = dict[str, float]

MARK = "<!-- table -->\n"
CORES = sorted(os.sched_getaffinity(0))
LONE_CORES = CORES[:max(1, len(CORES) // 2)]
NAMES = {"broky": "broky", "copier": "floor", "nats": "NATS core", "jetstream": "JetStream", "valkey": "Valkey"}
UNITS = {"p50": "{p50:,.0f} / {p99:,.0f} us", "rate": "{rate:,.0f} /s", "p99": "{p99:,.0f} us", "seconds": "{seconds:,.2f} s",
         "cpu_us": "{cpu_us:,.0f} us"}
HEAD = ("work", "broky", "best peer", "ratio", "other peers", "floor", "CPU for a message: broky; best peer")


@dataclass(frozen=True)
class Line:
    label: str
    metric: str  # of UNITS; only a rate is better when it is higher
    figures: dict[str, Figures]  # by the keys of NAMES

    @property
    def peers(self) -> list[str]:
        """The best first."""
        names = [name for name in self.figures if name not in ("broky", "copier")]
        return sorted(names, key=lambda name: self.figures[name][self.metric], reverse=self.metric == "rate")

    @property
    def ratio(self) -> float | None:
        """None without a peer, or when a short run has measured zero for it."""
        best = self.figures[self.peers[0]][self.metric] if self.peers else 0
        return self.figures["broky"][self.metric] / best if best else None

    def cells(self) -> tuple[str, ...]:
        def cell(name: str) -> str:
            return UNITS[self.metric].format(**self.figures[name]) if name in self.figures else ""

        peers = [f"{NAMES[name]}: {cell(name)}" for name in self.peers] or [""]
        cpu = [self.figures[name].get("cpu_us") for name in ("broky", *self.peers[:1]) if self.metric != "cpu_us"]
        return (self.label, cell("broky"), peers[0], show_ratio(self.ratio) if self.ratio else "", "; ".join(peers[1:]), cell("copier"),
                "; ".join(f"{time:,.2f} us" for time in cpu if time))


@dataclass(frozen=True)
class Load:
    """A row that a load generator measures."""

    label: str
    flags: str
    metric: str
    nodes: int
    sides: dict[str, str]  # further flags, by the keys of NAMES
    tries: dict[str, tuple[str, ...]] = field(default_factory=dict)  # a side gets the best of these flags
    is_stock: bool = False  # the flags are those of stock.go


def windows(size: int) -> tuple[str, ...]:
    return tuple(f"--window {size * messages}" for messages in (256, 1024, 4096))


def batches(size: int, label: str, nodes: int) -> Load:
    peer = "nats" if nodes == 1 else "jetstream"
    return Load(f"batches of {label}, {'one copy' if nodes == 1 else 'three copies'}", f"--size {size} --keys 1000", "rate", nodes,
                {"broky": "", peer: ""}, {"jetstream": windows(size)})


def stock_load(label: str, flags: str, metric: str, nodes: int) -> Load:
    return Load(f"stock clients, {label}", flags, metric, nodes, {"broky": "", "nats" if nodes == 1 else "jetstream": ""}, is_stock=True)


LOADS = {
    "one-copy": Load("one copy, 10,000 confirmed a second: p50 / p99", f"{single.STEADY} 10000", "p50", 1,
                     {"broky": single.CONFIRM, "valkey": "", "nats": single.CONFIRM, "copier": ""}),
    "three-copies": Load("three copies, 2,000 a second, three subscribers: p50 / p99", f"{single.STEADY} 2000 --subscribers 3", "p50", 3,
                         {"broky": single.CONFIRM, "jetstream": "", "copier": ""}),
    "stock-one": stock_load("three copies, one caller: p50 / p99", "", "p50", 3),
    "stock-callers": stock_load("three copies, 32 callers", "-callers 32", "rate", 3),
    "stock-batches": stock_load("three copies, four callers with batches of 500", "-callers 4 -batch 500", "rate", 3),
    "stock-subscribers": stock_load("one copy, 50 subscribers, one message at a time", "-subscribers 50", "rate", 1),
    "requests": Load("16 requesters", single.clients(16, "request"), "rate", 1, {"broky": "", "nats": ""}),
    "batches-128": batches(128, "128 B", 1),
    "batches-16k": batches(16 << 10, "16 KiB", 1),
    "batches-128-three": batches(128, "128 B", 3),
    "batches-16k-three": batches(16 << 10, "16 KiB", 3),
    "jobs": Load("named jobs for four workers, three copies; JetStream's have no names", "--members 4", "rate", 3,
                 {"broky": "--enqueue --credit 2048", "jetstream": "--credit 2048 --window 524288"},
                 {"jetstream": ("--consumer pull", "--consumer push")}),
}


def main() -> None:
    rows: dict[str, Callable[[Namespace], Iterator[Line]]] = {
        **{name: partial(measure_load, load) for name, load in LOADS.items()},
        "neighbour": measure_neighbour, "faults": measure_faults, "subscribers": measure_subscribers}
    options = parse_options(list(rows))
    allow_files()
    lines: list[Line] = []
    try:
        for name in options.rows:
            say(f"table: {name}")
            lines += rows[name](options)
            os.sched_setaffinity(0, CORES)
    finally:  # an interrupted script shows its finished rows
        print(text_of(lines, options))
    if options.page:
        before, _, after = options.page.read_text().split(MARK)
        picture = options.page.with_name("table.svg")
        options.page.write_text(f"{before}{MARK}\n![broky beside its best peer]({picture.name})\n\n{text_of(lines, options)}\n\n{MARK}{after}")
        picture.write_text(picture_of(lines))


def parse_options(rows: list[str]) -> Namespace:
    parser = new_parser(__doc__)
    parser.add_argument("--rows", metavar="NAME,..", default=",".join(rows), help="default: %(default)s")
    parser.add_argument("--quick", action="store_true", help="one turn, and little data: for a look, not for a claim")
    parser.add_argument("--page", type=Path, metavar="FILE")
    parser.add_argument("--gateway", default=str(ROOT / "target/release/gateway"), help="the subscribers of the nine nodes")
    options = parser.parse_args()
    options.rows = options.rows.split(",")
    if unknown := set(options.rows) - set(rows):
        parser.error(f"{', '.join(sorted(unknown))}: not among {', '.join(rows)}")
    if options.page and not (options.page.is_file() and options.page.read_text().count(MARK) == 2):
        parser.error(f"{options.page} must have two lines {MARK.strip()}")
    if "subscribers" in options.rows:
        options.gateway = need_binary(options.gateway, "cargo build --release -p broky-cli -p broky-gateway")
    options.nats_server, options.valkey_server = need_tool("nats-server", "nats-server"), need_valkey(None)
    options.turns, options.runs = (1, 1) if options.quick else (9, 3)
    return options


def start_broker(name: str, nodes: int, options: Namespace, stack: ExitStack) -> Broker:
    cores = LONE_CORES if nodes == 1 else CORES
    kind = name if name in ("copier", "valkey") else f"{name}-{nodes}x{len(cores)}"
    broker = Broker(kind, Namespace(**vars(options), broky=options.binary, bench=options.binary))
    for node in broker.nodes:
        at = node.flags.index("--workers")
        del node.flags[at:at + 2]
    os.sched_setaffinity(0, cores)  # processes inherit the cores
    stack.enter_context(broker)
    os.sched_setaffinity(0, CORES[len(cores):] or CORES)
    if name == "broky":
        fill(broker)
    return broker


def measure_load(load: Load, options: Namespace) -> Iterator[Line]:
    tools = Namespace(bench=options.binary, seconds=1, single_warmup=0.5, timeout=120)
    with ExitStack() as stack:
        brokers = {name: start_broker(name, load.nodes, options, stack) for name in load.sides}

        def turn(name: str, more: str) -> Figures:
            if load.is_stock:
                return stock.measure(brokers[name], load.flags)
            side = single.Side(name, brokers[name].kind, f"{load.sides[name]} {more}")
            figures: Figures = single.measure(brokers[name], single.Work("", "", load.flags, load.metric), side, tools)["figures"]
            return figures

        def best_flags(name: str) -> str:
            rates = {}
            for more in load.tries.get(name, ()):
                try:
                    rates[more] = turn(name, more)["rate"]
                except AssertionError as error:  # JetStream 2.9 can repeat and reorder messages with a large window
                    say(f"table: {name} fails with {more}, so it gets other flags: {error}")
            return max(rates, key=lambda more: rates[more], default="")

        best = {name: best_flags(name) for name in brokers}
        turns = [{name: turn(name, best[name]) for name in sorted(brokers, reverse=bool(number % 2))} for number in range(options.turns)]
    yield Line(load.label, load.metric, {name: medians([each[name] for each in turns]) for name in brokers})


def measure_scene(scene: scenes.Scene, name: str, runs: int, options: Namespace) -> Figures | None:
    """None when the broker lacks the feature of the scene."""
    side = next(side for side in scenes.SIDES if side.name.removesuffix("-1") == name)
    if not side.plays(scene):
        return None
    tools = Namespace(**vars(options), old=None, seconds=1.2, settle=4, broker_cores=len(CORES) // 2)
    return medians([{"p99": 1000 * scenes.measure(scene, side, seed, tools)["figures"]["p99_ms"]} for seed in range(runs)])


def measure_neighbour(options: Namespace) -> Iterator[Line]:
    lone = [scene for scene in scenes.SCENES if scene.nodes == 1]
    firsts = {scene: measure_scene(scene, "broky", 1, options) or {} for scene in lone}
    worst = max(lone, key=lambda scene: firsts[scene]["p99"])
    figures = {name: measure_scene(worst, name, options.runs, options) for name in ("broky", "nats", "jetstream", "valkey")}
    yield Line(f"p99 beside broky's worst neighbour, which {worst.label}", "p99", {name: it for name, it in figures.items() if it})


def measure_faults(options: Namespace) -> Iterator[Line]:
    names = ("broky", "jetstream")
    tools = Namespace(**vars(options), broky=options.binary)

    def wait(name: str) -> Figures:
        return medians([{"seconds": failover.measure(failover.SYSTEMS[name](tools), "kill").wait_seconds} for _ in range(options.runs)])

    yield Line("longest wait after the leader is killed", "seconds", {name: wait(name) for name in names})
    sick = next(scene for scene in scenes.SCENES if scene.name == "sick")
    yield Line("p99 with a sick node", "p99", {name: measure_scene(sick, name, options.runs, options) or {} for name in names})


def measure_subscribers(options: Namespace) -> Iterator[Line]:
    count = 1_000 if options.quick else 10_000
    command = [sys.executable, ROOT / "scripts/bench/subscribers", "--binary", options.binary, "--gateway", options.gateway, "--nodes", "9",
               "--subscribers", str(count), "--kinds", "wide", "nats", "--steps", "delivered", "death"]
    lines = subprocess.check_output(command, text=True).splitlines()[2:]
    rows = {(row[0], row[3]): row for row in ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)}
    cpu = {name: {"cpu_us": 1e6 * float(rows[kind, "delivered"][5]) / count} for name, kind in (("broky", "wide"), ("nats", "nats"))}
    label = f"nine nodes with {count:,} subscribers"
    yield Line(f"{label}: CPU for a push", "cpu_us", cpu)
    yield Line(f"{label}: time until all are back after a kill", "seconds", {"broky": {"seconds": float(rows["wide", "death"][4])}})


def medians(runs: list[Figures]) -> Figures:
    return {name: statistics.median(run[name] for run in runs) for name in runs[0]}


def text_of(lines: list[Line], options: Namespace) -> str:
    host = machine()
    programs = {"broky": options.binary, "nats-server": options.nats_server, "Valkey": options.valkey_server}
    versions = ", ".join(version_of(program).replace("version", name) for name, program in programs.items())
    return f"{table(HEAD, (line.cells() for line in lines))}\n\n*{versions}; {host['cores']} cores of {host['cpu']}.*"


def picture_of(lines: list[Line]) -> str:
    drawing = Drawing(label_width=430, value_width=100)
    for is_rate, head in ((True, "rates (longer is better)"), (False, "times (shorter is better)")):
        drawing.section(head, [{"label": line.label.split(";")[0].removesuffix(" / p99"), "ratio": line.ratio}
                               for line in lines if line.ratio and (line.metric == "rate") == is_rate])
    return drawing.svg("broky as a multiple of its best peer", "The table has the figures.")
