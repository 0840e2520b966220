"""The frame of a check: its flags, the programs and packages that it needs, and its parts.

A part is a function that returns a line about its outcome, or fails. After a failed part, `scripts/check` exits with 1.
"""

from __future__ import annotations

import argparse
import importlib.machinery
import importlib.util
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).resolve().parents[2]
RELEASES = [line.split()[0] for line in (ROOT / "scripts/releases.txt").read_text().splitlines()]  # the oldest first
SCRIPT = Path(sys.argv[0]).name
EX_UNAVAILABLE = 69
NOT_PASSED: list[str] = []  # the parts that run or have failed

Parts = dict[str, Callable[[], str]]


def plain_parser(description: str | None) -> argparse.ArgumentParser:
    """The parser of a check. From now on, SIGTERM also ends the processes of the check."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    return argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)


def new_parser(description: str | None) -> argparse.ArgumentParser:
    """A `plain_parser` with `--binary`."""
    parser = plain_parser(description)
    parser.add_argument("--binary", type=need_binary, default=str(ROOT / "target/release/broky"))
    return parser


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
        unavailable(f"the Python package {package} is missing", "install it, or run the stage of .ci/run that uses this script")


def need_wheel(path: str) -> Path:
    return Path(path) if os.path.isfile(path) else unavailable(f"{path} is missing", "run scripts/build-wheel")


def unpack_wheel(wheel: str | Path, folder: Path) -> str:
    """Returns the value of PYTHONPATH that selects the package."""
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)
    return str(folder)


def allow_files(needed: int = 0) -> None:
    """Raises the limit of open files to its maximum, for this process and its later children."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert hard >= needed, f"the limit of open files is {hard}; this needs {needed}"
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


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


def code_blocks(page: str, language: str) -> list[str]:
    """The fenced blocks of a language in a Markdown page of this checkout."""
    return re.findall(rf"^```{language}\n(.*?)^```$", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)


def parts_of(functions: Iterable[Callable[..., str]], *arguments: object) -> Parts:
    """A part for each function, with the function's name. Each gets these arguments."""
    return {function.__name__: partial(function, *arguments) for function in functions}


def choose(parts: Parts, names: Sequence[str]) -> Parts:
    """The parts with these names. Without a name, all parts."""
    for name in names:
        if name not in parts:
            print(f"{SCRIPT}: there is no part {name}; there are {', '.join(parts)}", file=sys.stderr)
            sys.exit(2)
    return {name: parts[name] for name in names or parts}


def run_part(name: str, part: Callable[[], str]) -> bool:
    """Runs one part of a check, and prints its outcome. Returns whether it has passed."""
    begun = time.monotonic()
    NOT_PASSED.append(name)
    try:
        outcome = f"ok      {name}: {part()} ({time.monotonic() - begun:.0f} s)\n"
        NOT_PASSED.remove(name)
    except Exception as error:  # noqa: BLE001 - the result reports it
        outcome = f"FAILED  {name}: {error!s}\n{''.join(traceback.format_tb(error.__traceback__)[1:])}"
    print(outcome, end="", flush=True)
    return outcome.startswith("ok")


def in_turn(parts: Parts) -> None:
    for name, part in parts.items():
        run_part(name, part)


def two_at_a_time(parts: Parts) -> None:
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run_part, parts, parts.values()))


def side_by_side(parts: Mapping[str, Callable[[], str]]) -> bool:
    """Runs all parts at the same time. Returns whether all have passed."""
    # Daemon threads do not delay the end of an interrupted script.
    threads = [threading.Thread(target=run_part, args=item, daemon=True) for item in parts.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return parts.keys().isdisjoint(NOT_PASSED)


@contextmanager
def beside(task: Callable[[threading.Event], None]) -> Iterator[None]:
    """Runs a task in a thread. Leaving the context sets the task's event, waits for its end, and raises its error."""
    end = threading.Event()
    outcome: Future[None] = Future()

    def run() -> None:
        try:
            task(end)
            outcome.set_result(None)
        except Exception as error:  # noqa: BLE001 - the caller raises it
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()  # unlike an executor, it does not delay the end of an interrupted script
    try:
        yield
    finally:
        end.set()
    outcome.result(240)
