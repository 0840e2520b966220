"""Runs the workers and adapters of the last release beside today's, while three nodes are upgraded one at a time.

    scripts/check upgrade-workers [--binary target/release/broky] [--wheel FILE] --old PATH --old-wheel FILE

One machine has the released packages for Python, TypeScript and Go, and one has today's. Both run from the beginning, under load,
on the same queues, schedule and groups of Channels. No accepted work may be lost. On old, on mixed and on new nodes, each
version must understand the jobs, tasks, results, chords, revocations and messages of the other one.
The check needs celery, channels, msgpack, go, node and npm.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial
from itertools import permutations, product
from pathlib import Path

from checks.clients.fleet import JOBS, PATIENCE_SECONDS, Fleet, Machine, Packages, Program
from checks.clients.fleet_load import Load
from checks.mqtt.wire import equal
from checks.nodes import Cluster, Processes
from checks.script import RELEASES, need_binary, new_parser, released_source, run_part

# A task and a result that just fit into one message.
ARGUMENT_BYTES = 700_000
RESULT_BYTES = 1_000_000


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel", type=Path, help="today's Python package (default: the one that Python can import)")
    parser.add_argument("--old", type=partial(need_binary, command="scripts/build-released last"), required=True, metavar="PATH")
    parser.add_argument("--old-wheel", type=Path, required=True, metavar="FILE", help="the Python package of the release")
    options = parser.parse_args()
    with Processes() as owner:
        packages = {"old": Packages(owner.folder / "old", options.old_wheel, released_source(RELEASES[-1])),
                    "new": Packages(owner.folder / "new", options.wheel)}
        passed = run_part("workers of both versions", partial(check_upgrade, options, packages))
    sys.exit(0 if passed else 1)


def check_upgrade(options: argparse.Namespace, packages: dict[str, Packages]) -> str:
    with Cluster(options.old, "--workers", "4", "--memory", "256MiB", has_data=True) as cluster:
        fleet = Fleet(cluster, cluster.clients)
        # Each worker of Celery also has a queue with the name of its machine.
        machines = [Machine(fleet, age, each, age) for age, each in packages.items()]
        sites = [machine.python for machine in machines]
        load = Load(fleet, sites, sites, result_bytes=100, pause_seconds=1)
        pairs = Pairs(load)
        pairs.check("old")
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node, PATIENCE_SECONDS)
            load.occupy(machines[-1])
            node.stop()
            node.binary = options.binary
            cluster.start(PATIENCE_SECONDS)
            load.wait_for_progress()
            if node is cluster.nodes[1]:
                pairs.check("mixed")
        members = sum(len(machine.workers) for machine in machines)
        load.wait_for("the workers are members without a restart", lambda: len(cluster.group(JOBS).get("members", ())) >= members)
        pairs.check("new")
        return f"{load.finish()}; both versions read {len(pairs.results)} results of tasks and chords"


class Pairs:
    """Passes each kind of work from each version to each version."""

    def __init__(self, load: Load) -> None:
        self.load = load
        self.machines = load.fleet.machines
        self.results: dict[str, list[object]] = {}  # the text and the size, by task

    def check(self, nodes: str) -> None:
        for machine in self.machines:
            for program in machine.programs:
                self.check_jobs(program)
        for one, other in permutations(self.machines):
            self.check_tasks(f"{nodes}-nodes.from-{one.name}", one, other)
            self.check_channels(f"{nodes}-nodes.from-{one.name}", one.python, other.python)
        # These include the results from before the upgrade.
        for (task, result), machine in product(self.results.items(), self.machines):
            equal(machine.python("result", task).result(), result, f"the result of {task} for {machine.name} code")
        print(f"both versions work together on {nodes} nodes", flush=True)

    def check_jobs(self, sender: Program) -> None:
        before = {worker: len(worker.events["done"]) for machine in self.machines for worker in machine.workers}

        def has_reached_all() -> bool:
            self.load.enqueue(sender, run_ms=500)
            return all(any(sender.name in job for job in worker.events["done"][count:]) for worker, count in before.items())

        self.load.wait_for(f"each worker runs a job of {sender.name}", has_reached_all)

    def check_tasks(self, prefix: str, one: Machine, other: Machine) -> None:
        task = f"{prefix}.large"
        one.python("task", task, "large".ljust(ARGUMENT_BYTES), kind="early", size=RESULT_BYTES, queue=other.name).result()
        self.results[task] = ["large", RESULT_BYTES]
        # The last part is slow, so that each version gets to complete a chord that either version has begun.
        for first, last in product((one.name, other.name), repeat=2):
            chord = f"{prefix}.chord-{first}-{last}"
            one.python("chord", chord, queues=[first, last, first, last], seconds=[0, 0, 0, 0.5]).result()
            self.results[chord] = ["collected", len("collected")]
            other.python("result", chord).result()
        task = f"{prefix}.revoked"
        one.python("task", task, kind="early", countdown=3600).result()
        other.python("revoke", task).result()
        one.python("result", task).failure("TaskRevokedError", "")
        self.load.wait_for(f"both workers answer a ping of {one.name}", lambda: one.python("ping", "", workers=2).result() == 2)

    def check_channels(self, channel: str, sender: Program, receiver: Program) -> None:
        self.load.visit(receiver, sender)
        sender("send", channel, "thumbnail").result()
        equal(receiver("receive", channel).result(), "thumbnail", f"the message in {channel}")
