"""The frame of a check: its flags, the programs and packages that it needs, and its parts."""

from __future__ import annotations

import argparse
import importlib.machinery
import importlib.util
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).resolve().parents[2]
RELEASES = [line.split()[0] for line in (ROOT / "scripts/releases.txt").read_text().splitlines()]  # the oldest first
SCRIPT = Path(sys.argv[0]).name
EX_UNAVAILABLE = 69


def unavailable(cause: str, cure: str) -> NoReturn:
    """Ends a script that cannot run on this machine."""
    print(f"{SCRIPT}: {cause}: {cure}", file=sys.stderr)
    sys.exit(EX_UNAVAILABLE)


def need_binary(path: str, command: str = "cargo build --release") -> str:
    """The absolute path of a program that this command builds."""
    if not (os.path.isfile(path) and os.access(path, os.X_OK)):
        unavailable(f"the program {path} is missing", f"run {command}")
    return os.path.abspath(path)


def need_tool(name: str, package: str | None = None) -> str:
    """The path of an installed program. Debian keeps some servers outside a user's PATH."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    return path or unavailable(f"the program {name} is missing", f"install Debian's package {package or name}")


def need_package(package: str, module: str) -> None:
    if not importlib.util.find_spec(module):
        unavailable(f"the Python package {package} is missing", f"run .ci/run {SCRIPT}")


def import_from(folder: Path, name: str) -> None:
    """Loads a module that the check has generated or unpacked. Later imports of the name get this module."""
    spec = importlib.machinery.PathFinder.find_spec(name, [str(folder)])
    assert spec and spec.loader, f"{folder} has no module {name}"
    sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[name])


def released_source(version: str) -> Path:
    """The folder with the source of a release."""
    done = subprocess.run([ROOT / "scripts/build-released", version, "--source"], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(done.returncode)
    return ROOT / done.stdout.strip()


def new_parser(description: str | None) -> argparse.ArgumentParser:
    """The parser of a check, with `--binary`. From now on, SIGTERM also ends the processes of the check."""
    exit_on_sigterm()
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=need_binary, default=str(ROOT / "target/release/broky"))
    return parser


def exit_on_sigterm() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


def run_part(name: str, part: Callable[[], str]) -> bool:
    """Runs one part of a check, and prints its outcome. Returns whether it has passed."""
    begun = time.monotonic()
    try:
        outcome = f"ok      {name}: {part()} ({time.monotonic() - begun:.0f} s)\n"
    except Exception as error:  # noqa: BLE001 - the result reports it
        outcome = f"FAILED  {name}: {error!s}\n{''.join(traceback.format_tb(error.__traceback__)[1:])}"
    print(outcome, end="", flush=True)
    return outcome.startswith("ok")


def side_by_side(parts: Mapping[str, Callable[[], str]]) -> bool:
    """Runs the parts of a check at the same time, and prints the outcome of each. Returns whether all have passed."""
    passed: list[str] = []

    def run(name: str) -> None:
        if run_part(name, parts[name]):
            passed.append(name)

    # Daemon threads do not delay the end of an interrupted script.
    threads = [threading.Thread(target=run, args=(name,), daemon=True) for name in parts]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return len(passed) == len(parts)
