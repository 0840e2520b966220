"""Runs stages side by side, so that the cores stay busy and no deadline suffers.

Tests with real nodes have deadlines, but mostly wait. Builds and simulations have no deadlines, and use every core that they get.
So the first kind runs at the usual priority, a few at a time, and the second kind gets the time that remains. Among the stages
that can start, the order of `stages.py` decides.
"""

from __future__ import annotations

import contextlib
import enum
import os
import queue
import signal
import subprocess
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache

from stages import STAGES, Load, Stage
from tools import ROOT, ToolError, Unavailable, provide, succeeds

LOGS = ROOT / "target/ci"
# One build leaves cores idle while it compiles its last crate. More than two would only delay the first one.
COMPUTING_MAX = 2
WAITING_MAX = max(2, (os.cpu_count() or 1) // 2)
STOP_SECONDS = 20  # between SIGTERM and SIGKILL, for the removal of containers
TAIL_LINES = 150


class Outcome(enum.Enum):
    PASSED = "passed"
    SKIPPED = "skipped"  # this machine cannot run the stage
    FAILED = "FAILED"
    NOT_RUN = "not run"  # after a failed build, or an interruption


@dataclass
class Run:
    """The state of one stage. Times are seconds; `begun` counts from the start of the schedule."""

    stage: Stage
    path: list[str] | None = None  # the folders of its tools, once they are installed
    process: subprocess.Popen[bytes] | None = None
    outcome: Outcome | None = None
    reason: str = ""
    begun: float = 0
    seconds: float = 0
    cpu_seconds: float = 0
    ended: threading.Event = field(default_factory=threading.Event)

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.outcome is None


class Schedule:
    """Runs the wanted stages and those that they need. With `is_strict`, a stage that cannot run fails."""

    def __init__(self, wanted: Iterable[Stage], variables: dict[str, str], is_strict: bool) -> None:
        wanted = list(wanted)
        names = {name for stage in wanted for name in with_needs(stage)}
        self.runs = {name: Run(stage) for name, stage in STAGES.items() if name in names}
        self.variables = variables
        self.is_strict = is_strict
        # The output of a single stage goes to the terminal, so the log of the run that it repeats stays.
        self.shown = wanted[0].name if len(wanted) == 1 else None
        self.signal = 0
        self.origin = time.monotonic()
        # Threads and signal handlers report here. Only `run` changes an outcome.
        self.events: queue.SimpleQueue[tuple[Run, Outcome, str] | None] = queue.SimpleQueue()

    def run(self) -> None:
        LOGS.mkdir(parents=True, exist_ok=True)
        threading.Thread(target=self.install, daemon=True).start()
        while True:
            for run in self.runs.values():
                if run.outcome is None and run.process is None:
                    self.consider(run)
            if all(run.outcome for run in self.runs.values()):
                return
            event = self.events.get()
            if event and event[0].outcome is None:
                self.finish(*event)

    def interrupt(self, number: int) -> None:
        self.signal = number
        for run in self.runs.values():
            if run.is_running:
                threading.Thread(target=stop, args=(run, "interrupted"), daemon=True).start()
        self.events.put(None)

    def install(self) -> None:
        for run in self.runs.values():
            try:
                run.path = [str(folder) for tool in run.stage.tools for folder in provide(tool)]
                self.events.put(None)
            except Unavailable as error:
                self.events.put((run, Outcome.FAILED if self.is_strict else Outcome.SKIPPED, str(error)))
            except (ToolError, OSError) as error:
                self.events.put((run, Outcome.FAILED, str(error)))

    def consider(self, run: Run) -> None:
        """Starts a stage when it can start, or gives it up. A stage stands below those that it needs, so one pass decides all."""
        needs = [self.runs[name] for name in run.stage.needs]
        lacking = next((need for need in needs if need.outcome not in (None, Outcome.PASSED)), None)
        if self.signal:
            self.finish(run, Outcome.NOT_RUN, "interrupted")
        elif lacking:
            outcome = Outcome.SKIPPED if lacking.outcome is Outcome.SKIPPED else Outcome.NOT_RUN
            self.finish(run, outcome, f"needs {lacking.stage.name}")
        elif run.path is not None and all(need.outcome for need in needs) and self.has_room(run.stage):
            self.start(run, run.path)

    def has_room(self, stage: Stage) -> bool:
        others = [run.stage for run in self.runs.values() if run.is_running]
        if stage.locks and any(other.locks == stage.locks for other in others):
            return False
        load = stage.load
        running = [other.load for other in others]
        if load is Load.MEASURES or Load.MEASURES in running:
            return not running
        if load is Load.COMPUTES:
            return running.count(load) < COMPUTING_MAX
        if load is Load.STRAINS or Load.STRAINS in running:
            return set(running) <= {Load.COMPUTES}
        return running.count(load) < WAITING_MAX

    def start(self, run: Run, path: list[str]) -> None:
        stage = run.stage
        run.begun = time.monotonic() - self.origin
        print(f"[{run.begun:5.0f} s] {stage.name}: {stage.about}", flush=True)
        variables = {**inherited(), **self.variables, **stage.variables, "PATH": os.pathsep.join([*path, os.environ["PATH"]])}
        command = [*(lowest_priority() if stage.load is Load.COMPUTES else []), "bash", "-euo", "pipefail", "-c", stage.command]
        with contextlib.nullcontext() if stage.name == self.shown else (LOGS / f"{stage.name}.log").open("wb") as output:
            # A process group lets `stop` reach all processes. A session would get its own share of the CPU, whatever its priority.
            run.process = subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=output, stderr=output,
                                           preexec_fn=os.setpgrp)  # noqa: PLW1509 - one system call, which takes no lock
        threading.Thread(target=self.wait, args=(run, run.process), daemon=True).start()

    def wait(self, run: Run, process: subprocess.Popen[bytes]) -> None:
        limit = threading.Timer(60 * run.stage.minutes_max, stop, (run, f"not done within {run.stage.minutes_max} minutes"))
        limit.daemon = True
        limit.start()
        _, status, usage = os.wait4(process.pid, 0)
        limit.cancel()
        process.returncode = code = os.waitstatus_to_exitcode(status)
        run.cpu_seconds = usage.ru_utime + usage.ru_stime
        if run.reason:
            wait_for_group(process.pid)
        send(process.pid, signal.SIGKILL)
        run.ended.set()
        if run.reason:
            self.events.put((run, Outcome.NOT_RUN if self.signal else Outcome.FAILED, run.reason))
        else:
            self.events.put((run, Outcome.FAILED, f"exit code {code}") if code else (run, Outcome.PASSED, ""))

    def finish(self, run: Run, outcome: Outcome, reason: str) -> None:
        now = time.monotonic() - self.origin
        run.outcome = outcome
        run.reason = reason
        if run.process is None:
            run.begun = now
        run.seconds = now - run.begun
        print(f"[{now:5.0f} s] {run.stage.name}: {outcome.value}{reason and ': '}{reason}", flush=True)
        if outcome is Outcome.FAILED and run.process and run.stage.name != self.shown:
            log = LOGS / f"{run.stage.name}.log"
            tail = log.read_text(errors="replace").splitlines()[-TAIL_LINES:]
            print(f"--- the end of {log.relative_to(ROOT)}", *tail, "---", sep="\n", flush=True)


def with_needs(stage: Stage) -> set[str]:
    """The name of a stage, and those of all stages that must run before it."""
    return {stage.name}.union(*(with_needs(STAGES[name]) for name in stage.needs))


def inherited() -> dict[str, str]:
    """The caller's variables, without its settings of broky. Downloads keep their proxy, but requests to nodes avoid it."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("BROKY_")}
    exceptions = variables.get("no_proxy") or variables.get("NO_PROXY")
    if exceptions != "*":
        exceptions = "127.0.0.1,localhost,::1" + (f",{exceptions}" if exceptions else "")
    return {**variables, "no_proxy": exceptions, "NO_PROXY": exceptions}


@cache
def lowest_priority() -> list[str]:
    """The prefix of a command that runs only on cores which nothing else wants."""
    idle = ["chrt", "--idle", "0"]
    return idle if succeeds(*idle, "true") else ["nice", "-n", "19"]


def stop(run: Run, reason: str) -> None:
    assert run.process
    run.reason = reason
    send(run.process.pid, signal.SIGTERM)
    if not run.ended.wait(STOP_SECONDS):
        send(run.process.pid, signal.SIGKILL)


def wait_for_group(group: int) -> None:
    """Gives the processes of a stopped stage time to clean up. Its shell ends before them."""
    deadline = time.monotonic() + STOP_SECONDS
    while send(group, 0) and time.monotonic() < deadline:
        time.sleep(0.05)


def send(group: int, number: int) -> bool:
    """Signals a process group. Returns whether it has processes."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)
        return True
    return False
