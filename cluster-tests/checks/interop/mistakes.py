"""Checks that `broky chaos` exposes wrong programs, and passes the correct one.

    scripts/check mistakes [--binary target/release/broky] [--seeds 10] [--seconds 60] [--shop-seconds 30] [PART ...]

Each program runs with the default faults. Only the parts about gaps and crashes choose theirs. Needs the Python package grpcio-tools.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from checks.clients.languages import DRIVERS
from checks.interop.programs import prepare_python
from checks.nodes import Processes
from checks.script import ROOT, choose, need_package, new_parser, side_by_side

MISTAKES = ("no-retry-key", "no-reconnect", "no-token", "one-address", "no-deadline")
SHOP_MISTAKES = ("no-wait", "key-in-retry", "timeout-is-success", "charges-twice")
EXPOSED = 3  # the program's exit code
NOT_IN_TIME = 75
# The runs mostly wait.
RUNS = ThreadPoolExecutor(5)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--seconds", type=int, default=60, help="of a program that meets no problem")
    parser.add_argument("--shop-seconds", type=int, default=30, help="for which a wrong shop sells, unless it is exposed earlier")
    parser.add_argument("only", nargs="*", metavar="PART")
    options = parser.parse_args()
    need_package("grpcio-tools", "grpc_tools")
    with Processes() as owner:
        shutil.copytree(ROOT / "proto/broky/pubsub/v1", owner.folder, dirs_exist_ok=True)
        shutil.copy(DRIVERS / "mistakes.py", owner.folder)
        shutil.copy(DRIVERS / "shop.py", owner.folder)
        prepare_python(owner.folder)
        check = partial(check_runs, owner, options.binary, "mistakes.py")
        shop = partial(check_runs, owner, options.binary, "shop.py", options.seeds)
        parts = {mistake: partial(check, options.seeds, EXPOSED, mistake, options.seconds) for mistake in MISTAKES}
        parts["correct"] = partial(check, options.seeds, 0, "none", options.seconds)
        parts["ignores-gaps"] = partial(check, options.seeds, EXPOSED, "ignores-gaps", options.seconds, "--faults", "gap")
        parts["heeds-gaps"] = partial(check, 1, 0, "heeds-gaps", 10, "--faults", "gap")
        parts["slow"] = partial(check, 1, NOT_IN_TIME, "none", 15, "--faults", "hang", "--hold", "1m", "--max-wait", "4s")
        parts |= {mistake: partial(shop, EXPOSED, mistake, options.shop_seconds) for mistake in SHOP_MISTAKES}
        parts["acks-first"] = partial(shop, EXPOSED, "acks-first", 30, "--faults", "crash")
        parts["correct-shop"] = partial(shop, 0, "none", 30)
        parts["crashed-shop"] = partial(shop, 0, "none", 30, "--faults", "crash,lose,refuse,repeat")
        assert side_by_side(choose(dict(parts), options.only)), "a part has failed"


def check_runs(owner: Processes, binary: str, driver: str, seeds: int, code: int, mistake: str, seconds: int, *flags: str) -> str:
    def run(seed: int) -> Any:
        name = "_".join([driver, mistake, str(seed), *flags])
        with (owner.folder / f"{name}.log").open("wb") as log:
            command = [binary, "chaos", "--seed", str(seed), "--json", f"{name}.json", *flags]
            program = [sys.executable, driver, mistake, str(seconds), name]
            owner.spawn([*command, "--", *program], cwd=owner.folder, stdin=subprocess.DEVNULL, stderr=log).wait()
        return json.loads((owner.folder / f"{name}.json").read_text())

    reports = list(RUNS.map(run, range(1, seeds + 1)))
    others = [f"seed {it['seed']}: {it['verdict']}" for it in reports if it["exit_code"] != code or not (it["faults"] or it["calls"]["hits"])]
    assert len(others) <= (seeds // 10 if code else 0), f"expected the exit code {code}, but {others}"
    assert code != NOT_IN_TIME or "--max-wait" in reports[0]["verdict"], reports[0]["verdict"]
    silence = max(it["command"]["longest_silence_ms"] for it in reports) / 1000
    return f"exit code {code} for {seeds - len(others)} of {seeds} seeds; the longest silence is {silence:.1f} s"
