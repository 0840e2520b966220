"""One run of `broky bench` against a fresh broker, and how much other work on the machine disturbed it."""

from __future__ import annotations

import json
import os
import platform
import resource
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from checks.bench.brokers import Broker

Report = dict[str, Any]  # what `broky bench --json` prints, or the figures of an idle cluster
Reports = dict[str, list[Report]]  # by side
# Watches a broker while the generator runs. Its figures are complete when the context ends.
Observer = Callable[[Broker, Namespace], AbstractContextManager[Any]]

QUIET_CORES = 0.15  # other work on the machine, in cores, below which a run is started
ROUGH_CORES = 0.3  # other work while a run lasted above which its figure is called rough


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def machine() -> dict[str, Any]:
    cpu = next((line.split(":", 1)[1].strip() for line in Path("/proc/cpuinfo").read_text().splitlines()
                if line.startswith("model name")), "") if Path("/proc/cpuinfo").exists() else ""
    return {"cpu": cpu, "cores": os.cpu_count(), "kernel": platform.release(), "date": time.strftime("%Y-%m-%d")}


def machine_cpu_seconds() -> float:
    """Time all cores have worked so far, stolen time included: for a virtual machine that is others' work, too."""
    try:
        values = [int(value) for value in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]]
        return (sum(values[:3]) + sum(values[5:8])) / os.sysconf("SC_CLK_TCK")
    except (OSError, ValueError):
        return 0.0


def wait_until_quiet(seconds: float) -> None:
    """Waits for other work on the machine to end, but not for ever."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        before = machine_cpu_seconds()
        time.sleep(0.5)
        if (machine_cpu_seconds() - before) / 0.5 <= QUIET_CORES:
            return


class Disturbance:
    """How many cores others kept busy between two moments: all that worked, less what was ours."""

    def __init__(self, broker: Broker) -> None:
        self.broker, self.begun = broker, time.monotonic()
        self.before = self.read()

    def read(self) -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return machine_cpu_seconds() - children.ru_utime - children.ru_stime - self.broker.cpu_seconds() - time.process_time()

    def cores(self) -> float:
        return round(max(self.read() - self.before, 0) / (time.monotonic() - self.begun), 2)


def measure(kind: str, flags: list[str], options: Namespace, observer: Observer | None) -> Report:
    """One run against a fresh broker: the generator's report, with what the broker used."""
    wait_until_quiet(options.quiet_wait)
    with Broker(kind, options) as broker:
        length = ["--seconds", str(options.seconds), "--warmup", str(options.warmup)]
        command = [options.bench, "bench", "--json", *broker.flags, *length, *flags]
        disturbance = Disturbance(broker)
        cpu_before = broker.cpu_seconds()
        with observer(broker, options) if observer else nullcontext() as observed:
            done = subprocess.run(command, capture_output=True, text=True, timeout=options.timeout, check=False)
        try:
            report: Report = json.loads(done.stdout)
        except ValueError:
            raise RuntimeError(f"{' '.join(command)}: exit code {done.returncode}\n{done.stderr[-2000:]}") from None
        if observer:
            report["observed"] = observed
        report["other_cores"] = disturbance.cores()
        report["server_cpu_seconds"] = cpu_after = broker.cpu_seconds()
        deliveries = report["sent"] * report["parameters"]["subscribers"] - report["lost"]
        if deliveries > 0:
            report["cpu_us"] = 1e6 * (cpu_after - cpu_before) / deliveries
        report["server_peak_mib"] = broker.peak_mib()
    report["command"] = ["broky", *command[1:]]
    report["exit_code"] = done.returncode
    return report


def measure_undisturbed(kind: str, flags: list[str], options: Namespace, observer: Observer | None = None) -> Report:
    return least_disturbed(lambda: measure(kind, flags, options, observer), options)


def least_disturbed(run: Callable[[], Report], options: Namespace) -> Report:
    """Repeats a run while other work disturbs it, at most `--retries` times."""
    best = run()
    for _ in range(options.retries):
        if best["other_cores"] <= ROUGH_CORES or fault(best):
            break
        report = run()
        if report["other_cores"] < best["other_cores"] or fault(report):
            best = report
    return best


def fault(report: Report) -> str | None:
    """Why this run does not count, if so."""
    if report["failure"]:
        return str(report["failure"])
    if report["broker"] != "nats" and report["exit_code"] != 0:
        return f"{report['lost']} lost, {report['duplicated']} repeated, {report['reordered']} out of order"
    return None
