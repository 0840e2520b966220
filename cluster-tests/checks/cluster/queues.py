"""Checks consumer groups as work queues, on five nodes with four workers.

    scripts/check queues [--binary target/release/broky] [CHECK ...]

    reject    A producer pushes ten times a node's memory to a slow worker. Nothing is lost, and the memory limit holds.
    attempts  Among 1,000 jobs, one crashes its worker: one dead letter. Ten redeploys and a rolling restart: none.
    total     All nodes restart at once. The group returns from the data directories, reports the loss, and skips no later job.
    fair      Beside 100,000 jobs of one tenant, another tenant gets the next free handler. A limit holds through a failover.
    floods    24 producers flood 24 queues on one full node. No job is lost. It runs only when named.
    tenants   Prints CPU time and memory of a fair queue with 10,000 to 1,000,000 partitions. It runs only when named.
    scale     Prints times and memory for backlogs of 100,000 and 1,000,000 jobs. It runs only when named.

Each check has a cluster of its own. The checks run side by side.
"""

from __future__ import annotations

import itertools
import json
import subprocess
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from checks.nodes import MIB, Cluster, Node, post, wait_for, wait_for_value
from checks.script import choose, new_parser, side_by_side
from checks.traffic import Client, start_client

MEMORY_MIB = 128
GROUP = "workers"
DEAD_LETTERS = ("--max-attempts", "3", "--dead-letter", "dead")


def main() -> None:
    checks = {"reject": check_reject, "attempts": check_attempts, "total": check_total, "fair": check_fair}
    parser = new_parser(__doc__)
    parser.add_argument("names", nargs="*", metavar="CHECK", default=list(checks))
    options = parser.parse_args()
    measures = {"scale": measure_scale, "tenants": measure_tenants}
    checks.update(measures, floods=check_floods)
    if measures.keys() & options.names and len(options.names) > 1:
        parser.error("scale and tenants measure times, so each runs alone")

    def run(name: str) -> str:
        with Queues(options.binary, {"scale": 1024, "tenants": 2048, "fair": 256}.get(name, MEMORY_MIB),
                    size=1 if name == "floods" else 5) as cluster:
            return checks[name](cluster)

    side_by_side(choose({name: partial(run, name) for name in checks}, options.names))


class Queues(Cluster):
    """Five nodes with data directories, and one group."""

    def __init__(self, binary: str, memory_mib: int, size: int = 5) -> None:
        super().__init__(binary, "--workers", "4", "--memory", f"{memory_mib}MiB", size=size, has_data=True)

    def client(self, name: str, *arguments: str) -> Client:
        return start_client(self, name, *arguments)

    def operate(self, *arguments: str) -> str:
        """The output of a command for operators."""
        return subprocess.check_output([self.binary, *arguments, "--admin", self.admins[0]], text=True)

    def lost_queues(self) -> list[str]:
        shortages = json.loads(self.operate("status", "--json"))["outlook"]["shortages"]
        return [name for it in shortages if it["cause"] == "queue_lost" for name in it["names"]]

    def create(self, *flags: str) -> None:
        command = [self.binary, "groups", "create", GROUP, "job.*", *flags, "--admin", self.admins[0]]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"the group is not created: {done.stderr}"

    def push_jobs(self, numbers: Iterable[int], padding: int = 0, keys: int = 1000) -> None:
        producer, tail = self.client("producer", "push", "--keyed"), " " * padding
        numbers = list(numbers)
        for at in range(0, len(numbers), 1000):
            producer.write([f"job.{n % keys}\t{n}{tail}" for n in numbers[at:at + 1000]])
        producer.finish()

    def coordinator(self) -> Node:
        return self.node(self.group(GROUP)["node"])

    def kill_coordinator(self) -> Node:
        node = self.coordinator()
        self.wait_until_may_stop(node, 120)
        node.kill()
        return node

    def restart_one_by_one(self) -> None:
        for node in self.nodes:
            self.wait_until_may_stop(node, 120)
            node.stop(30)
            node.start()
        self.wait_until_ready()

    def total(self, metric: str) -> list[float]:
        """The value of a metric at each node."""
        return [node.metric(metric) for node in self.nodes]

    def peak_mib(self) -> int:
        """The highest resident memory that a node has had."""
        return max(node.memory_bytes("VmHWM") for node in self.nodes) // MIB

    def drain(self, count: int) -> set[int]:
        member = self.client("member", "sub", "job.*", "--group", GROUP, "--count", str(count), "--format", r"%k %p\n")
        return {int(payload) for _, payload in member.finish().take()}


class Worker:
    """`broky sub --ack manual` with its default credit, around a loop that does one job at a time."""

    def __init__(self, cluster: Queues, runs: list[int], seconds: float = 0, poison: int = -1) -> None:
        self.runs, self.seconds, self.poison = runs, seconds, poison
        self.err = cluster.folder / f"{len(cluster.commands):02}-worker.err"
        with self.err.open("wb") as err:
            self.process = cluster.run("sub", "job.*", "--group", GROUP, "--ack", "manual", "--format", r"%v:%o %p\n",
                                       stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=err)
        self.is_stopped = False
        self.thread = threading.Thread(target=self.work, daemon=True)
        self.thread.start()

    def work(self) -> None:
        jobs, answers = self.process.stdout, self.process.stdin
        assert jobs and answers
        with suppress(BrokenPipeError), jobs, answers:
            for line in jobs:
                place, _, payload = line.partition(b" ")
                if self.is_stopped:
                    return
                self.runs.append(int(payload))
                if self.runs[-1] == self.poison:
                    return
                time.sleep(self.seconds)
                answers.write(b"ack " + place + b"\n")
                answers.flush()

    def stop(self) -> None:
        """Ends the worker as a redeploy does: in the middle of a job."""
        self.process.terminate()
        self.process.wait(30)
        self.is_stopped = True
        self.thread.join()


def check_reject(cluster: Queues) -> str:
    padding, runs = 32_000, list[int]()
    jobs = 10 * MEMORY_MIB * MIB // padding + 1
    cluster.create("--when-full", "reject")
    # On a busy host, a quick worker could keep up with the producer. So it is slow until the backlog has been full.
    worker = Worker(cluster, runs, seconds=0.01)
    producer = threading.Thread(target=cluster.push_jobs, args=(range(jobs), padding), daemon=True)
    producer.start()
    used, has_rejected, deadline = 0.0, False, time.monotonic() + 600
    while producer.is_alive():
        assert time.monotonic() < deadline, f"the producer has not finished; {len(runs)} of {jobs} jobs ran"
        used = max(used, *cluster.total("broky_memory_used_bytes"))
        has_rejected |= bool(cluster.group(GROUP).get("is_rejecting"))
        if has_rejected:
            worker.seconds = 0.0004
        producer.join(0.5)
    cluster.wait_for_group(GROUP, "all jobs are done", acked_messages=jobs, lost_messages=0, backlog_messages=0)
    assert sorted(runs) == list(range(jobs)), f"{len(runs)} runs of {len(set(runs))} jobs, not of {jobs}"
    assert has_rejected, "the backlog was never full"
    assert "gap" not in worker.err.read_text(), worker.err.read_text()
    peak = cluster.peak_mib()
    assert used <= MEMORY_MIB * MIB and peak <= 2 * MEMORY_MIB, f"a node counted {used / MIB:.0f} MiB, and had {peak} MiB"
    return f"{jobs * padding // MIB} MiB were delivered once; a node counted at most {used / MIB:.0f} MiB; peak {peak} MiB"


def check_floods(cluster: Queues) -> str:
    names, jobs = [f"queue-{number}" for number in range(24)], 10_000
    cluster.push(b"".join(b"quiet.%d\t%1000d\n" % (number % 1000, number) for number in range(1100 * MEMORY_MIB)), "--keyed")
    for name in names:
        cluster.create_group(name, name, when_full="reject")
        cluster.run("sub", "--group", name, stdout=subprocess.DEVNULL)
    producers = [cluster.keep_pushing((b"x" * 1024 + b"\n") * jobs, name) for name in names]
    assert [producer.wait(180) for producer in producers] == [0] * len(names)
    for name in names:
        cluster.wait_for(f"{name} is empty", partial(has_settled, cluster, name, jobs))
        assert cluster.group(name)["acked_messages"] == jobs, f"{name} has lost {jobs - cluster.group(name)['acked_messages']} jobs"
        assert not cluster.group(name)["lost_messages"], f"{name} reports a loss, although it has run each job"
    return f"each of {len(names)} queues has run its {jobs} jobs"


def has_settled(cluster: Queues, name: str, jobs: int) -> bool:
    group = cluster.group(name)
    return bool(group["acked_messages"] + group["lost_messages"] >= jobs)


def check_attempts(cluster: Queues) -> str:
    runs, poison = list[int](), 500
    cluster.create(*DEAD_LETTERS)
    cluster.push_jobs(range(1000))
    worker = Worker(cluster, runs, poison=poison)

    def is_done() -> bool:
        nonlocal worker
        if worker.process.poll() is not None:
            worker = Worker(cluster, runs, poison=poison)
        return cluster.group(GROUP).get("backlog_messages") == 0

    wait_for("all jobs are settled", is_done)
    worker.stop()
    assert set(runs) == set(range(1000)), f"{1000 - len(set(runs))} jobs never ran"
    crashes, later = runs.count(poison), set(range(1000, 1600))
    cluster.push_jobs(later)
    for _ in range(10):
        worker, before = Worker(cluster, runs, seconds=0.05), len(runs)
        wait_for("the worker runs", lambda before=before: len(runs) > before + 1)  # type: ignore[misc]
        worker.stop()
    worker = Worker(cluster, runs, seconds=0.05)
    cluster.restart_one_by_one()
    worker.seconds = 0
    cluster.wait_for_group(GROUP, "all jobs are settled", backlog_messages=0)
    assert later <= set(runs), f"{len(later - set(runs))} jobs never ran"
    reader = cluster.client("dead", "sub", "dead", "--from", "earliest", "--until-end", "--format", r"%k %p\n")
    dead = [int(payload) for _, payload in reader.finish().take()]
    assert dead == [poison], f"the dead letters are {dead}"
    assert not cluster.lost_queues(), "the status names a lost queue after a rolling restart"
    repeats = sum(run in later for run in runs) - len(later)
    return f"one dead letter after {crashes} crashes; ten redeploys and a rolling restart gave none, and {repeats} repeats"


def check_total(cluster: Queues) -> str:
    cluster.create("--ack-deadline", "70s", "--fair")
    cluster.push_jobs(range(50))
    cluster.client("enqueue", "enqueue", "mail", "hello", "--create").finish()
    cluster.wait_until_defined(GROUP)
    cluster.wait_until_defined("mail")
    cluster.kill_all()
    for node in cluster.nodes:
        node.start()
    cluster.push_jobs(range(1000, 1700))
    cluster.wait_for_group(GROUP, "the later jobs wait", lag_messages=700)
    assert {"ack_deadline_ms": "70000", "fair": "true"}.items() <= cluster.group(GROUP)["options"].items(), cluster.group(GROUP)
    cluster.client("enqueue", "enqueue", "later", "hello", "--create").finish()
    cluster.wait_for("the status names only the lost queues", lambda: cluster.lost_queues() == ["mail", GROUP])
    cluster.wait_for_group("mail", "the queue returns empty", backlog_messages=0)
    cluster.wait_for("the loss has no number", lambda: "lost=?" in cluster.operate("groups", "show", "mail"))
    assert "lost=0" in cluster.operate("groups", "show", "later"), "a new queue shows a loss"
    member = cluster.client("member", "sub", "job.*", "--group", GROUP, "--count", "700", "--format", r"%k %p\n")
    member.process.wait(60)
    assert {int(payload) for _, payload in member.take()} == set(range(1000, 1700)), "jobs are missing"
    assert "lost" in member.err.read_text(), f"no notice of the loss: {member.err.read_text()}"
    return "the group returned with its options, reported the loss, and delivered all 700 later jobs"


def check_fair(cluster: Queues) -> str:
    log = cluster.folder / "runs"
    log.touch()

    def await_runs(count: int) -> list[list[str]]:
        """The tenant and the process of each handler so far. A handler runs until the file `runs.PROCESS` exists."""
        cluster.wait_for(f"{count} handlers have begun", lambda: log.read_text().count("\n") >= count)
        return [line.split() for line in log.read_text().splitlines()]

    def enqueue(tenant: str, count: int) -> None:
        cluster.output("enqueue", GROUP, "--key", "job.x", "--partition", tenant, data=f"{tenant}\n".encode() * count)

    def push(tenant: str, count: int) -> None:
        cluster.push(f"{tenant}\n".encode() * count, "job.x", "--partition", tenant)

    def take() -> list[str]:
        node = next(node for node in cluster.nodes if node.is_wanted)
        path = f"/v1/groups/{GROUP}/take?max=9&wait_ms=1000&member=m&sequence={next(sequences)}"
        return [job["payload"] for job in wait_for_value("a taker gets jobs", lambda: post(node.address, path)[1].get("jobs"))]

    sequences = itertools.count(1)
    cluster.create("--queue", "--fair", "--ack-deadline", "10m")
    enqueue("large", 50_000)
    push("large", 50_000)
    handler = 'echo "$(cat) $$" >> "$0"; while [ -e "$0" ] && [ ! -e "$0.$$" ]; do sleep 0.1; done'
    work = [cluster.binary, "work", GROUP, "--server", ",".join(cluster.clients), "--concurrency", "2"]
    worker = cluster.spawn([*work, "--", "/bin/sh", "-c", handler, log])
    runs = await_runs(2)
    for done, add in enumerate((enqueue, push)):
        add("small", 1)
        cluster.wait_for_group(GROUP, "the jobs wait", backlog_messages=100_001 - done)
        for expected in ("small", "large"):
            log.with_suffix(f".{runs[-1][1]}").touch()
            runs = await_runs(len(runs) + 1)
            assert runs[-1][0] == expected, f"after a {add.__name__}, the handlers have run {runs}"
    cluster.output("groups", "update", GROUP, "--fair=3", "--admin", cluster.admins[0])
    assert (taken := take()) == ["large"], f"beside two running jobs, a taker gets {taken}"
    cluster.kill_coordinator()
    enqueue("small", 1)
    taken = take()
    # A starved worker can rejoin too late. The taker then gets its jobs, and the number stays the same.
    running = json.loads(cluster.output("jobs", GROUP, "--counts", "--json"))["running"]
    assert running == 4, f"after a failover, {running} jobs run, and a taker gets {taken}"
    worker.kill()
    log.unlink()
    return "beside 100,000 jobs, an enqueued and a pushed job got the next handler; the limit held through a failover"


def measure_tenants(cluster: Queues) -> str:
    def used() -> tuple[float, int]:
        return cluster.run_seconds(), coordinator.memory_bytes()

    cluster.create("--fair=2", "--when-full", "reject")
    cluster.wait_for_group(GROUP, "the group runs", is_stored=True)
    coordinator = cluster.coordinator()
    empty = coordinator.memory_bytes()
    rows = []
    for partitions in (10_000, 100_000, 1_000_000):
        begun, _ = used()
        cluster.push_jobs(range(partitions), keys=partitions)
        cluster.wait_for_group(GROUP, "the jobs wait", lag_messages=partitions)
        pushed, resident = used()
        assert len(cluster.drain(partitions)) == partitions, "jobs are missing"
        rows.append(f"{partitions} partitions: push {pushed - begun:.2f} and drain {used()[0] - pushed:.2f} CPU s of all nodes, "
                    f"coordinator +{(resident - empty) / MIB:.1f} MiB")
    return "; ".join(rows)


def measure_scale(cluster: Queues) -> str:
    cluster.create()
    rows = []
    for jobs in (100_000, 1_000_000):
        begun = time.monotonic()
        cluster.push_jobs(range(jobs))
        cluster.wait_for_group(GROUP, "the jobs wait", lag_messages=jobs)
        pushed = time.monotonic() - begun
        time.sleep(1)  # the group saves its last jobs
        cluster.wait_for_group(GROUP, "the jobs are saved", is_stored=True)
        size, killed = cluster.group(GROUP)["backlog_bytes"], cluster.kill_coordinator()
        failover = cluster.wait_for_group(GROUP, "the next coordinator has the jobs", backlog_messages=jobs)
        begun = time.monotonic()
        assert len(cluster.drain(jobs)) == jobs, "jobs are missing"
        drained = time.monotonic() - begun
        killed.start()
        cluster.wait_until_ready()
        rows.append(f"{jobs} jobs: push {pushed:.2f} s, failover {failover:.2f} s, drain {drained:.2f} s, "
                    f"backlog {size // MIB} MiB, peak {cluster.peak_mib()} MiB")
    return "; ".join(rows)
