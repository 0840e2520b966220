"""Measures broky beside nats-server on this machine, and compares the ratios with their targets.

For each row, the script starts both brokers afresh, in turns (A B B A ..., so that neither always has the warmer machine), on
free loopback ports. The same generator, `broky bench`, measures both. The table shows medians. CPU is the time of all processes
of the broker for each delivered message. Each node of broky runs one worker.

R=3 rows start three processes of each broker: broky with its defaults, JetStream with a stream in memory. JetStream gets its best
window or bursts, and the best place of its consumer. One run for each setting finds them before the row begins. The idle row
observes clusters of three without clients.

In group rows, members share the messages and acknowledge each of them. Both brokers get their best settings, found in the same
way. In the rows with named jobs, broky enqueues each job under a name of its own. JetStream's messages have no ids to check.

The rows shape-NxW have N nodes with W workers each, and a table of their own; cluster-tests/checks/bench/shapes.py explains its columns.
`--rows shapes` selects all of them. A shape is judged as a multiple of a smaller shape, which is then measured too.

`--rows single` selects the works with single messages and requests. Their table also has Valkey and a plain copier, and
`--brokers` selects among its brokers. cluster-tests/checks/bench/single.py explains the method, and which brokers confirm a publish.

With `--old`, another broky and its own generator are the reference of the chosen rows. The ratios then have no targets.

The targets are ratios to nats-server 2.14. After SIGINT, SIGTERM or an error, the script prints the results so far.

Only processes started here are ended, by their process id. Nothing is installed. Standard library only.
Exit code: 0 all targets met, 1 some missed or unmeasured, 2 bad arguments, 69 a program is missing.
"""

from __future__ import annotations

import argparse
import json
import resource
import statistics
import subprocess
import time
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path

from checks.bench import shapes, single
from checks.bench.brokers import MIB, SHAPE_MEMORY, Broker, need_binary, need_tool, need_valkey
from checks.bench.runs import (
    ROUGH_CORES,
    Disturbance,
    Report,
    Reports,
    fault,
    machine,
    measure_undisturbed,
    say,
    wait_until_quiet,
)
from checks.bench.tables import OUTCOMES, Result, show, table
from checks.nodes import ROOT, exit_on_sigterm

RETRIES = 2  # a rough run is repeated as often; the least disturbed one counts
SETTLE_SECONDS = 5  # from a cluster's being ready to its being idle: leaders go home, the first gossip is over
IDLE_SECONDS = 10
OLD = "old-"  # before a kind of broker: the program of `--old`
RUN_ERRORS = (AssertionError, OSError, RuntimeError, subprocess.TimeoutExpired)


class Row:
    """One line of the table: two sides that do the same work, a figure, and the ratio that it must reach.

    Without a `target`, the ratio is shown and not judged. The same holds for `cpu_target`, the ratio of the CPU time for each
    delivery. Each side gets the best of its `tries`, which are further flags.
    """

    def __init__(self, name: str, label: str, flags: str, target: float | None, reference: str = "nats",
                 broky: str = "broky", reference_flags: str | None = None, metric: str = "delivered",
                 tries: Sequence[str] = (), broky_tries: Sequence[str] = (), cpu_target: float | None = None) -> None:
        self.name, self.label, self.target, self.metric, self.cpu_target = name, label, target, metric, cpu_target
        self.tries = {"reference": tries, "broky": broky_tries}
        self.sides = {
            "reference": (reference, (flags if reference_flags is None else reference_flags).split()),
            "broky": (broky, flags.split()),
        }

    @property
    def lower_is_better(self) -> bool:
        return self.metric != "delivered"

    def figure(self, report: Report) -> float | None:
        return figure_of(report, self.metric)

    def beside_old(self) -> Row:
        kind, flags = self.sides["broky"]
        tries = self.tries["broky"]
        return Row(self.name, self.label, " ".join(flags), None, OLD + kind, kind, metric=self.metric, tries=tries, broky_tries=tries)


def figure_of(report: Report, metric: str) -> float | None:
    """A figure of a run: a rate, or a quantile of the latency."""
    value: float | None = report["delivered_per_second"] if metric == "delivered" else (report["latency_us"] or {}).get(metric)
    return value


class IdleRow:
    """Two lines of the table: CPU and memory of one node in an idle cluster of three."""

    name, label = "idle-3", "cluster of 3, idle"
    # Each line has either a highest ratio to the reference, or an absolute limit.
    limits = (("cpu", "CPU of a node", 1.0, None), ("rss", "memory of a node", None, 40.0))
    reference, broky = "jetstream", "broky-3"


def rows() -> list[Row | IdleRow]:
    result: list[Row | IdleRow] = []
    for size, label, target, cpu in ((16, "16 B", 5, 0.15), (128, "128 B", 5, 0.15), (1024, "1 KiB", 2.1, 0.42),
                                     (16384, "16 KiB", 1.9, 0.46)):
        result.append(Row(f"1-1-{size}", f"1 -> 1, {label}", f"--size {size}", target, cpu_target=cpu))
    wide: tuple[tuple[int, float, float | None], ...] = ((10, 4, 0.1), (100, 5, 0.08), (1000, 6, None), (10000, 8, None))
    for count, target, most in wide:
        flags = f"--size 128 --subscribers {count}"
        result.append(Row(f"1-{count}-128", f"1 -> {count:,}, 128 B", flags, target, cpu_target=most))
    result.append(Row("keys-nats-128", "1 -> 1, 128 B, 1,000 partitions", "--size 128 --keys 1000", 5, cpu_target=0.15))
    # Beside broky's own figure with one partition.
    result.append(Row("keys-1-1-128", "1,000 partitions beside one, 128 B", "--size 128 --keys 1000", None, reference="broky",
                      reference_flags="--size 128", cpu_target=1.4))
    result.append(Row("open-loop", "100,000/s open loop, 128 B, p99", "--mode open-loop --rate 100000 --size 128", 0.5,
                      metric="p99"))
    result.append(Row("one-in-flight", "one in flight, 128 B, p50", "--mode one-in-flight --size 128", 0.8, metric="p50"))
    # Subscribers read from the node that publishers write to. Otherwise the figure would depend on the node that a client picks.
    promises: tuple[tuple[int, str, float | None], ...] = ((16, "16 B", None), (128, "128 B", 30), (1024, "1 KiB", None))
    for size, label, promise in promises:
        flags = f"--size {size}"
        result.append(Row(f"r3-{size}", f"R=3, 1 -> 1, {label}", f"{flags} --read-from leader", promise,
                          reference="jetstream", broky="broky-3", reference_flags=flags, tries=best_of_jetstream(size)))
    result.append(Row("r3-128-core", "R=3, 1 -> 1, 128 B", "--size 128 --read-from leader", 2, broky="broky-3",
                      reference_flags="--size 128", cpu_target=0.5))
    result.append(Row("r3-keys-128", "R=3, 1 -> 1, 128 B, 1,000 partitions", "--size 128 --keys 1000", 2, broky="broky-3",
                      cpu_target=0.5))
    flags = "--mode one-in-flight --size 128"
    result.append(Row("r3-one-in-flight", "R=3 beside one copy, one in flight, p50", f"{flags} --read-from leader", 2,
                      reference="broky", broky="broky-3", reference_flags=flags, metric="p50"))
    for size, label in ((128, "128 B"), (1024, "1 KiB")):
        flags = f"--size {size}"
        result.append(Row(f"tls-{size}", f"TLS, 1 -> 1, {label}", flags, 1.5, reference="nats-tls", broky="broky-tls"))
        result.append(Row(f"tls-cost-{size}", f"TLS beside plaintext, {label}", flags, None, reference="broky", broky="broky-tls"))
    result += group_rows()
    result.append(IdleRow())
    return result


def group_rows() -> list[Row]:
    """Consumer groups with explicit acknowledgements, beside JetStream and beside a plain subscription."""
    credits = [f"--credit {credit}" for credit in (256, 2048, 16384)]
    kinds = ["--consumer pull", "--consumer push"]
    settings = [f"{kind} --credit {credit} --window {128 * window}"
                for kind in kinds for credit in (256, 2048) for window in (512, 4096)]
    result = []
    for name, copies, reference, broky in (("group-4", "", "jetstream-1", "broky"), ("r3-group-4", "R=3, ", "jetstream", "broky-3")):
        # In a cluster, the place of the consumer matters too. A group's coordinator is at the leader of the messages.
        places = ["--read-from leader ", "--read-from follower "] if copies else [""]
        flags = "--size 128 --members 4" + (" --read-from leader" if copies else "")
        result.append(Row(name, f"{copies}group of 4, 128 B", flags, 25 if copies else 5, reference, broky,
                          "--size 128 --members 4",
                          tries=[place + each for place in places for each in settings], broky_tries=credits))
        result.append(Row(f"{name}-named", f"{copies}group of 4, named jobs, 128 B", f"{flags} --enqueue", None, reference, broky,
                          "--size 128 --members 4",
                          tries=[place + each for place in places for each in settings], broky_tries=credits))
        single = " --mode one-in-flight"
        result.append(Row(f"{name}-one-in-flight", f"{copies}group of 4, one in flight, p50", flags + single, 1, reference,
                          broky, "--size 128 --members 4" + single, "p50",
                          tries=[place + kind for place in places for kind in kinds]))
    result.append(Row("group-1", "group of 1 beside a subscription", "--size 128 --members 1", 0.5, "broky",
                      reference_flags="--size 128", broky_tries=credits))
    return result


def best_of_jetstream(size: int) -> tuple[str, ...]:
    """Where its consumer is, and how much is under way: a window of messages, or bursts that wait for all answers."""
    ways = [f"--window {size * window}" for window in (256, 1024)]
    ways += [f"--window {size * 4096} --burst {burst}" for burst in (256, 512, 1024)]
    return tuple(f"--read-from {place} {way}" for place in ("leader", "follower") for way in ways)


def run_row(row: Row, options: Namespace) -> tuple[Reports, list[str]]:
    """All runs of a row: `{side: [report]}`, and what went wrong."""
    wanted = [side for side in row.sides if options.wants(row.sides[side][0])]
    reports: Reports = {side: [] for side in wanted}
    errors: list[str] = []
    best = {side: best_flags(row, side, options) for side in wanted}
    for turn in range(options.runs):
        for side in wanted if turn % 2 == 0 else reversed(wanted):
            kind, flags = row.sides[side]
            try:
                report = run_once(kind, flags + best[side], options)
            except RUN_ERRORS as error:
                errors.append(f"{kind}: {error}")
                say(f"  {row.label}: {kind}: {error}")
                continue
            reports[side].append(report)
            wrong = fault(report)
            if wrong:
                errors.append(f"{kind}: {wrong}")
            rough = f" (rough: others took {report['other_cores']} cores)" if report["other_cores"] > ROUGH_CORES else ""
            lost = f" ({report['lost']} lost)" if report["lost"] else ""
            say(f"  {row.label}: {kind} {show(row.metric, row.figure(report))}{lost}{rough}{' - ' + wrong if wrong else ''}")
    return reports, errors


def run_once(kind: str, flags: list[str], options: Namespace) -> Report:
    if kind.startswith(OLD):
        options = Namespace(**vars(options) | {"broky": options.old, "bench": options.old})
    return measure_undisturbed(kind.removeprefix(OLD), flags, options)


def best_flags(row: Row, side: str, options: Namespace) -> list[str]:
    """Those of the row's alternatives with which a side does best, by one run each."""
    kind, flags = row.sides[side]
    found: dict[str, float] = options.tried.setdefault((kind, row.metric, *flags), {})
    for each in row.tries[side]:
        if each in found:  # by an earlier row with the same side
            continue
        try:
            report = run_once(kind, flags + each.split(), options)
        except RUN_ERRORS as error:
            say(f"  {row.label}: {kind} {each}: {error}")
            continue
        wrong = fault(report)
        say(f"  {row.label}: {kind} {each}: {show(row.metric, row.figure(report))}{' - ' + wrong if wrong else ''}")
        figure = row.figure(report)
        if not wrong and figure is not None:
            found[each] = figure
    choose = min if row.lower_is_better else max
    return choose(found, key=lambda each: found[each]).split() if found else []


def run_idle(row: IdleRow, options: Namespace) -> tuple[Reports, list[str]]:
    """All watches of idle clusters: `{side: [figures]}` with those of the most expensive node, and what went wrong."""
    sides = {"reference": row.reference, "broky": row.broky}
    wanted = [side for side in sides if options.wants(sides[side])]
    reports: Reports = {side: [] for side in wanted}
    errors: list[str] = []
    for turn in range(options.runs):
        for side in wanted if turn % 2 == 0 else reversed(wanted):
            kind = sides[side]
            wait_until_quiet(options.quiet_wait)
            try:
                with Broker(kind, options) as broker:
                    time.sleep(SETTLE_SECONDS)
                    report = watch_idle(broker)
            except AssertionError as error:
                errors.append(f"{kind}: {error}")
                say(f"  {row.label}: {kind}: {error}")
                continue
            reports[side].append(report)
            say(f"  {row.label}: {kind} {show('cpu', report['cpu'])}, {show('rss', report['rss'])}")
    return reports, errors


def watch_idle(broker: Broker) -> Report:
    disturbance = Disturbance(broker)
    before, begun = [node.run_seconds() for node in broker.servers], time.monotonic()
    time.sleep(IDLE_SECONDS)
    after, seconds = [node.run_seconds() for node in broker.servers], time.monotonic() - begun
    cpu = [100 * (late - early) / seconds for early, late in zip(before, after)]
    rss = [node.memory_bytes() / MIB for node in broker.servers]
    return {"cpu": max(cpu), "rss": max(rss), "cpu_of_nodes": cpu, "rss_of_nodes": rss,
            "seconds": seconds, "other_cores": disturbance.cores()}


def judge_idle(row: IdleRow, reports: Reports, errors: list[str]) -> list[Result]:
    """A line for each of the limits. What others do does not make a node work more, so no line is rough."""
    results: list[Result] = []
    for metric, label, target, limit in row.limits:
        figures = {side: [run[metric] for run in runs] for side, runs in reports.items()}
        medians = {side: statistics.median(values) if values else None for side, values in figures.items()}
        reference, broky = medians.get("reference"), medians.get("broky")
        most = target * reference if target and reference else limit
        results.append({
            "name": f"{row.name}-{metric}", "label": f"{row.label}: {label}", "metric": metric, "lower_is_better": True,
            "reference": row.reference, "reference_median": reference, "broky_median": broky,
            "reference_range": spread(figures.get("reference")), "broky_range": spread(figures.get("broky")),
            "ratio": broky / reference if broky and reference else None, "target": target, "limit": limit,
            "cpu_ratio": None, "cpu_target": None,
            "verdict": "-" if broky is None or most is None else "pass" if broky <= most else "MISS",
            "rough": False, "errors": errors, "runs": reports,
        })
    return results


def judge(row: Row, reports: Reports, errors: list[str]) -> Result:
    """Medians, ratios, verdict."""
    figures = {side: [f for f in map(row.figure, runs) if f is not None] for side, runs in reports.items()}
    (reference, broky), ratio = medians_of(figures)
    is_met = True
    if row.target is not None:
        is_met = ratio is not None and (ratio <= row.target if row.lower_is_better else ratio >= row.target)
    # With few messages, the CPU time for each of them is mostly that of an idle broker.
    counted = {side: [run["cpu_us"] for run in runs if run.get("cpu_us")] for side, runs in reports.items()}
    cpu, cpu_ratio = medians_of(counted if row.metric == "delivered" else {})
    if row.cpu_target is not None:
        is_met &= cpu_ratio is not None and cpu_ratio <= row.cpu_target
    broky_failed = any(error.startswith("broky") for error in errors)
    return {
        "name": row.name, "label": row.label, "metric": row.metric, "lower_is_better": row.lower_is_better,
        "reference": row.sides["reference"][0], "reference_median": reference, "broky_median": broky,
        "reference_range": spread(figures.get("reference")), "broky_range": spread(figures.get("broky")),
        "ratio": ratio, "target": row.target, "limit": None,
        "reference_cpu_us": cpu[0], "broky_cpu_us": cpu[1], "cpu_ratio": cpu_ratio, "cpu_target": row.cpu_target,
        "verdict": verdict(row, ratio, is_met, broky_failed),
        "rough": any(r["other_cores"] > ROUGH_CORES for runs in reports.values() for r in runs),
        "errors": errors, "runs": reports,
    }


def medians_of(figures: dict[str, list[float]]) -> tuple[tuple[float | None, float | None], float | None]:
    """The medians of the reference and of broky, and the ratio of broky's to the other."""
    reference, broky = (statistics.median(figures[side]) if figures.get(side) else None for side in ("reference", "broky"))
    return (reference, broky), broky / reference if broky and reference else None


def spread(values: list[float] | None) -> list[float] | None:
    return [min(values), max(values)] if values else None


def verdict(row: Row, ratio: float | None, met: bool, broky_failed: bool) -> str:
    if broky_failed:
        return "FAIL"
    if ratio is None:
        return "-"
    if row.target is None and row.cpu_target is None:
        return "shown"
    return "pass" if met else "MISS"


def wanted_of(result: Result) -> str:
    """The target of the row, as text."""
    if result["limit"] is not None:
        return f"< {show(result['metric'], result['limit'])}"
    if result["target"] is None:
        return ""
    return f"{'<=' if result['lower_is_better'] else '>='} {result['target']:g}x"


HEAD = ("work", "reference", "its figure", "broky", "ratio", "target", "CPU ratio", "target", "result")


def cells(result: Result) -> tuple[str, ...]:
    """The columns of a line, as HEAD names them."""
    figures = [show(result["metric"], result[side]) for side in ("reference_median", "broky_median")]
    if other := {"p50": "p99", "p99": "p50"}.get(result["metric"]):
        values = {side: [run["latency_us"][other] for run in runs if run["latency_us"]] for side, runs in result["runs"].items()}
        figures = [f"{figure} ({other} {show(other, median)})" for figure, median in zip(figures, medians_of(values)[0])]
    ratio = f"{result['ratio']:.2f}x" if result["ratio"] else ""
    cpu = f"{result['cpu_ratio']:.2f}x" if result["cpu_ratio"] else ""
    most = f"<= {result['cpu_target']:g}x" if result["cpu_target"] is not None else ""
    rough = " (machine busy)" if result["rough"] else ""
    outcome = OUTCOMES[result["verdict"]]
    return (result["label"], result["reference"], *figures, ratio, wanted_of(result), cpu, most, outcome + rough)


def tables_of(results: list[Result], shaped: list[Result], singles: list[Result]) -> list[str]:
    tables = [table(HEAD, map(cells, results))] if results else []
    if shaped:
        tables.append(table(shapes.HEAD, map(shapes.cells, shaped)))
    if singles:
        tables += [table(single.HEAD, map(single.cells, singles)), *single.summaries(singles)]
    return tables


def find_tools(options: Namespace, needs_valkey: bool) -> None:
    """Fills in the programs, and ends the script when one is missing."""
    if options.only != "broky" and not options.old:
        options.nats_server = need_tool(options.nats_server or "nats-server", "nats-server")
    if needs_valkey:
        options.valkey_server = need_valkey(options.valkey_server)
    options.broky = options.broky or str(ROOT / "target/dist/broky")
    options.bench = need_binary(options.bench or options.broky, "cargo build --profile dist")
    if options.only == "nats":
        options.broky = options.bench  # it makes the certificates
    need_binary(options.broky, "cargo build --profile dist")


def versions(options: Namespace) -> list[str]:
    programs = filter(None, (options.broky, options.old, options.nats_server, options.valkey_server))
    return [subprocess.check_output([program, "--version"], text=True, timeout=30).strip() for program in programs]


def parse_options() -> Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5, help="runs per side and row; the median counts (default 5)")
    parser.add_argument("--seconds", type=float, default=5, help="measured time of a run (default 5)")
    parser.add_argument("--warmup", type=float, help="warm-up of a run (default 1; for single messages 0.2 to 0.8)")
    parser.add_argument("--quick", action="store_true", help="one run of 2 seconds: for a look, not for a claim")
    parser.add_argument("--report-only", action="store_true", help="a missed target does not change the exit code")
    parser.add_argument("--rows", metavar="NAME,..", help="only these rows; names as --list shows them, `shapes` or `single`")
    names = [side.name for side in single.SIDES]
    parser.add_argument("--brokers", metavar="NAME,..", default=",".join(names),
                        help=f"for single messages, only these of {', '.join(names)}")
    parser.add_argument("--list", action="store_true", help="show the rows and end")
    parser.add_argument("--only", choices=("nats", "broky"), help="measure one broker only")
    parser.add_argument("--out", metavar="FILE", help="write all runs to this file, as JSON")
    parser.add_argument("--quiet-wait", type=float, default=30, metavar="S",
                        help="wait at most this long for other work on the machine to end, before each run (default 30)")
    parser.add_argument("--retries", type=int, default=RETRIES,
                        help=f"repeat a run that other work disturbed so often (default {RETRIES})")
    parser.add_argument("--memory", default="512MiB",
                        help=f"memory budget of broky (default 512MiB); shapes always have {SHAPE_MEMORY}")
    parser.add_argument("--broky", metavar="PATH", help="the broker to measure (default target/dist/broky)")
    parser.add_argument("--bench", metavar="PATH", help="the program that generates the load (default the same)")
    parser.add_argument("--old", type=need_binary, metavar="PATH", help="compare with this broky instead of the other brokers")
    parser.add_argument("--no-perf", action="store_true", help="for single messages, omit the run that counts system calls")
    parser.add_argument("--nats-server", metavar="PATH")
    parser.add_argument("--valkey-server", metavar="PATH")
    options = parser.parse_args()
    options.single_warmup = options.warmup
    options.warmup = 1 if options.warmup is None else options.warmup
    if options.quick:
        options.runs, options.seconds, options.warmup = 1, 2, 0.5
    options.tried = {}
    options.timeout = 300 + 4 * options.seconds
    options.wants = lambda kind: options.only in (None, kind.replace("jetstream", "nats").split("-")[0])
    brokers = set(options.brokers.split(","))
    if unknown := brokers - set(names):
        parser.error(f"no such broker: {', '.join(sorted(unknown))}")
    options.sides = [side for side in single.SIDES if side.name in brokers and options.wants(side.kind)]
    return options


def main() -> int:
    exit_on_sigterm()
    options = parse_options()
    chosen: list[Row | IdleRow | shapes.Shape | single.Work] = [*rows(), *shapes.ALL, *single.ALL]
    if options.rows:
        names = single.expand(shapes.expand(options.rows.split(",")))
        unknown = names - {row.name for row in chosen}
        if unknown:
            say(f"compare: no such row: {', '.join(sorted(unknown))} (see --list)")
            return 2
        chosen = [row for row in chosen if row.name in names]
    if options.old:
        if options.rows and not all(isinstance(row, Row) for row in chosen):
            say("compare: --old has no shapes, single messages or idle row")
            return 2
        chosen = [row.beside_old() for row in chosen if isinstance(row, Row)]
    if options.list:
        print("\n".join(f"{row.name:<26} {row.label}" for row in chosen))
        return 0
    works = [row for row in chosen if isinstance(row, single.Work)]
    others = [row for row in chosen if not isinstance(row, single.Work)]
    find_tools(options, any(side.kind == "valkey" and work.fits(side) for side in options.sides for work in works))
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))

    results: list[Result] = []
    shaped: list[Result] = []
    singles: list[Result] = []
    programs = versions(options)

    def save() -> None:
        if options.out:
            document = {"machine": machine(), "versions": programs, "runs": options.runs, "seconds": options.seconds,
                        "rows": results, "shapes": shaped, "single": singles}
            Path(options.out).write_text(json.dumps(document, indent=1) + "\n")

    try:
        for index, row in enumerate(others, 1):
            say(f"{index}/{len(others)} {row.label}")
            if isinstance(row, shapes.Shape):
                shaped += shapes.run(row, shaped, options)
            elif isinstance(row, IdleRow):
                results += judge_idle(row, *run_idle(row, options))
            else:
                results.append(judge(row, *run_row(row, options)))
            save()
        for lines in single.run(works, options.sides, options):
            singles = lines
            save()
    finally:
        print("\n\n".join([*tables_of(results, shaped, singles), "\n".join(programs)]))
    accepted = ("pass", "shown", "MISS") if options.report_only else ("pass", "shown")
    return 0 if all(result["verdict"] in accepted for result in results + shaped + singles) else 1
