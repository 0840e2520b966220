"""The machines of a site: each has a worker of Celery, and workers in Python, Node and Go on one shared queue."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import zipfile
from collections import defaultdict
from pathlib import Path

from checks.clients.languages import DRIVERS, Call, Driver, install_go, install_typescript
from checks.nodes import ROOT, Cluster, Server, need_package, unavailable

TASKS = "celery.celery"
JOBS = "jobs"
TICKS = "ticks"  # the queue of a schedule
CONCURRENCY = 2
ATTEMPTS_MAX = 3  # few, so that a wrong blame makes a dead letter
PATIENCE_SECONDS = 180


class Packages:
    """The packages of a checkout or a release. Without a wheel, Python uses the package that it can import."""

    def __init__(self, folder: Path, wheel: Path | None, source: Path = ROOT) -> None:
        for package in ("celery", "channels", "msgpack", *(() if wheel else ("broky",))):
            need_package(package, package)
        folder.mkdir()
        paths = [str(DRIVERS), os.environ.get("PYTHONPATH", "")]
        if wheel:
            if not wheel.is_file():
                unavailable(f"{wheel} is missing", "run scripts/build-wheel")
            with zipfile.ZipFile(wheel) as archive:
                archive.extractall(folder / "python")
            paths.insert(0, str(folder / "python"))
        self.python_path = os.pathsep.join(filter(None, paths))
        self.commands = {"python": [sys.executable, "-B", str(DRIVERS / "shop.py")],
                         "node": install_typescript(folder / "node", source), "go": install_go(folder / "go", source)}


class Ledger:
    """The steps of tasks that drivers/shop_tasks.py has recorded."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.read_bytes = 0
        self.steps: defaultdict[str, dict[str, list[str]]] = defaultdict(dict)
        self.mutex = threading.Lock()
        path.touch()

    def __getitem__(self, step: str) -> dict[str, list[str]]:
        """For each task with this step, the machines at which it took place."""
        with self.mutex, self.path.open() as file:
            file.seek(self.read_bytes)
            for line in file.read().split("\n")[:-1]:
                self.read_bytes += len(line) + 1
                kind, task, machine = line.split()
                self.steps[kind].setdefault(task, []).append(machine)
            return dict(self.steps[step])


class Fleet:
    """All machines so far, also those that have ended. They reach the cluster at `servers`."""

    def __init__(self, cluster: Cluster, servers: list[str]) -> None:
        self.cluster = cluster
        self.servers = servers
        self.ledger = Ledger(cluster.folder / "ledger")
        self.machines: list[Machine] = []
        for queue in (JOBS, TICKS):
            cluster.create_group(queue, queue, max_attempts=str(ATTEMPTS_MAX), when_full="reject")

    def variables(self, name: str, packages: Packages) -> dict[str, str]:
        return {"HOST": name, "SERVERS": ",".join(self.servers), "LEDGER": str(self.ledger.path), "ATTEMPTS_MAX": str(ATTEMPTS_MAX),
                "PYTHONPATH": packages.python_path, "C_FORCE_ROOT": "1"}

    def check(self) -> None:
        """Fails when a task has failed, or a worker has ended by itself."""
        assert not self.ledger["failed"], f"healthy tasks have failed: {self.ledger['failed']}"
        for machine in self.machines:
            machine.check()

    def wait_until_empty(self) -> None:
        for queue in (TASKS, JOBS):
            self.cluster.wait_for_group(queue, f"{queue} is empty", backlog_messages=0, dead_messages=0, lost_messages=0)


class Program:
    """A driver whose calls use the same keys in every language."""

    def __init__(self, fleet: Fleet, machine: str, packages: Packages, language: str) -> None:
        self.name = f"{machine}-{language}"
        self.settings = {"name": self.name, "servers": fleet.servers}
        self.driver = Driver(fleet.cluster, self.name, packages.commands[language], **fleet.variables(machine, packages))
        self.process = self.driver.process

    def __call__(self, call: str, key: str, payload: str = "", /, **options: object) -> Call:
        return self.driver.start(call, key, self.settings, payload=payload, options=options)


class Machine:
    """One worker of each kind. That of Celery forks, and reads the default queue and `queues`."""

    def __init__(self, fleet: Fleet, name: str, packages: Packages, *queues: str) -> None:
        self.name = name
        self.cluster = fleet.cluster
        command = [sys.executable, "-B", "-m", "celery", "--app", "shop_tasks", "worker", "--hostname", f"{name}@localhost",
                   "--pool", "prefork", "--concurrency", str(CONCURRENCY), "--queues", ",".join(("celery", *queues))]
        self.celery = Server(fleet.cluster, f"{name}-celery", command, lambda: name in fleet.ledger["ready"])
        self.celery.start(env=fleet.variables(name, packages), cwd=fleet.cluster.folder)
        self.programs = [Program(fleet, name, packages, language) for language in packages.commands]
        self.python = self.programs[0]
        self.workers = [program("work", JOBS, concurrency=CONCURRENCY) for program in self.programs]
        self.tickers = [program("work", TICKS, concurrency=1) for program in self.programs]
        self.is_killed = False
        fleet.machines.append(self)
        self.celery.wait_until_ready(PATIENCE_SECONDS)
        # A program sets its schedules at each start.
        outcome = self.programs[-1]("enqueue", TICKS, "sleep 10", name="tick", cron="*/2 * * * * *", zone="Europe/Berlin").result()
        assert outcome == ("added" if len(fleet.machines) == 1 else "ignored"), f"the schedule of {name} is {outcome}"

    def check(self) -> None:
        for worker in (*self.workers, *self.tickers) if self.celery.is_wanted else ():
            assert worker.driver.process.poll() is None and not worker.ended.is_set(), f"{worker.what} has ended: {worker.events['failure']}"
            assert not worker.events["gap"], f"{worker.what} has a gap: {worker.events['gap']}"

    def pids(self) -> list[int]:
        pool = subprocess.check_output(["pgrep", "--parent", str(self.celery.process.pid)])
        return [self.celery.process.pid, *map(int, pool.split()), *(program.process.pid for program in self.programs)]

    def stop(self) -> None:
        self.celery.process.terminate()
        for worker in (*self.workers, *self.tickers):
            worker.stop()
        self.celery.wait_for_end(PATIENCE_SECONDS)
        self.retire()

    def kill(self) -> None:
        """On Linux, the pool of Celery dies with its parent."""
        self.is_killed = True
        self.celery.kill()
        self.retire()

    def retire(self) -> None:
        # The next start of the cluster must not start this worker.
        self.cluster.servers.remove(self.celery)
        for program in self.programs:
            program.process.kill()
            program.process.wait()
