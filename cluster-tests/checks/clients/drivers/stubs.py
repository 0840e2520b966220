"""A command for `broky chaos` that runs and judges the programs of several languages: stubs.py BROKY FOLDER PROGRAMS.

It pushes until the file `enough` appears in FOLDER. The workers' lines stay in files there, so the command can start again after a crash.
"""

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

BROKY, FOLDER, PROGRAMS = sys.argv[1], Path(sys.argv[2]), json.loads(sys.argv[3])
LIFE = os.getpid()
LINES_AT_ONCE = 3
PATIENCE_SECONDS = 180
WORKERS = 3
processes: list[subprocess.Popen[bytes]] = []


def start(command: list[str], group: str, output: str, **options: Any) -> subprocess.Popen[bytes]:
    with (FOLDER / output).open("ab") as file, (FOLDER / f"{output}.err").open("ab") as log:
        processes.append(subprocess.Popen([group if it == "NAME" else it for it in command], stdout=file, stderr=log, **options))
    return processes[-1]


def lines_of(pattern: str) -> list[str]:
    return [line for file in FOLDER.glob(pattern) for line in file.read_text().split("\n")[:-1]]


def wait_for(what: str, condition: Callable[[], object], step: Callable[[], None] = lambda: None) -> None:
    end = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < end, f"no {what}"
        assert all(process.poll() is None for process in processes), [process.args for process in processes if process.poll() is not None]
        step()
        time.sleep(0.3)


def numbers_of(lines: list[str]) -> dict[str, list[int]]:
    """The numbers of each pusher."""
    numbers = defaultdict(list)
    for line in lines:
        if line.startswith("line "):
            numbers[line.split()[1]].append(int(line.split()[2]))
    return numbers


def main() -> None:
    pushers = {}
    for name, commands in PROGRAMS.items():
        create = [BROKY, "groups", "create", name, "orders.*", "--from", "earliest", "--ack-deadline", "15s"]
        wait_for(f"group {name}", lambda: subprocess.run(create, capture_output=True, check=False).returncode == 0)  # noqa: B023
        pushers[f"{name}-{LIFE}"] = start(commands["push"], name, f"{name}.push", stdin=subprocess.PIPE, bufsize=0)
        start(commands["sub"], name, f"{name}-{LIFE}.sub")
        for worker in range(WORKERS):
            start(commands["work"], name, f"{name}-{LIFE}-{worker}.work")
    pushed = 0

    def push() -> None:
        nonlocal pushed
        for name, pusher in pushers.items():
            assert pusher.stdin
            pusher.stdin.write("".join(f"line {name} {pushed + at}\n" for at in range(LINES_AT_ONCE)).encode())
        pushed += LINES_AT_ONCE

    outputs = [*FOLDER.glob(f"*-{LIFE}.sub"), *FOLDER.glob(f"*-{LIFE}-?.work")]
    wait_for("line at each reader and worker", lambda: all(file.stat().st_size for file in outputs), push)
    print("stubs: all programs work", file=sys.stderr, flush=True)
    while not (FOLDER / "enough").exists():
        push()
        time.sleep(0.3)
    repeated = 0
    for name in PROGRAMS:
        repeated += judge(name, list(pushers), pushed)
    print(f"each reader has {pushed} lines of each language; {repeated} jobs ran twice")


def judge(name: str, pushers: list[str], pushed: int) -> int:
    """Checks the reader and the workers of one language. Returns the number of repeated jobs."""
    def read() -> list[str]:
        return lines_of(f"{name}-{LIFE}.sub")

    def has_gap() -> bool:
        return any("reason" in line for line in read())

    wait_for(f"last line in {name}", lambda: all(pushed - 1 in numbers_of(read())[pusher] for pusher in pushers) or has_gap())
    seen = read()
    for pusher, numbers in numbers_of(seen).items():
        assert numbers == sorted(set(numbers)), f"{name} has read the lines of {pusher} twice or out of order"
        assert has_gap() or numbers[-1] - numbers[0] + 1 == len(numbers) and (numbers[0] == 0 or pusher not in pushers), \
            f"{name} has missed lines of {pusher}"
    wanted = {line for line in seen if line.startswith("line ")}
    wait_for(f"run of each job in {name}", lambda: wanted <= set(lines_of(f"{name}-*.work")))
    done = lines_of(f"{name}-*.work")
    return len(done) - len(set(done))


if __name__ == "__main__":
    try:
        main()
    finally:
        for process in processes:
            process.kill()
