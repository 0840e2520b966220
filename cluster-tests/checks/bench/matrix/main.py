"""Measures the CPU time of each work through each interface, beside the cheapest peer. The worst ratio comes first.

    scripts/bench/matrix [--interfaces go,python] [--works push,job] [--shapes three,tls] [--quick]

The figures are microseconds for one operation, in all servers and in the client. An operation is one message with all its
deliveries, one value, one list of ten values, one job from its enqueue to its acknowledgement, or one request with its reply.
A subscriber answers the work `request`, and the worker of a queue answers `service`.

The brokers take turns, with their default threads. The clients of gRPC, HTTP and MQTT are in Go. Rust is `broky bench`, which
has no replay and no values, streams its batches, and uses the peers without a client library.

In the shapes `one`, `three` and `nine`, the client's node coordinates its queue, and its keys are spread over all nodes.
In `elsewhere`, that node neither leads nor coordinates. `tls` is `elsewhere` with TLS and a user.

Needs the tools of the stage bench-scripts in .ci/stages.py, and broky's package for Python.
"""

from __future__ import annotations

import signal
import statistics
from argparse import ArgumentTypeError, Namespace
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import NamedTuple

from checks.bench.matrix.loads import Cost
from checks.bench.matrix.programs import Programs
from checks.bench.matrix.servers import Servers
from checks.bench.matrix.works import INTERFACES, NAMES, PEERS, SHAPES, WORKS, Work
from checks.bench.tables import table
from checks.nodes import Processes
from checks.script import ROOT, allow_files, new_parser, run_part

HEAD = ["interface", "shape", "work", "bytes", "broky: nodes + client, in us", "best peer", "ratio", "ratios to other peers"]
STEP_SECONDS_MAX = 20  # for a warm-up or a turn, beyond the planned time


class Cell(NamedTuple):
    interface: str
    shape: str
    work: Work


class Row(NamedTuple):
    ratio: float  # 0 without a peer
    texts: list[str]


def main() -> None:
    options = parse_options()
    allow_files()
    signal.signal(signal.SIGALRM, time_out)
    rows: list[Row] = []

    def add_row(cell: Cell, servers: Servers) -> str:
        rows.append(summarize(cell, measure(cell, servers, programs, options)))
        return "; ".join(filter(None, rows[-1].texts[4:7]))

    with Programs(options) as programs:
        for interface in options.interfaces:
            programs.build(INTERFACES[interface].program)
        for shape in options.shapes:
            with Servers(SHAPES[shape], options) as servers:
                for cell in cells_of(shape, options):
                    run_part(f"{cell.interface}, {shape}, {cell.work.describe()}, {cell.work.size} B", partial(add_row, cell, servers))
    print("\n" + table(HEAD, (row.texts for row in sorted(rows, reverse=True))))


def parse_options() -> Namespace:
    parser = new_parser(__doc__)
    for name, known in (("interfaces", INTERFACES), ("works", PEERS), ("shapes", SHAPES)):
        parser.add_argument(f"--{name}", type=partial(names_of, known), default=",".join(known), metavar="NAME,..", help="default: %(default)s")
    parser.add_argument("--turns", type=int, default=3, help="of each broker for each row (default 3)")
    parser.add_argument("--seconds", type=float, default=0.2, help="the rough length of a turn (default 0.2)")
    parser.add_argument("--quick", action="store_true", help="one turn with a few calls: it tests the script, and measures nothing")
    parser.add_argument("--nats-server", default="nats-server", metavar="PROGRAM")
    parser.add_argument("--packages", type=Path, default=ROOT, help="the checkout with the packages for Go and TypeScript (default: this one)")
    options = parser.parse_args()
    if options.turns < 1:
        parser.error("--turns must be at least 1")
    if options.quick:
        options.turns = 1
        options.seconds = 0
    return options


def names_of(known: Collection[str], text: str) -> list[str]:
    if unknown := [name for name in text.split(",") if name not in known]:
        raise ArgumentTypeError(f"there is no {unknown[0]!r}; there are {', '.join(known)}")
    return text.split(",")


def cells_of(shape: str, options: Namespace) -> list[Cell]:
    works = [work for work in WORKS if work.name in options.works]
    if options.quick:
        works = [work.shrink() for at, work in enumerate(works) if all(work[:2] != earlier[:2] for earlier in works[:at])]
    cells = (Cell(name, shape, INTERFACES[name].fit(work)) for work in works for name in options.interfaces
             if work.name in INTERFACES[name].peers)
    return list(dict.fromkeys(cells))


def measure(cell: Cell, servers: Servers, programs: Programs, options: Namespace) -> dict[str, list[Cost]]:
    """The costs of each turn, by the kind of broker. broky comes first."""
    interface = INTERFACES[cell.interface]
    sides = servers.prepare(interface.kind, interface.peers_of(cell.work, servers.shape), cell.work)
    costs: dict[str, list[Cost]] = {side.kind: [] for side in sides}
    # A load that misses a message would wait for ever.
    renew_deadline = partial(signal.alarm, STEP_SECONDS_MAX + int(5 * options.seconds))
    with Processes() as owner:
        renew_deadline()
        try:
            loads = [programs.start_load(interface.program, side, owner) for side in sides]
            for load in loads:
                renew_deadline()
                load.warm_up(options.seconds)
            for load in loads * (options.turns + (0 if options.quick else interface.early_turns)):
                renew_deadline()
                costs[load.side.kind].append(load.turn())
        finally:
            signal.alarm(0)
    return {kind: turns[-options.turns:] for kind, turns in costs.items()}


def time_out(*_: object) -> None:
    raise AssertionError("a load does not finish its calls")


def summarize(cell: Cell, costs: dict[str, list[Cost]]) -> Row:
    own, *peers = costs
    texts = [cell.interface, cell.shape, cell.work.describe(), str(cell.work.size), show(costs[own])]
    if not peers:
        return Row(0, [*texts, "none", "", ""])
    ratios = {peer: statistics.median(sum(ours) / sum(theirs) for ours, theirs in zip(costs[own], costs[peer])) for peer in peers}
    best, *others = sorted(peers, key=lambda peer: -ratios[peer])
    remarks = "; ".join(f"{NAMES[peer]} {ratios[peer]:.2f}" for peer in others)
    return Row(ratios[best], [*texts, f"{NAMES[best]} {show(costs[best])}", f"{ratios[best]:.2f}", remarks])


def show(costs: list[Cost]) -> str:
    return " + ".join(f"{median:,.{0 if median >= 10 else 2}f}" for median in map(statistics.median, zip(*costs)))
