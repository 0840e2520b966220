"""A month of a site in half an hour: Celery, Channels, a schedule, and workers in Python, Node and Go, on three small nodes.

    scripts/check month [--binary target/release/broky] [--wheel FILE] [--minutes 30]

Each day stores results of at least half a node's memory, and most days have an event. A slow host makes the days longer.
No accepted work may be lost, no job may be dead, and no task with an early acknowledgement may run twice without a crash.
Memory, members and values must stay level. The check needs celery, channels, msgpack, go, node and npm.
"""

from __future__ import annotations

import resource
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

from checks.clients.fleet import JOBS, PATIENCE_SECONDS, TASKS, TICKS, Fleet, Machine, Packages, Program
from checks.clients.fleet_load import Load
from checks.clients.resets import Relays
from checks.nodes import Cluster, Processes, get
from checks.script import new_parser, run_part

MIB = 1 << 20
MEMORY = 64 * MIB
RESIDENT_MAX = MEMORY + 150 * MIB  # the margin for containers in docs/sizing.md
RESULT_BYTES = 256 * 1024
STEPS_PER_DAY = 50
DAYS_MIN = 8
FILLING_DAYS = 2
RESET_SECONDS = 5
STOP_SHARE = 1 / 6  # of the whole time
GROWTH_MAX = 1.2
# By how much each figure may grow beyond that factor. The queues of a replaced worker and the groups of Channels end only after minutes.
SLACK = {"node MiB": 16, "workers MiB": 32, "site MiB": 16, "values MiB": 2, "results": 100, "other values": 30, "groups": 9,
         "members": 2, "connections": 12, "subscriptions": 12}


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel", type=Path, help="the Python package (default: the one that Python can import)")
    parser.add_argument("--minutes", type=float, default=30, help="a shorter run has fewer days, but each kind of event")
    options = parser.parse_args()
    if options.minutes < 1:
        parser.error("--minutes is at least 1")
    with Processes() as owner:
        packages = Packages(owner.folder / "packages", options.wheel)
        passed = run_part("month", partial(check_month, options.binary, packages, options.minutes))
    sys.exit(0 if passed else 1)


def check_month(binary: str, packages: Packages, minutes: float) -> str:
    cluster = Cluster(binary, "--workers", "4", "--memory", f"{MEMORY // MIB}MiB", "--save-on-stop", has_data=True)
    relays = Relays(cluster)
    with cluster:
        month = Month(cluster, relays, packages, minutes)
        print("day", "event".ljust(12), "seconds", *SLACK, sep="  ", flush=True)
        for day, event in enumerate(month.calendar(), 1):
            month.spend_day(day, event)
        outcome = f"{month.load.finish()}; {month.check_repeats()}; {month.check_values()}; {month.check_levels()}"
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return f"{outcome}; {sum(it.ru_utime + it.ru_stime for it in usages):.0f} CPU seconds"


class Month:
    """Deploys replace one of two machines. The other one and the site run all month, so that a leak in them shows."""

    def __init__(self, cluster: Cluster, relays: Relays, packages: Packages, minutes: float) -> None:
        self.cluster = cluster
        self.relays = relays
        self.packages = packages
        self.days = max(DAYS_MIN, round(minutes))
        self.stop_seconds = 60 * minutes * STOP_SHARE
        self.day_seconds = (60 * minutes - self.stop_seconds) / self.days
        self.figures: list[dict[str, int]] = []  # by day
        self.crash_repeats: set[str] = set()  # tasks that ran again after the kill of a node
        cluster.push(b"kept\n", "setting", "--retain")
        self.fleet = Fleet(cluster, relays.addresses)
        self.site = Program(self.fleet, "site", packages, "python")
        self.steady = Machine(self.fleet, "steady", packages)
        self.deployed = self.start_machine()
        self.load = Load(self.fleet, [self.site], [self.site, self.steady.python], RESULT_BYTES, self.day_seconds / STEPS_PER_DAY)

    def calendar(self) -> list[Callable[[], None]]:
        """The stop comes late, because new processes of the nodes would hide a leak."""
        usual = (self.calm, self.reset, self.deploy, self.reset_all)
        events = [usual[day % len(usual)] for day in range(self.days)]
        events[self.days // 2] = self.kill_node
        events[self.days * 2 // 3] = self.kill_worker
        events[-2:] = [self.planned_stop, self.deploy]
        return events

    def spend_day(self, day: int, event: Callable[[], None]) -> None:
        morning = time.monotonic()
        evening = morning + self.day_seconds + (self.stop_seconds if event == self.planned_stop else 0)
        wanted_bytes = self.load.stored_bytes() + MEMORY // 2
        repeats = self.repeats()
        self.load.occupy(self.steady if event == self.reset else self.deployed)
        event()
        self.load.wait_for_progress()
        self.load.visit(self.deployed.python, self.site)
        time.sleep(max(0, evening - time.monotonic()))
        while self.load.stored_bytes() < wanted_bytes:
            self.wait_for_result()
        if event == self.kill_node:
            self.crash_repeats = self.repeats() - repeats
        self.check_queues()
        self.figures.append(self.measure())
        columns = (str(self.figures[-1][name]).rjust(len(name)) for name in SLACK)
        print(f"{day:3}", event.__name__.replace("_", " ").ljust(12), f"{time.monotonic() - morning:7.0f}", *columns, sep="  ", flush=True)
        self.check_repeats()

    def wait_for_result(self) -> None:
        before = self.load.stored_bytes()
        self.load.wait_for("a worker stores a result", lambda: self.load.stored_bytes() > before)

    def start_machine(self) -> Machine:
        return Machine(self.fleet, f"deploy{len(self.fleet.machines)}", self.packages)

    def calm(self) -> None:
        pass

    def deploy(self) -> None:
        self.deployed.stop()
        self.deployed = self.start_machine()

    def reset(self) -> None:
        self.relays.reset(self.steady.pids(), RESET_SECONDS)

    def reset_all(self) -> None:
        self.relays.reset([self.site.process.pid, *self.steady.pids(), *self.deployed.pids()], RESET_SECONDS)

    def kill_node(self) -> None:
        self.cluster.wait_for_group(TASKS, "the tasks have a coordinator", is_running=True)
        coordinator = self.cluster.group(TASKS).get("node", "n1")
        node = next(node for node in self.cluster.nodes if node.name == coordinator)
        self.cluster.wait_until_may_stop(node, PATIENCE_SECONDS)
        node.kill()
        self.load.wait_for_progress()
        self.cluster.start(PATIENCE_SECONDS)

    def kill_worker(self) -> None:
        self.deployed.kill()
        self.deployed = self.start_machine()

    def planned_stop(self) -> None:
        for node in self.cluster.nodes:
            node.process.terminate()
        for node in self.cluster.nodes:
            node.wait_for_end()
        time.sleep(self.stop_seconds)
        self.cluster.start(PATIENCE_SECONDS)

    def check_queues(self) -> None:
        """Each living worker is one member, and no job is dead."""

        def has_members(queue: str, count: int) -> bool:
            report = self.cluster.group(queue)
            assert not any(map(report.get, ("dead_messages", "dead_letters", "lost_messages"))), f"jobs are dead or lost: {report}"
            return len(report.get("members", ())) == count

        for queue, each in ((TASKS, 1), (JOBS, len(self.steady.workers)), (TICKS, len(self.steady.tickers))):
            self.load.wait_for(f"{queue} has {2 * each} members", partial(has_members, queue, 2 * each))
        self.cluster.wait_for_group(TICKS, "the schedule has one job", backlog_messages=1)

    def measure(self) -> dict[str, int]:
        nodes = self.cluster.nodes
        for node in nodes:
            peak = node.memory_bytes("VmHWM")
            assert peak <= RESIDENT_MAX, f"{node.name} has used {peak // MIB} MiB"
        keys = set(self.cluster.output("sub", "*", "--from", "latest", "--until-end", "--quiet", "--format", r"%k\n").splitlines())
        results = sum("celery-task-meta-" in key for key in keys)
        groups = nodes[0].report("/groups")["groups"]
        return {
            "node MiB": max(node.memory_bytes() for node in nodes) // MIB,
            "workers MiB": sum(map(resident_bytes, self.steady.pids())) // MIB,
            "site MiB": resident_bytes(self.site.process.pid) // MIB,
            "values MiB": round(max(node.metric("broky_retained_bytes") + node.metric("broky_evictable_bytes") for node in nodes) / MIB),
            "results": results,
            "other values": sum("/ended/" not in key for key in keys) - results,  # the pages of ended tasks fill up slowly
            "groups": len(groups),
            "members": sum(len(group["members"]) for group in groups),
            "connections": round(sum(node.metric("broky_connections_open") for node in nodes)),
            "subscriptions": round(max(node.metric("broky_delivery_subscriptions") for node in nodes)),
        }

    def repeats(self) -> set[str]:
        return {task for task, machines in self.fleet.ledger["begun"].items() if len(machines) > 1}

    def check_repeats(self) -> str:
        repeats = self.repeats()
        early = {task for task in repeats if task.startswith("early")}
        begun = self.fleet.ledger["begun"]
        killed = {machine.name for machine in self.fleet.machines if machine.is_killed}
        wrong = {task: begun[task] for task in early - self.crash_repeats if killed.isdisjoint(begun[task])}
        assert not wrong, f"tasks with an early acknowledgement have run twice without a crash: {wrong}"
        return f"{len(repeats - early)} late tasks ran again, and {len(early)} early ones after a crash"

    def check_values(self) -> str:
        fills = self.load.stored_bytes() / MEMORY
        assert fills >= self.days / 2, f"the results have filled the memory only {fills:.1f} times"
        first = next(task for task, size in self.load.tasks.items() if size)
        assert self.site("state", first).result() == "LOST", "the oldest result has not given way"
        self.load.wait_for("an ordinary value is kept", lambda: get(self.cluster.clients[0], "/v1/values/setting") == "kept")
        return f"results filled the memory {fills:.1f} times"

    def check_levels(self) -> str:
        """Compares the first and the last third of the days with a full memory."""
        days = self.figures[FILLING_DAYS:]
        third = len(days) // 3
        changes = []
        for name, slack in SLACK.items():
            first = median(day[name] for day in days[:third])
            last = median(day[name] for day in days[-third:])
            changes.append(f"{name} {first:.0f} to {last:.0f}")
            assert last <= first * GROWTH_MAX + slack, f"a figure keeps growing: {changes[-1]}"
        return f"level: {', '.join(changes)}"


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()
