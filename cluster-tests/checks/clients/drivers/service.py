"""Runs and judges a service from the manual's gRPC programs: service.py FOLDER PROGRAMS.

In each language, a requester passes its replies to a program that enqueues them for later, and that keeps a schedule. Three
responders and three workers do the work. The command sends lines until the file `enough` appears in FOLDER. All output stays in
files there, so the command can start again after a crash.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

FOLDER, PROGRAMS = Path(sys.argv[1]), json.loads(sys.argv[2])
LIFE = os.getpid()
PATIENCE_SECONDS = 180
WORKERS = 3
processes: list[subprocess.Popen[bytes]] = []


def start(command: list[str], queue: str, output: str, **options: Any) -> subprocess.Popen[bytes]:
    with (FOLDER / output).open("ab") as file, (FOLDER / f"{output}.err").open("ab") as log:
        words = [queue if it == "NAME" else it for it in command]
        processes.append(subprocess.Popen(words, **{"stdout": file, "stderr": log, **options}))
    return processes[-1]


def lines_of(pattern: str) -> list[str]:
    return [line for file in FOLDER.glob(pattern) for line in file.read_text().split("\n")[:-1]]


def wait_for(what: str, condition: Callable[[], object], step: Callable[[], object] = lambda: None) -> None:
    end = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < end, f"no {what}"
        assert not any(process.poll() for process in processes), [process.args for process in processes if process.poll()]
        step()
        time.sleep(0.1)


class Service:
    """The programs of one language."""

    def __init__(self, name: str, commands: dict[str, list[str]]) -> None:
        self.name = name
        self.commands = commands
        self.sent = 0
        self.input: IO[bytes] | None = None
        for worker in range(WORKERS):
            start(commands["work"], name, f"{name}-{LIFE}-{worker}.work")
            start(commands["respond"], name, f"{name}-{LIFE}-{worker}.respond")

    def has_responder(self) -> bool:
        done = subprocess.run(self.commands["request"], input=b"tea\n", capture_output=True, check=False)
        assert done.stdout == b"TEA\n" or b"NO_RESPONDER" in done.stderr, done
        return done.stdout == b"TEA\n"

    def begin(self) -> None:
        requester = start(self.commands["request"], self.name, f"{self.name}.request", stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self.input = requester.stdin
        self.enqueuer = start(self.commands["later"], self.name, f"{self.name}-{LIFE}.later", stdin=requester.stdout)

    def enqueued(self) -> list[str]:
        return lines_of(f"{self.name}-{LIFE}.later")

    def send(self) -> None:
        """Stays a few lines ahead, so that a fault meets calls in flight."""
        assert self.input
        if self.sent < len(self.enqueued()) + 5:
            self.input.write(f"line-{LIFE}-{self.sent}\n".encode())
            self.sent += 1

    def runs(self) -> list[str]:
        return lines_of(f"{self.name}-*.work")

    def judge(self) -> str:
        assert self.input
        reports = self.runs().count("report")
        wait_for(f"further run of the schedule in {self.name}", lambda: self.runs().count("report") > reports)
        self.input.close()
        wait_for(f"end of the lines in {self.name}", lambda: self.enqueuer.poll() == 0)
        assert self.enqueued() == [f"LINE-{LIFE}-{number} ADDED" for number in range(self.sent)], f"{self.name} has a wrong reply or outcome"
        confirmed = {line.split()[0] for line in lines_of(f"{self.name}-*.later")}
        wait_for(f"run of each job in {self.name}", lambda: confirmed <= set(self.runs()))
        repeats = sum(line in confirmed for line in self.runs()) - len(confirmed)
        return f"{self.name}: {len(confirmed)} replies and jobs, {repeats} repeats"


def main() -> None:
    services = [Service(name, commands) for name, commands in PROGRAMS.items()]
    for service in services:
        wait_for(f"responder in {service.name}", service.has_responder)
        service.begin()

    def send() -> None:
        for service in services:
            service.send()

    wait_for("first job", lambda: all(f"LINE-{LIFE}-0" in service.runs() for service in services), send)
    print("service: all programs work", file=sys.stderr, flush=True)
    while not (FOLDER / "enough").exists():
        send()
        time.sleep(0.1)
    print("; ".join(service.judge() for service in services))


if __name__ == "__main__":
    try:
        main()
    finally:
        for process in processes:
            process.kill()
