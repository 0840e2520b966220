"""Runs the manual's gRPC programs in Python, Go and Java under `broky chaos`, until they have met each fault.

    scripts/check stubs [--binary target/release/broky] [--seed 1] [--max-wait 15s] [PART ...]

Each language has a pusher of batches, a reader, and three workers of one group. Each reader must get each line once and in order, and
each group must run each line. Only a gap excuses a missing line. Needs the same tools as `scripts/check feeds`.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from checks.clients.languages import DRIVERS
from checks.interop.programs import Commands, prepare_all
from checks.nodes import Processes
from checks.script import choose, in_turn, need_package, new_parser

FAULTS = {"default": ("kill", "pause", "cut", "restart", "drop", "block", "hang"), "chosen": ("gap", "crash")}
CALL_FAULTS = ("lose", "refuse", "repeat")


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--seed", default="1")
    parser.add_argument("--max-wait", help="the limit for the silence of a connection, and for the waits of broky's own load")
    parser.add_argument("only", nargs="*", metavar="PART")
    options = parser.parse_args()
    need_package("grpcio-tools", "grpc_tools")
    with tempfile.TemporaryDirectory() as root:
        folder = Path(root) / "src/feed"
        programs = prepare_all(folder)
        in_turn(choose({name: partial(check_run, options, folder, programs, faults) for name, faults in FAULTS.items()}, options.only))


def check_run(options: argparse.Namespace, folder: Path, programs: dict[str, Commands], faults: tuple[str, ...]) -> str:
    with Processes() as owner:
        flags = ["--seed", options.seed, *(["--max-wait", options.max_wait] if options.max_wait else [])]
        driver = [sys.executable, str(DRIVERS / "stubs.py"), options.binary, str(owner.folder), json.dumps(programs)]
        return meet_each_fault(owner, [options.binary, "chaos", *flags], faults, driver, folder)


def meet_each_fault(owner: Processes, chaos_command: list[str], faults: tuple[str, ...], driver: list[str], folder: Path) -> str:
    """Runs a driver until it has met these faults and those of calls. It prints "all programs work", and ends at the file `enough`."""
    log = owner.folder / "chaos.log"
    with log.open("wb") as file:
        chaos = owner.spawn([*chaos_command, "--faults", ",".join(faults + CALL_FAULTS), "--", *driver], cwd=folder,
                            stdin=subprocess.DEVNULL, stderr=file, stdout=subprocess.PIPE)

    def has_met_all() -> bool:
        text = log.read_text()
        assert chaos.poll() is None, f"broky chaos has ended with {chaos.returncode}"
        working = text.partition("all programs work")[2]
        healed = {kind for number, kind in re.findall(r"fault (\d+): (\w+)", working) if f"fault {number} is healed" in text}
        has_begun_all = all(f": {kind} " in text for kind in faults) and all(f" {kind} hits" in text for kind in CALL_FAULTS)
        return healed >= set(faults) - {"block"} and has_begun_all

    owner.wait_for("each fault", has_met_all, 540)
    (owner.folder / "enough").touch()
    report = chaos.communicate(timeout=300)[0].decode().strip()
    assert chaos.returncode == 0, f"broky chaos has ended with {chaos.returncode}"
    return f"{report}; {log.read_text().splitlines()[-1].strip()}"
