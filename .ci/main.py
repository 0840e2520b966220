"""Runs the checks of broky, as named stages in three levels.

    .ci/run              the gate: everything that must hold before a change lands
    .ci/run --quick      format, lint, and the tests of what changed
    .ci/run --long       the gate, and the checks for a release
    .ci/run STAGE...     only these stages, and the builds that they need

Needs no input, and installs its tools in target/tools or, as root, with apt-get. All stages run, also after a failure. When this
machine cannot run a stage, a level lists it as skipped, and a call that names it fails. Logs are in target/ci.
Exit code: 0 passed, 1 a stage failed, 2 wrong usage, 69 Rust or Python is missing or too old.
"""

from __future__ import annotations

import argparse
import difflib
import os
import random
import signal
import sys
import time

from schedule import Outcome, Schedule
from stages import LEVELS, STAGES, Stage
from tools import ROOT, ToolError, check_machine


def main() -> int:
    options = read_options()
    if options.list:
        print_list()
        return 0
    os.chdir(ROOT)
    try:
        check_machine()
    except ToolError as error:
        print(f".ci/run: {error}", file=sys.stderr)
        return 69
    wanted = [STAGES[name] for name in options.stages] or [each for each in STAGES.values() if options.level in each.levels]
    seed = str(options.seed)
    schedule = Schedule(wanted, {"SEED": seed, "SINCE": options.since}, bool(options.stages))
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: schedule.interrupt(received))
    begun = time.monotonic()
    schedule.run()
    print_table(schedule, seed, time.monotonic() - begun)
    if schedule.signal:
        return 128 + schedule.signal
    return int(any(run.outcome not in (Outcome.PASSED, Outcome.SKIPPED) for run in schedule.runs.values()))


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(".ci/run", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stages", nargs="*", metavar="STAGE")
    parser.add_argument("--list", action="store_true", help="name the stages and their levels")
    levels = parser.add_mutually_exclusive_group()
    for level in ("quick", "long"):
        levels.add_argument(f"--{level}", dest="level", action="store_const", const=level, default="gate", help=LEVELS[level])
    parser.add_argument("--since", metavar="COMMIT", default="",
                        help="what --quick compares with; default: HEAD, or its parent when all is committed")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 31), metavar="N",
                        help="of the long stages: property tests, fuzzing, simulator and chaos; default: a new one")
    options = parser.parse_args()
    for name in options.stages:
        if name not in STAGES:
            similar = "".join(f" Did you mean {other}?" for other in difflib.get_close_matches(name, STAGES, 1))
            parser.exit(2, f".ci/run: there is no stage {name!r}; --list names them.{similar}\n")
    if options.stages and options.level != "gate":
        parser.exit(2, f".ci/run: --{options.level} selects the stages itself; give either a level or stages\n")
    if not 0 <= options.seed < 1 << 32:
        parser.exit(2, f".ci/run: --seed {options.seed} is out of range; give a number from 0 to {(1 << 32) - 1}\n")
    return options


def print_list() -> None:
    def levels(stage: Stage) -> str:
        return " ".join(stage.levels) or "on demand"

    print(f"{'stage':20}{'levels':17}what it does")
    for stage in sorted(STAGES.values(), key=lambda it: [level not in it.levels for level in LEVELS]):
        print(f"{stage.name:20}{levels(stage):17}{stage.about}")


def print_table(schedule: Schedule, seed: str, seconds: float) -> None:
    runs = sorted(schedule.runs.values(), key=lambda run: run.begun)
    print(f"\n{'stage':20}{'result':10}{'start':>7}{'time':>7}{'CPU':>7}")
    for run in runs:
        assert run.outcome
        times = f"{run.begun:6.0f}s{run.seconds:6.0f}s{run.cpu_seconds:6.0f}s"
        print(f"{run.stage.name:20}{run.outcome.value:10}{times}  {run.reason}".rstrip())
    counts = {outcome: sum(run.outcome is outcome for run in runs) for outcome in Outcome}
    print(", ".join(f"{count} {outcome.value}" for outcome, count in counts.items() if count), f"in {seconds:.0f} s")
    for run in runs:
        if run.outcome is Outcome.FAILED:
            print(f"to repeat: .ci/run {run.stage.name} --seed {seed}")


if __name__ == "__main__":
    sys.exit(main())
