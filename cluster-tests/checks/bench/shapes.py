"""The cost of a message with more workers and more nodes: the second table of scripts/compare.

A shape is nodes x workers. nats-server gets as many routed servers, with GOMAXPROCS as the workers. `broky bench --nats` connects
to one server, so no message crosses a route, and the other servers are idle.

All times are for one delivered message, and need no core for each thread:

- CPU is the time of all threads of all nodes. Busy polling inflates it when threads outnumber cores, so user time is shown too.
- The busiest thread is the one with the most CPU time in any node. Its share is of the CPU time of its own node.
- The projection is the rate at which that thread would use a whole core. It is not measured. nats-server has none, because Go
  moves its work between threads.

The counts:

- A block counts at its leader and at each follower.
- Wake-ups are the voluntary and involuntary context switches of all nodes, for 1,000 delivered messages.
- Connections are the TCP connections of the average node in the middle of the run, with those of the generator.
"""

from __future__ import annotations

import os
import re
import statistics
import subprocess
import threading
from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from checks.bench.brokers import Broker, Node, Server
from checks.bench.runs import ROUGH_CORES, Report, fault, measure_undisturbed, say
from checks.bench.tables import OUTCOMES, Result, show

WORK = "--size 128 --keys 1000"
ESTABLISHED = "01"  # the state of a connection in /proc/net/tcp


@dataclass(frozen=True)
class Shape:
    """A row. broky may need `multiple_max` times the CPU of the row `base`, and `share_max` of it in one thread."""

    size: str  # nodes x workers
    base: str | None = None
    multiple_max: float | None = None
    clients: int = 1  # publishers, and as many subscribers
    share_max: float | None = None

    @property
    def name(self) -> str:
        return f"shape-{self.size}" + (f"-{self.clients}-{self.clients}" if self.clients > 1 else "")

    @property
    def label(self) -> str:
        return f"{self.size.replace('x', ' x ')}, {self.clients} -> {self.clients}"


# Each base comes before the shapes that need it.
ALL = (
    Shape("1x1"),
    Shape("1x4", "shape-1x1", 1.3),
    Shape("1x16", "shape-1x1", 1.3),
    Shape("3x1", "shape-1x1", 4),
    Shape("3x16", "shape-3x1", 1.8),
    Shape("7x1", "shape-3x1", 1.6),
    Shape("7x4", "shape-3x1", 2),
    Shape("1x16", clients=16, share_max=1 / 6),
)


def expand(names: Iterable[str]) -> set[str]:
    """These names of rows, with all shapes in place of `shapes`, and with the base of each shape."""
    result = set(names)
    for shape in reversed(ALL):
        if "shapes" in result or shape.name in result:
            result |= {shape.name, shape.base or shape.name}
    return result - {"shapes"}


def run(shape: Shape, earlier: list[Result], options: Namespace) -> list[Result]:
    """Measures a shape, and returns a line for each broker. `earlier` holds the lines of its base."""
    flags = f"{WORK} --publishers {shape.clients} --subscribers {shape.clients}".split()
    brokers = [broker for broker in ("broky", "nats") if options.wants(broker)]
    reports: dict[str, list[Report]] = {broker: [] for broker in brokers}
    errors: dict[str, list[str]] = {broker: [] for broker in brokers}
    for turn in range(options.runs):
        for broker in brokers if turn % 2 == 0 else reversed(brokers):
            try:
                report = measure_undisturbed(f"{broker}-{shape.size}", flags, options, observe)
                wrong = fault(report)
            except (AssertionError, RuntimeError, subprocess.TimeoutExpired) as error:
                report, wrong = {}, str(error)
            if wrong:
                errors[broker].append(wrong)
            if report.get("cpu_us"):
                report["figures"] = figures_of(report)
                reports[broker].append(report)
            outcome = wrong or f"{report['figures']['cpu_ns']:,.0f} ns, {show('delivered', report['figures']['rate'])}"
            say(f"  {shape.label}: {broker} {outcome}")
    return [judge(shape, broker, reports[broker], errors[broker], earlier) for broker in brokers]


@contextmanager
def observe(broker: Broker, options: Namespace) -> Iterator[Report]:
    """The CPU time and the counts of all nodes during one run."""
    observed: Report = {}
    before = [Usage(node) for node in broker.servers]
    middle = threading.Timer(options.warmup + options.seconds / 2,
                             lambda: observed.update(connections=[connections(node) for node in broker.servers]))
    middle.start()
    try:
        yield observed
    finally:
        middle.cancel()
        middle.join()
    observed["nodes"] = [Usage(node).since(early) for node, early in zip(broker.servers, before)]


class Usage:
    """The counters of a node at one moment."""

    def __init__(self, node: Server) -> None:
        node.check()
        process = Path(f"/proc/{node.process.pid}")
        self.user_ns = 1e9 * int((process / "stat").read_text().rsplit(")", 1)[1].split()[11]) / os.sysconf("SC_CLK_TCK")
        self.thread_ns: dict[str, int] = {}
        self.switches: dict[str, int] = {}
        for task in (process / "task").iterdir():
            with suppress(OSError):  # the thread has ended
                thread = f"{(task / 'comm').read_text().strip()} {task.name}"
                self.thread_ns[thread] = int((task / "schedstat").read_text().split()[0])
                self.switches[thread] = sum(map(int, re.findall(r"ctxt_switches:\s*(\d+)", (task / "status").read_text())))
        metrics = node.metrics() if isinstance(node, Node) else {}
        self.blocks = metrics.get("broky_log_blocks_total", 0)
        self.stored = metrics.get("broky_push_messages_total", 0) + metrics.get("broky_replication_messages_total", 0)

    def since(self, early: Usage) -> Report:
        return {
            "thread_ns": {thread: time - early.thread_ns.get(thread, 0) for thread, time in self.thread_ns.items()},
            "switches": sum(count - early.switches.get(thread, 0) for thread, count in self.switches.items()),
            "user_ns": self.user_ns - early.user_ns, "blocks": self.blocks - early.blocks, "stored": self.stored - early.stored,
        }


def connections(node: Server) -> int:
    """The number of established TCP connections of a node."""
    files = set()
    with suppress(OSError):  # the node has ended
        for file in Path(f"/proc/{node.process.pid}/fd").iterdir():
            with suppress(OSError):
                files.add(os.readlink(file))
    sockets = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return len(files & {f"socket:[{fields[9]}]" for fields in sockets if fields[3] == ESTABLISHED})


def figures_of(report: Report) -> dict[str, float | None]:
    """The figures of one run."""
    nodes, counted = report["observed"]["nodes"], report["observed"].get("connections")
    messages = report["sent"] * report["parameters"]["subscribers"] - report["lost"]
    busiest_ns, its_node_ns = max((max(node["thread_ns"].values()), sum(node["thread_ns"].values())) for node in nodes)
    blocks = sum(node["blocks"] for node in nodes)
    return {
        "rate": report["delivered_per_second"],
        "cpu_ns": sum(sum(node["thread_ns"].values()) for node in nodes) / messages,
        "user_ns": sum(node["user_ns"] for node in nodes) / messages,
        "busiest_ns": busiest_ns / messages,
        "share": busiest_ns / its_node_ns,
        "projection": 1e9 * messages / busiest_ns if report["broker"] != "nats" else None,
        "per_block": sum(node["stored"] for node in nodes) / blocks if blocks else None,
        "wake_ups": 1000 * sum(node["switches"] for node in nodes) / messages,
        "connections": statistics.mean(counted) if counted else None,
    }


def judge(shape: Shape, broker: str, reports: list[Report], errors: list[str], earlier: list[Result]) -> Result:
    """The medians of one broker. Only broky has aims."""
    values: dict[str, list[float]] = {}
    for report in reports:
        for figure, value in report["figures"].items():
            if value is not None:
                values.setdefault(figure, []).append(value)
    medians = {figure: statistics.median(each) for figure, each in values.items()}
    base = next((line["medians"] for line in earlier if (line["name"], line["broker"]) == (shape.base, broker)), None)
    if medians and base:
        medians["multiple"] = medians["cpu_ns"] / base["cpu_ns"]
    limits = {"multiple": shape.multiple_max, "share": shape.share_max} if broker == "broky" else {}
    aims = {figure: most for figure, most in limits.items() if most is not None}
    if errors and broker == "broky":
        verdict = "FAIL"
    elif not medians or aims.keys() - medians.keys():
        verdict = "-"
    elif not aims:
        verdict = "shown"
    else:
        verdict = "pass" if all(medians[figure] <= most for figure, most in aims.items()) else "MISS"
    return {
        "name": shape.name, "label": shape.label, "broker": broker, "base": shape.base, "medians": medians, "aims": aims,
        "verdict": verdict, "rough": any(report["other_cores"] > ROUGH_CORES for report in reports),
        "errors": errors, "runs": reports,
    }


HEAD = ("nodes x workers", "broker", "rate", "CPU", "user", "busiest thread", "its share", "projection", "messages per block",
        "wake-ups per 1,000", "connections per node", "CPU multiple", "aim", "result")


def cells(result: Result) -> tuple[str, ...]:
    """The columns of a line, as HEAD names them."""
    medians, aims = result["medians"], result["aims"]

    def cell(figure: str, form: str) -> str:
        return form.format(medians[figure]) if figure in medians else "-"

    base = (result["base"] or "").removeprefix("shape-").replace("x", " x ")
    forms = {"multiple": "<= {:g}", "share": "share <= {:.1%}"}
    return (
        result["label"], result["broker"], show("delivered", medians.get("rate")),
        *(cell(figure, "{:,.0f} ns") for figure in ("cpu_ns", "user_ns", "busiest_ns")), cell("share", "{:.1%}"),
        show("delivered", medians.get("projection")), cell("per_block", "{:,.1f}"), cell("wake_ups", "{:,.1f}"),
        cell("connections", "{:,.0f}"), cell("multiple", "{:.2f} of " + base) if base else "",
        ", ".join(forms[figure].format(most) for figure, most in aims.items()),
        OUTCOMES[result["verdict"]] + (" (machine busy)" if result["rough"] else ""),
    )
