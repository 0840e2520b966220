"""Measures the latency of small messages beside a heavy neighbour, and in a cluster with a sick node.

    scripts/bench/scenes [--binary PATH] [--old PATH] [--scenes history,sick] [--brokers broky-1,jetstream] [--out FILE]

The probe is `broky bench`: 2,000 confirmed messages of 128 B a second, under 1,000 keys, at Poisson times. The brokers take
turns, and each run has fresh servers. A lone node of broky has a full memory.
A broker without the feature of a scene has no row. docs/benchmarks.md has the method.

Exit code: 0 all runs are valid, 1 a probe or a neighbour has failed, 2 bad arguments, 69 a program is missing.
"""

from __future__ import annotations

import json
import os
import re
import statistics
import subprocess
import time
from argparse import Namespace
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from subprocess import PIPE
from threading import Event

from checks.bench.brokers import CLUSTER, SHAPE_MEMORY, Broker, need_valkey
from checks.bench.neighbours import TIMEOUT_SECONDS, Broky, JetStream, Nats, Neighbour, Valkey, Work, fill
from checks.bench.replicated import version_of
from checks.bench.runs import Report, machine, say
from checks.bench.single import medians_of, read_line
from checks.bench.tables import Result, table
from checks.nodes import STALL_SECONDS, Node, Server, get
from checks.script import allow_files, beside, need_binary, need_tool, new_parser

Figures = dict[str, float]

PROBE = "bench --json --marks --mode open-loop --pacing sleep --rate 2000 --size 128 --keys 1000 --confirm --stall 30"
WARMUP_SECONDS = 0.2
ROUND_SECONDS = 0.25  # from the start of a neighbour's round to the start of the next, at least
EVENT_SECONDS = 0.4  # the measured time begins about this long before jobs come due or values expire
LONE_MEMORY = "1GiB"  # holds a million jobs
CORES = sorted(os.sched_getaffinity(0))


@dataclass(frozen=True)
class Scene:
    name: str
    label: str
    length: float = 1  # the measured time, as a multiple of `--seconds`
    nodes: int = 1
    sick: int | None = None  # the sick node comes so many places after the leader of the probe's first key

    @property
    def base(self) -> str:
        """The quiet scene with as many nodes."""
        return "none" if self.nodes == 1 else "healthy"

    @property
    def method(self) -> str:
        """The name of the neighbour's method."""
        return "none" if self.name == self.base or self.sick is not None else self.name


SCENES = (
    Scene("none", "no neighbour"),
    Scene("history", "reads a rare key's history"),
    Scene("resume", "resumes a rare key"),
    Scene("store", "stores 200,000 values"),
    Scene("load", "loads 200,000 values"),
    Scene("alarms", "reads the values of `*.alarm`"),
    Scene("connections", "connects 1,000 clients"),
    Scene("subscriptions", "opens 1,000 subscriptions"),
    Scene("backlog", "builds a backlog of a million jobs", 4),
    Scene("queue", "pushes a million messages for a group without members", 2),
    Scene("backup", "makes a backup"),
    Scene("due", "100,000 jobs come due", 1.5),
    Scene("expiry", "100,000 values expire", 2),
    Scene("scrape", "scrapes the metrics"),
    Scene("page", "has the status page open"),
    Scene("replay", "replays a million messages"),
    Scene("batches", "pushes batches"),
    Scene("flood", "floods one key", 2),
    Scene("large", "pushes 1 MB"),
    Scene("healthy", "three healthy nodes", 2, CLUSTER),
    Scene("join", "a node joins", 2, CLUSTER),
    Scene("sick", "a node is sick", 2, CLUSTER, sick=1),
    Scene("sick-leader", "the subscriber's node is sick", 2, CLUSTER, sick=0),
)


@dataclass(frozen=True)
class Side:
    name: str
    kind: str  # of `Broker`; `{}` stands for the number of nodes
    neighbour: type[Neighbour]
    is_old: bool = False

    def plays(self, scene: Scene) -> bool:
        return hasattr(self.neighbour, scene.method) and (scene.nodes == 1 or "{}" in self.kind)


SIDES = (
    Side("copier", "copier", Neighbour),
    Side("old-1", "broky-{}x1", Broky, is_old=True),
    Side("broky-1", "broky-{}x1", Broky),
    Side("old-7", "broky-{}x7", Broky, is_old=True),
    Side("broky-7", "broky-{}x7", Broky),
    Side("nats", "nats-1x8", Nats),
    Side("jetstream", "jetstream-{}x8", JetStream),
    Side("valkey", "valkey", Valkey),
)


def main() -> int:
    options = parse_options()
    allow_files()
    programs = filter(None, (options.binary, options.old, options.nats_server, options.valkey_server))
    pairs = [(scene, side) for scene in options.scenes for side in options.sides if side.plays(scene)]
    rows: dict[tuple[str, str], Result] = {
        (scene.name, side.name): {"scene": scene.name, "label": scene.label, "broker": side.name, "medians": {}, "spread": {},
                                  "errors": [], "runs": []} for scene, side in pairs}
    document = {"machine": machine(), "versions": {program: version_of(program) for program in programs}, "quick": options.quick,
                "broker_cores": options.broker_cores, "probe_has_priority": bool(priority()), "rows": list(rows.values())}
    try:
        for turn in range(options.runs):
            for scene, side in pairs if turn % 2 == 0 else reversed(pairs):
                add_run(rows[scene.name, side.name], partial(measure, scene, side, turn, options))
                if options.out:
                    Path(options.out).write_text(json.dumps(document, indent=1) + "\n")
    finally:  # an interrupted script shows its finished runs
        print(table(HEAD, (cells(rows[scene.name, side.name], rows.get((scene.base, side.name))) for scene, side in pairs)))
        print(f"\n{summary(rows, options.scenes, options.sides)}")
    return 1 if any(row["errors"] for row in rows.values()) else 0


def parse_options() -> Namespace:
    parser = new_parser(__doc__)
    parser.add_argument("--old", type=need_binary, metavar="PATH", help="the program of old-1 and old-7; the probe stays `--binary`")
    parser.add_argument("--scenes", metavar="NAME,..", help=f"only these of {', '.join(scene.name for scene in SCENES)}")
    parser.add_argument("--brokers", metavar="NAME,..", help=f"only these of {', '.join(side.name for side in SIDES)}")
    parser.add_argument("--runs", type=int, default=7, help="runs per scene and broker; the median counts (default 7)")
    parser.add_argument("--seconds", type=float, default=1.2, help="measured time of most scenes (default 1.2)")
    parser.add_argument("--settle", type=float, default=4, metavar="S", help="warm-up while a node is sick (default 4)")
    parser.add_argument("--broker-cores", type=int, choices=range(len(CORES)), default=len(CORES) // 2, metavar="N",
                        help="cores that a single server has for itself; 0 shares all (default half of them)")
    parser.add_argument("--quick", action="store_true", help="one run with a hundredth of the data: for a look, not for a claim")
    parser.add_argument("--out", metavar="FILE", help="write all runs to this file, as JSON")
    parser.add_argument("--nats-server", metavar="PATH")
    parser.add_argument("--valkey-server", metavar="PATH")
    options = parser.parse_args()

    def choose(text: str | None, known: list[str]) -> set[str]:
        names = set(text.split(",") if text else known)
        if unknown := names - set(known):
            parser.error(f"{', '.join(sorted(unknown))}: not among {', '.join(known)}")
        return names

    scenes = choose(options.scenes, [scene.name for scene in SCENES])
    scenes |= {scene.base for scene in SCENES if scene.name in scenes and scene.sick is not None}
    brokers = choose(options.brokers, [side.name for side in SIDES if options.old or not side.is_old])
    options.scenes = [scene for scene in SCENES if scene.name in scenes]
    options.sides = [side for side in SIDES if side.name in brokers and any(map(side.plays, options.scenes))]
    if not options.sides:
        parser.error("none of these brokers has one of these scenes")
    if min(options.runs, options.seconds, options.settle) <= 0:
        parser.error("--runs, --seconds and --settle must be above 0")
    if brokers & {"nats", "jetstream"}:
        options.nats_server = need_tool(options.nats_server or "nats-server", "nats-server")
    if "valkey" in brokers:
        options.valkey_server = need_valkey(options.valkey_server)
    options.runs = 1 if options.quick else options.runs
    return options


def add_run(row: Result, run: Callable[[], Report]) -> None:
    begun = time.monotonic()
    try:
        report = run()
    except Exception as error:  # noqa: BLE001 - the row and the exit code report it
        row["errors"].append(repr(error))
        say(f"{row['scene']}, {row['broker']}: FAILED: {error!r}")
        return
    row["runs"].append(report)
    row["medians"] = medians_of(row["runs"])
    for name in row["medians"]:
        values = [each["figures"][name] for each in row["runs"] if name in each["figures"]]
        row["spread"][name] = [min(values), max(values)]
    say(f"{row['scene']}, {row['broker']}: p99 {report['figures']['p99_ms']:.2f} ms ({time.monotonic() - begun:.1f} s)")


def measure(scene: Scene, side: Side, seed: int, options: Namespace) -> Report:
    """One run: the probe's report, with the figures of the table."""
    tools = Namespace(**vars(options), broky=options.old if side.is_old else options.binary, bench=options.binary)
    broker = Broker(side.kind.format(scene.nodes), tools, LONE_MEMORY if scene.nodes == 1 else SHAPE_MEMORY)
    own_cores = options.broker_cores if scene.nodes == 1 else 0
    os.sched_setaffinity(0, CORES[:own_cores] or CORES)  # processes and threads inherit the cores
    with broker, ExitStack() as links:
        os.sched_setaffinity(0, CORES[own_cores:])
        if scene.nodes == 1 and broker.nodes and not options.quick:
            fill(broker)
        neighbour = side.neighbour(broker, links, 100 if options.quick else 1)
        work: Work = getattr(neighbour, scene.method)()
        before = {node: node.metrics() for node in broker.nodes}
        if work.event:
            time.sleep(max(0, work.event - EVENT_SECONDS - WARMUP_SECONDS - time.time()))
        probe = start_probe(broker, scene, seed, options)
        if scene.sick is None:
            figures = play_neighbour(probe, work)
        else:
            assert isinstance(neighbour, (Broky, JetStream))
            broker.wait_for("the probe sends", lambda: neighbour.probe_leader() is not None)
            leader = neighbour.probe_leader()
            assert leader is not None
            sick = broker.servers[(leader + scene.sick) % CLUSTER]
            before = {node: metrics for node, metrics in before.items() if node is not sick}
            figures = play_sickness(probe, sick, next(iter(before), None))
        report = finish_probe(probe)
        if turns := [turn for node, metrics in before.items() if (turn := longest_turn(metrics, node.metrics()))]:
            figures["turn_ms"] = 1000 * max(turns)
        work.check()
    return report | {"figures": figures | {f"{name}_ms": report["latency_us"][name] / 1000 for name in ("p50", "p99", "max")}}


def start_probe(broker: Broker, scene: Scene, seed: int, options: Namespace) -> subprocess.Popen[bytes]:
    warmup = WARMUP_SECONDS if scene.sick is None else options.settle
    flags = f"{PROBE} --seed {seed} --seconds {scene.length * options.seconds} --warmup {warmup}".split()
    place = ["--read-from", "leader"] if scene.nodes > 1 else []
    return broker.spawn([*priority(), options.binary, *flags, *place, *broker.flags], stdout=PIPE, stderr=PIPE, bufsize=0)


def finish_probe(probe: subprocess.Popen[bytes]) -> Report:
    output, complaint = probe.communicate(timeout=TIMEOUT_SECONDS)
    assert probe.returncode == 0, f"the probe ends with exit code {probe.returncode}: {complaint.decode()[-2000:]}"
    report: Report = json.loads(output)
    assert report["latency_us"] and not report["lost"], f"the probe has no samples, or has lost messages: {report}"
    return report


@cache
def priority() -> list[str]:
    """The wrapper that lets the probe run before the neighbour, with which it shares cores."""
    wrapper = [need_tool("chrt", "util-linux"), "--fifo", "1"]
    if subprocess.run([*wrapper, "true"], capture_output=True, check=False).returncode == 0:
        return wrapper
    say("scenes: the figures include the probe's waits for a core: run as root, to give the probe real-time priority")
    return []


def play_neighbour(probe: subprocess.Popen[bytes], work: Work) -> Figures:
    """Runs the work from the start of the measured time. The last round may end after that time."""
    rounds: list[float] = []

    def repeat(end: Event) -> None:
        while work.round:
            begun = time.time()
            work.round()
            rounds.append(time.time() - (work.event or begun))
            if not work.repeats or end.wait(max(0, ROUND_SECONDS - rounds[-1])):
                return

    read_line(probe, TIMEOUT_SECONDS)
    start = time.time()
    with beside(repeat):
        read_line(probe, TIMEOUT_SECONDS)
        assert not work.event or start < work.event < time.time(), "the measured time has missed the due time or the expiry"
    return {"rounds": len(rounds), "round_ms": 1000 * statistics.median(rounds)} if rounds else {}


def play_sickness(probe: subprocess.Popen[bytes], sick: Server, witness: Node | None) -> Figures:
    """Stalls a node until the measured time ends. Only the warm-up asks for the status, because a report is work too."""
    figures: Figures = {}

    def watch(end: Event) -> None:
        while witness and not end.wait(0.1):
            page = get(witness.admin, "/status", 1)
            if page and json.loads(page)["outlook"]["state"] != "well":
                figures["noticed_seconds"] = time.monotonic() - begun
                return

    if witness:
        outlook = witness.report("/status")["outlook"]
        assert outlook["state"] == "well", f"the cluster is not well before the first stall: {outlook}"
    begun = time.monotonic()
    with beside(sick.keep_stalling):
        with beside(watch):
            read_line(probe, TIMEOUT_SECONDS)
            settled = time.monotonic() - begun
        assert settled > STALL_SECONDS, "the measured time has begun before the first stall has ended: raise --settle"
        read_line(probe, TIMEOUT_SECONDS)
    return figures | ({"watched_seconds": settled} if witness else {})


def longest_turn(before: Figures, after: Figures) -> float | None:
    """An upper bound of the longest turn between two scrapes, in seconds. None for a node without these metrics.

    The gauge is exact, but it can still show the preparation of the scene, or have forgotten the start of a long scene. So it
    counts only when it lies in the highest bucket of the histogram that has grown.
    """
    gauges = [value for series, value in after.items() if series.partition("{")[0] == "broky_turn_longest_seconds"]
    if not gauges:
        return None
    added: dict[float, float] = {}
    for series, count in after.items():
        if bucket := re.match(r'broky_turn_seconds_bucket\{.*\ble="([^"]+)"', series):
            added[float(bucket[1])] = added.get(float(bucket[1]), 0) + count - before.get(series, 0)
    high = min(bound for bound, count in added.items() if count == max(added.values()))
    low = max((bound for bound in added if bound < high), default=0)
    if high == max(added):  # the last bucket has no bound
        return max(low, *gauges)
    return max(gauges) if low < max(gauges) <= high else high


def summary(rows: dict[tuple[str, str], Result], scenes: list[Scene], sides: list[Side]) -> str:
    """A short table, with a line for each scene and a column for each broker."""
    def cell(row: Result | None) -> str:
        if not row:
            return ""
        text = "{p50_ms:,.2f} / {p99_ms:,.2f}".format(**row["medians"]) if row["medians"] else "-"
        return text + (" FAILED" if row["errors"] else "")

    return table(("scene: p50 / p99, ms", *(side.name for side in sides)),
                 ((scene.label, *(cell(rows.get((scene.name, side.name))) for side in sides)) for scene in scenes))


HEAD = ("scene", "broker", "p50, ms", "p99, ms", "max, ms", "p99 / quiet", "longest turn, ms", "a round, ms", "notes")


def cells(row: Result, base: Result | None) -> tuple[str, ...]:
    """The columns of a line, as HEAD names them."""
    medians = row["medians"]
    runs = row["runs"]

    def cell(name: str, has_spread: bool = True) -> str:
        if name not in medians:
            return ""
        spread = " ({:,.2f} to {:,.2f})".format(*row["spread"][name]) if has_spread and len(runs) > 1 else ""
        return f"{medians[name]:,.2f}{spread}"

    notes = [f"FAILED in {len(row['errors'])} run(s)"] if row["errors"] else []
    if "noticed_seconds" in medians:
        notes.append(f"noticed after {cell('noticed_seconds')} s")
    if "watched_seconds" in medians and (missed := sum("noticed_seconds" not in run["figures"] for run in runs)):
        notes.append(f"still called well after {medians['watched_seconds']:.1f} s in {missed} run(s)")
    if runs and medians.get("round_ms", 0) > 1000 * runs[0]["measured_seconds"]:
        notes.append("a round outlasts the probe: raise --seconds")
    if any(run["warning"] for run in runs):
        notes.append("rate not reached")
    ratio = f"{medians['p99_ms'] / base['medians']['p99_ms']:,.1f}x" if runs and base and base["runs"] and base is not row else ""
    return (row["label"], row["broker"], cell("p50_ms"), cell("p99_ms"), cell("max_ms", has_spread=False), ratio, cell("turn_ms"),
            cell("round_ms", has_spread=False), "; ".join(notes))
