"""Single messages of 128 B from independent clients: the third table of scripts/compare.

Each publisher has its own connections. One subscriber reads all messages, at the leader of the first key.

- With one in flight, each client has its own key, and sends again when the subscriber has its last message.
- Under a steady load, 100 producers use 1,000 keys in turn, and send at Poisson times. Latency counts from the intended time.
- A request goes to one responder, which sends the payload back. Request and reply count as one message.

The brokers do not promise the same. No publisher waits for a confirmation before its next message, but each reads them all.

| broker         | confirms a publish | delivers a message                  | the generator uses |
| copier         | no                 | at once; copier-3 to 3 subscribers  | bare payloads      |
| NATS core      | only as `nats-ok`  | at once, and stores nothing         | prepared frames    |
| Valkey pub/sub | yes                | at once, and stores nothing         | bare RESP          |
| Valkey stream  | yes                | from one copy in memory, on request | bare RESP          |
| JetStream      | yes                | when two of three copies have it    | prepared frames    |
| broky          | yes: see below     | when all copies have it             | the Rust client    |

Like is compared with like. Beside NATS core, broky's pushes are silent: it confirms several at a time, up to 100 ms later. Beside
`nats-ok` and JetStream, it confirms each push at once. With one copy, its latency is then compared with the better of `nats-ok`
and Valkey pub/sub. `broky-1x7-poll` is `broky-1x7-ok` with `--busy-poll`. A ratio is the median of the ratios of single turns, and
the spread is their range.

Each nats-server has eight threads. Valkey has its default of one, and saves nothing. The copier has one thread and does not
poll, so a broker that polls can beat its latency.

CPU time, wake-ups and system calls are those of all threads of the broker, in the measured time, for one published message.
Polling inflates CPU time and system calls. A wake-up is a voluntary context switch. `perf stat` counts the system calls in
one further short run, because it slows the broker. Without perf or the right to use it, that column is empty. The generator's
share of a core shows when it limits the rate. One start of a broker serves one run of each work.
"""

from __future__ import annotations

import json
import re
import select
import signal
import statistics
import subprocess
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from subprocess import PIPE

from checks.bench.brokers import Broker
from checks.bench.runs import ROUGH_CORES, Disturbance, Report, fault, least_disturbed, say, wait_until_quiet
from checks.bench.tables import OUTCOMES, Result, show, table

WARMUP_SECONDS = 0.2  # the generator also waits for the first message of each client with one in flight
PERF = ("perf", "stat", "--field-separator", ",", "--event", "raw_syscalls:sys_enter")
PERF_SECONDS = 0.2
RATIOS = {"rate": "rate", "p50": "p50", "p99": "p99", "cpu_us": "CPU"}  # the compared figures, with their names


@dataclass(frozen=True)
class Side:
    """A broker, as `--brokers` names it."""

    name: str
    kind: str  # of `Broker`
    flags: str = ""
    reference: str = "nats"
    has_requests: bool = False
    rivals: tuple[str, ...] = ()  # for a latency, the fastest of these and `reference` counts
    node_flags: tuple[str, ...] = ()


AT_LEADER = "--read-from leader"
CONFIRM = "--confirm"
SIDES = (
    Side("copier", "copier"),
    Side("valkey", "valkey"),
    Side("valkey-stream", "valkey", "--stream"),
    Side("nats", "nats-1x8", has_requests=True),
    Side("broky-1x1", "broky-1x1", has_requests=True),
    Side("broky-1x7", "broky-1x7", has_requests=True),
    Side("nats-ok", "nats-1x8", CONFIRM, "nats-ok"),
    Side("broky-1x7-ok", "broky-1x7", CONFIRM, "nats-ok", rivals=("valkey",)),
    Side("broky-1x7-poll", "broky-1x7", CONFIRM, "nats-ok", rivals=("valkey",), node_flags=("--busy-poll",)),
    Side("copier-3", "copier", "--subscribers 3", "jetstream"),
    Side("jetstream", "jetstream-3x8", AT_LEADER, "jetstream"),
    Side("broky-3x1", "broky-3x1", f"{AT_LEADER} {CONFIRM}", "jetstream", has_requests=True),
    Side("broky-3x7", "broky-3x7", f"{AT_LEADER} {CONFIRM}", "jetstream", has_requests=True),
)


@dataclass(frozen=True)
class Work:
    """A row for each side. `aims` has, by side, the ratio of `metric` to that of the side's reference."""

    name: str
    label: str
    flags: str
    metric: str  # of RATIOS
    aims: dict[str, float] = field(default_factory=dict)
    warmup: float = WARMUP_SECONDS

    @property
    def is_request(self) -> bool:
        return "--mode request" in self.flags

    def fits(self, side: Side) -> bool:
        return side.has_requests or not self.is_request


def clients(count: int, mode: str = "one-in-flight") -> str:
    return f"--mode {mode} --publishers {count} --keys {count} --key-per-publisher"


STEADY = "--mode open-loop --pacing sleep --publishers 100 --keys 1000 --rate"
# Light works come first, so that no heavy work leaves its traces in them.
ALL = (
    Work("single-1", "one in flight", clients(1), "p50", {"broky-1x7": 0.7, "broky-3x7": 0.4}),
    Work("request-1", "one request in flight", clients(1, "request"), "p50"),
    # A producer connects to a leader at its first message for it, which takes a while at 20 messages a second.
    Work("steady-2000", "100 producers, 2,000/s", f"{STEADY} 2000", "p50", warmup=0.8),
    Work("steady-5000", "100 producers, 5,000/s", f"{STEADY} 5000", "p50", warmup=0.5),
    Work("steady-10000", "100 producers, 10,000/s", f"{STEADY} 10000", "p50",
         {"broky-1x7": 0.8, "broky-1x7-ok": 0.9, "broky-1x7-poll": 0.65, "broky-3x7": 0.12}, 0.3),
    Work("single-16", "16 clients", clients(16), "rate"),
    Work("request-16", "16 clients with requests", clients(16, "request"), "rate", {"broky-1x7": 1.1}),
    Work("single-256", "256 clients", clients(256), "rate", {"broky-1x7": 1.6, "broky-1x7-ok": 1.2, "broky-3x7": 2}),
    Work("single-2000", "2,000 clients", clients(2000), "rate", {"broky-1x7": 1.1}),
)


def expand(names: set[str]) -> set[str]:
    """These names of rows, with all works in place of `single`."""
    return (names - {"single"}) | {work.name for work in ALL if "single" in names}


def run(works: list[Work], sides: list[Side], options: Namespace) -> Iterator[list[Result]]:
    """Measures the sides in turns. After each start of a broker, yields the lines of all works and sides so far."""
    reports: dict[tuple[str, str], list[Report]] = defaultdict(list)
    errors: dict[tuple[str, str], list[str]] = defaultdict(list)
    for turn in range(options.runs):
        for side in sides if turn % 2 == 0 else reversed(sides):
            left = [work for work in works if work.fits(side)]
            while left:  # after a failure, the other works get a fresh broker
                work = left[0]
                wait_until_quiet(options.quiet_wait)
                try:
                    broker = Broker(side.kind, options)
                    broker.add_flags(*side.node_flags)
                    with broker:
                        for work in left:
                            add_run(reports[work.name, side.name], broker, work, side, turn, options)
                except (AssertionError, OSError, ValueError, subprocess.TimeoutExpired) as error:
                    errors[work.name, side.name].append(str(error))
                    say(f"  {work.label}: {side.name}: {error}")
                left = left[left.index(work) + 1:]
                yield [judge(row, each, reports, errors[row.name, each.name]) for row in works for each in sides if row.fits(each)]


def add_run(runs: list[Report], broker: Broker, work: Work, side: Side, turn: int, options: Namespace) -> None:
    """Measures once more. The first run also gets the count of system calls."""
    report = least_disturbed(partial(measure, broker, work, side, options), options)
    if not runs and not options.no_perf and has_perf():
        seconds = max(PERF_SECONDS, 3 * report["figures"]["p50"] / 1e6)  # thousands of clients send in waves
        report["figures"] = measure(broker, work, side, options, seconds)["figures"] | report["figures"]
    runs.append(report | {"turn": turn})
    say(f"  {work.label}: {side.name} {', '.join(figure_cells(report['figures'])[:4])}")


def measure(broker: Broker, work: Work, side: Side, options: Namespace, perf_seconds: float = 0) -> Report:
    """One run: the generator's report, with the figures of the table. `perf_seconds` makes it a run under perf."""
    length = ["--seconds", str(perf_seconds or options.seconds), "--warmup", str(options.single_warmup or work.warmup)]
    command = ["bench", "--json", "--marks", *broker.flags, *length, *work.flags.split(), *side.flags.split()]
    disturbance = Disturbance(broker)
    meter = Meter(broker, perf_seconds > 0)
    generator = broker.spawn([options.bench, *command], stdout=PIPE, stderr=PIPE, bufsize=0)
    read_line(generator, options.timeout)
    before = meter.read("enable")
    read_line(generator, options.timeout)
    after = meter.read("disable")
    output, complaint = generator.communicate(timeout=options.timeout)
    assert generator.returncode == 0, f"exit code {generator.returncode}: {complaint.decode()[-2000:]}"
    calls = meter.finish()
    report: Report = {**json.loads(output), "command": ["broky", *command], "exit_code": 0, "other_cores": disturbance.cores()}
    assert not fault(report), fault(report)
    latency = report["latency_us"]  # batches have none
    assert latency or work.metric == "rate", "no message was sent in the measured time"
    seconds, cpu_seconds, wake_ups = (late - early for early, late in zip(before, after))
    rate = report["delivered_per_second"] / report["parameters"]["subscribers"]
    messages = rate * seconds
    assert messages, "no message arrived in the measured time"
    report["figures"] = {
        "rate": rate, **({"p50": latency["p50"], "p99": latency["p99"]} if latency else {}),
        "cpu_us": 1e6 * cpu_seconds / messages, "wake_ups": wake_ups / messages, "generator": report["generator_cpu"],
        **({} if calls is None else {"system_calls": calls / messages}),
    }
    return report


def read_line(process: subprocess.Popen[bytes], seconds: float) -> None:
    """Waits for a line on the unbuffered stdout of a process, or for its end."""
    assert process.stdout
    is_readable = select.select([process.stdout], [], [], seconds)[0]
    assert is_readable, f"{process.args!r} says nothing for {seconds} s"
    process.stdout.readline()


@cache
def has_perf() -> bool:
    with suppress(OSError):
        if subprocess.run([*PERF, "true"], capture_output=True, check=False, timeout=30).returncode == 0:
            return True
    say("compare: system calls are not counted: install Debian's package linux-perf, and run as root")
    return False


class Meter:
    """Reads the counters of all threads of a broker."""

    def __init__(self, broker: Broker, uses_perf: bool) -> None:
        self.servers = broker.servers
        self.perf = None
        if uses_perf:
            pids = ",".join(str(server.process.pid) for server in self.servers)
            self.perf = broker.spawn([*PERF, "--pid", pids, "--delay=-1", "--control", "fd:0,1"],
                                     stdin=PIPE, stdout=PIPE, stderr=PIPE, bufsize=0)
            self.read("disable")
            read_line(self.perf, 30)  # perf answers when it has attached

    def read(self, perf_command: str) -> tuple[float, float, int]:
        """Sends a command to perf. Returns the time, the CPU time and the wake-ups."""
        if self.perf and self.perf.stdin:
            self.perf.stdin.write(f"{perf_command}\n".encode())
        now = time.monotonic()
        cpu_seconds = sum(server.run_seconds() for server in self.servers)
        wake_ups = 0
        for server in self.servers:
            for status in Path(f"/proc/{server.process.pid}/task").glob("*/status"):
                with suppress(OSError):  # the thread has ended
                    wake_ups += int(status.read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0])
        return now, cpu_seconds, wake_ups

    def finish(self) -> int | None:
        """Ends perf, and returns the number of system calls."""
        if not self.perf:
            return None
        self.perf.send_signal(signal.SIGINT)
        count = re.search(rb"^(\d+),", self.perf.communicate(timeout=30)[1], re.MULTILINE)
        return int(count[1]) if count else None


def medians_of(reports: list[Report]) -> dict[str, float]:
    runs = [report["figures"] for report in reports]
    return {name: statistics.median(each[name] for each in runs if name in each) for figures in runs for name in figures}


def judge(work: Work, side: Side, reports: dict[tuple[str, str], list[Report]], errors: list[str]) -> Result:
    """The medians of one side, and their ratios to those of its reference."""
    reference = reference_of(work, side, reports)
    runs = reports[work.name, side.name]
    medians = medians_of(runs)
    theirs = medians_of(reports[work.name, reference]) if reference != side.name else {}
    pairs = [(own["figures"], other["figures"]) for own in runs for other in reports[work.name, reference]
             if theirs and own["turn"] == other["turn"]]
    ratios = {name: statistics.median(own[name] / other[name] for own, other in pairs) for name in RATIOS if pairs}
    turns = [own[work.metric] / other[work.metric] for own, other in pairs]
    aim = work.aims.get(side.name)
    if errors and side.name.startswith("broky"):
        verdict = "FAIL"
    elif not medians:
        verdict = "-"
    elif aim is None or not ratios:
        verdict = "shown"
    else:
        verdict = "pass" if (ratios["rate"] >= aim if work.metric == "rate" else ratios[work.metric] <= aim) else "MISS"
    return {
        "name": work.name, "label": work.label, "broker": side.name, "version": runs[0]["broker_version"] if runs else None,
        "reference": reference, "metric": work.metric, "medians": medians, "reference_medians": theirs, "ratios": ratios,
        "aim": aim, "verdict": verdict, "rough": any(report["other_cores"] > ROUGH_CORES for report in runs),
        "spread": [min(turns), max(turns)] if turns else None, "errors": errors, "runs": runs,
    }


def reference_of(work: Work, side: Side, reports: dict[tuple[str, str], list[Report]]) -> str:
    if work.is_request:
        return "nats"
    if work.metric == "rate":
        return side.reference
    return min((side.reference, *side.rivals), key=lambda name: medians_of(reports[work.name, name]).get(work.metric, float("inf")))


# The sides of each table.
SUMMARIES = (
    ("copier", "nats", "broky-1x1", "broky-1x7"),
    ("copier", "valkey", "valkey-stream", "nats-ok", "broky-1x7-ok", "broky-1x7-poll"),
    ("copier-3", "jetstream", "broky-3x1", "broky-3x7"),
)


def summaries(results: list[Result]) -> Iterator[str]:
    """Short tables, with a line for each work and a column for each side."""
    for sides in SUMMARIES:
        lines: dict[str, dict[str, str]] = defaultdict(dict)
        for result in results:
            if result["broker"] in sides and result["medians"]:
                lines[result["label"]][result["broker"]] = summary_cell(result, shows_ratio=result["reference"] in sides)
        names = [name for name in sides if any(name in line for line in lines.values())]
        if len(names) > 1:
            yield table(("work: p50 / p99, or rate", *names),
                        ((label, *(line.get(name, "") for name in names)) for label, line in lines.items()))


def summary_cell(result: Result, shows_ratio: bool) -> str:
    medians = result["medians"]
    metric = result["metric"]
    text = show("delivered", medians["rate"]) if metric == "rate" else f"{medians['p50']:,.0f} / {medians['p99']:,.0f} us"
    if shows_ratio and result["ratios"] and result["broker"].startswith("broky"):
        text += "; {:.2f}x ({:.2f} to {:.2f})".format(result["ratios"][metric], *result["spread"])
    return text + (" FAILED" if result["errors"] else "")


HEAD = ("work", "broker", "rate", "p50", "p99", "CPU", "wake-ups", "system calls", "generator", "reference",
        *(f"{name} ratio" for name in RATIOS.values()), "spread", "aim", "result")


def figure_cells(figures: dict[str, float]) -> list[str]:
    forms = {"wake_ups": "{:.2f}", "system_calls": "{:.2f}", "generator": "{:.0%}"}
    return [show("delivered", figures.get("rate")), *(show(name, figures.get(name)) for name in ("p50", "p99", "cpu_us")),
            *(form.format(figures[name]) if name in figures else "-" for name, form in forms.items())]


def cells(result: Result) -> tuple[str, ...]:
    """The columns of a line, as HEAD names them."""
    ratios, metric = result["ratios"], result["metric"]
    notes = {"(generator is the limit)" if report["generator_is_limit"] else "(rate not reached)"
             for report in result["runs"] if report["warning"]}
    return (
        result["label"], result["broker"], *figure_cells(result["medians"]), result["reference"] if ratios else "",
        *(f"{ratios[name]:.2f}x" if ratios else "" for name in RATIOS),
        "{:.2f} to {:.2f}".format(*result["spread"]) if result["spread"] else "",
        f"{RATIOS[metric]} {'>=' if metric == 'rate' else '<='} {result['aim']:g}x" if result["aim"] else "",
        " ".join([OUTCOMES[result["verdict"]], *sorted(notes), "(machine busy)" if result["rough"] else ""]).strip(),
    )
