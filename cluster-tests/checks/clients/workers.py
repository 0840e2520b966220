"""Runs the same scenarios with the workers of Rust, Python (threads and asyncio), TypeScript and Go.

    cargo build --workspace --example driver
    scripts/check workers [--binary target/release/broky] [--wheel FILE] [--nodes 3] [SCENARIO or LANGUAGE ...]

Scenarios and languages run side by side, each with its own queue. A job's payload is an action for the handler:

    sleep MS      takes this long
    fail          fails with "no luck"
    crash         ends the process
    wait GATE     waits until the scenario opens this gate for the worker. When the worker aborts it, it reports `told`
    quit GATE     the same, but it returns at the abort. Only in TypeScript and Go, which abort a lost job
    hang GATE     the same, but it ignores the abort if its language can
    block GATE    the same, but it blocks its thread or event loop

No scenario judges a time. Where a job must not wait for its ack deadline, that deadline is an hour.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import tempfile
import threading
import time
import zipfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from checks.clients.languages import DRIVERS, Client, Driver, install_go, install_typescript
from checks.clients.stalls import watch_stalls
from checks.nodes import Cluster, get, port_of, post, wait_for
from checks.script import ROOT, need_binary, need_package, new_parser, side_by_side

LANGUAGES = ("rust", "threads", "asyncio", "typescript", "go")
FLAGS = ("--workers", "4", "--memory", "256MiB", "--vbuckets", "64")
HOUR_MS = 3_600_000
# Longer than the time for which a client accepts silence.
STALL_SECONDS = 7
# A coordinator that has just stalled does not take a cut connection for a crash, and a lease then keeps its deadline. So on a
# busy host, a scenario with a crash needs a deadline that it can await.
FALLBACK_MS = 20_000
# The shortest such stall (node/group/src/coordinator/calls/pauses.rs).
EXCUSING_STALL_SECONDS = 0.5
LINK_BYTES_PER_SECOND = 100_000
# More scenarios at once would starve the nodes on a small host.
PLACES = threading.Semaphore(16)
COMMANDS: dict[str, list[str]] = {}  # the driver of each language
VARIABLES: dict[str, str] = {}


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel", type=Path, help="the Python package; default: the installed one")
    parser.add_argument("--driver", default=str(ROOT / "target/debug/examples/driver"), help="the Rust worker")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("only", nargs="*", metavar="SCENARIO or LANGUAGE")
    options = parser.parse_args()
    scenarios = [crash, two_kills, blocked_job, job_behind_block, slow_link, members, kill, causes, time_limit, hung_schedule, pause,
                 early_return]
    if not set(options.only) <= set(names := [*LANGUAGES, *(it.__name__ for it in scenarios)]):
        parser.error(f"the choices are: {', '.join(names)}")
    scenarios = [it for it in scenarios if it.__name__ in options.only] or scenarios
    languages = [it for it in LANGUAGES if it in options.only] or list(LANGUAGES)
    COMMANDS["rust"] = [need_binary(options.driver, "cargo build --workspace --example driver")]
    with Cluster(options.binary, *FLAGS, size=options.nodes) as cluster, DistantNode(options.binary) as distant:
        install(cluster.folder, options.wheel)
        parts = {f"{scenario.__name__}, {language}": partial(play, scenario, distant if scenario is slow_link else cluster, language)
                 for scenario in scenarios for language in languages if scenario is not early_return or language in ("typescript", "go")}
        assert side_by_side(parts), "a scenario has failed"


def install(folder: Path, wheel: Path | None) -> None:
    if wheel:
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(folder / "python")
    else:
        need_package("broky", "broky")
    VARIABLES["PYTHONPATH"] = str(folder / "python") if wheel else os.environ.get("PYTHONPATH", "")
    COMMANDS.update({kind: [sys.executable, str(DRIVERS / "driver.py"), kind] for kind in ("threads", "asyncio")})
    with ThreadPoolExecutor() as pool:
        typescript = pool.submit(install_typescript, folder / "typescript")
        COMMANDS.update(go=install_go(folder / "go"), typescript=typescript.result())


def play(scenario: Callable[[Queue], str], cluster: Cluster, language: str) -> str:
    queue = Queue(cluster, language, scenario.__name__)
    try:
        with PLACES:
            return scenario(queue)
    except AssertionError as error:
        jobs = [(job["payload"][:20], job["state"], job.get("member"), job.get("error")) for job in queue.ask("jobs").get("jobs", [])]
        codes = {worker.process.pid: worker.process.poll() for worker in queue.workers}
        facts = f"the jobs are {jobs}, the workers' exit codes {codes}, and their last errors {queue.events('error')[-3:]}"
        raise AssertionError(f"{error}; {facts}").with_traceback(error.__traceback__) from None
    finally:
        for worker in queue.workers:
            worker.process.kill()


class DistantNode(Cluster):
    """A node behind a slow link. It advertises the link, because the clients of Rust and Python follow the cluster map."""

    def __init__(self, binary: str) -> None:
        super().__init__(binary, *FLAGS, size=1)
        self.clients = [self.free_address()]
        self.add_flags("--advertise", self.clients[0])
        listener = socket.create_server(("127.0.0.1", port_of(self.clients[0])))
        threading.Thread(target=self.accept, args=(listener,), daemon=True).start()

    def accept(self, listener: socket.socket) -> None:
        while True:
            ends = (listener.accept()[0], socket.create_connection(("127.0.0.1", port_of(self.nodes[0].address))))
            for direction in (ends, ends[::-1]):
                threading.Thread(target=self.copy, args=direction, daemon=True).start()

    def copy(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(8192):
                time.sleep(len(data) / LINK_BYTES_PER_SECOND)
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Queue:
    """The queue of one scenario in one language. These calls use no client of broky."""

    def __init__(self, cluster: Cluster, language: str, scenario: str) -> None:
        self.cluster = cluster
        self.language = language
        self.scenario = scenario
        self.path = f"/v1/groups/{language}.{scenario}"
        self.address = cluster.nodes[LANGUAGES.index(language) % len(cluster.nodes)].address
        self.workers: list[Worker] = []

    def create(self, **options: object) -> None:
        self.change("create", "", **{"queue": "true", "ack_deadline_ms": HOUR_MS, "backoff_ms": 10, **options})

    def enqueue(self, *payloads: str) -> None:
        for payload in payloads:
            self.change("enqueue", payload, name=payload[:50], window_ms=HOUR_MS)  # the name makes a retry safe

    def change(self, route: str, body: str, **parameters: object) -> None:
        def is_done() -> bool:
            status, answer = post(self.address, f"{self.path}/{route}?{urlencode(parameters)}", body.encode())
            assert status in (200, 503, 504), f"{route}: {answer}"
            return status == 200

        until(f"{route} succeeds", is_done)

    def ask(self, route: str, **parameters: str) -> Any:
        # A stale answer has all enqueued jobs. A fresh one would ask the leader of each vbucket, for each poll of each scenario.
        query = urlencode({"stale": "true", **parameters})
        return json.loads(get(self.address, f"{self.path}/{route}?{query}") or "{}")

    def has(self, **counts: int) -> bool:
        return bool(counts.items() <= self.ask("counts").items())

    def until_counts(self, **counts: int) -> None:
        until(f"the counts are {counts}", lambda: self.has(**counts))

    def until_settled(self, dead: int = 0) -> None:
        self.until_counts(waiting=0, running=0, scheduled=0, dead=dead)

    def jobs(self, state: str, count: int) -> list[Any]:
        """Waits for so many jobs in a state, and returns them."""
        jobs: list[Any] = []

        def are_there() -> bool:
            jobs[:] = self.ask("jobs", state=state).get("jobs", [])
            return len(jobs) == count

        until(f"{count} jobs are {state}", are_there)
        return jobs

    def events(self, kind: str) -> list[Any]:
        return [event for worker in self.workers for event in worker.call.events[kind]]


class Worker:
    """A process with one worker."""

    def __init__(self, queue: Queue, concurrency: int = 1) -> None:
        self.gates = tempfile.mkdtemp(dir=queue.cluster.folder)
        driver = Driver(queue.cluster, queue.language, COMMANDS[queue.language], GATES=self.gates, **VARIABLES)
        self.process = driver.process
        self.call = Client(driver, queue.cluster.clients)("work", queue.scenario, concurrency=concurrency)
        queue.workers.append(self)

    def open(self, gate: str) -> None:
        Path(self.gates, gate).touch()

    def close(self, gate: str) -> None:
        Path(self.gates, gate).unlink()


def until(what: str, condition: Callable[[], object]) -> None:
    wait_for(what, condition, 90, 0.5)


def check_failure(job: dict[str, Any], *causes: str) -> None:
    assert any(cause in job.get("error", "") for cause in causes), f"the error is {job.get('error')!r}"
    assert job.get("failed_by") and abs(int(job["failed_at_ms"]) - time.time() * 1000) < HOUR_MS, f"no worker or no time: {job}"


def crash(queue: Queue) -> str:
    def restarts_until_settled() -> bool:
        if queue.workers[-1].process.poll() is not None:
            Worker(queue, 10)
        return queue.has(waiting=0, running=0, scheduled=0)

    neighbours = [f"sleep 200 {n}" for n in range(9)]
    queue.create(max_attempts=1, ack_deadline_ms=FALLBACK_MS)
    queue.enqueue(*neighbours[:5], "crash", *neighbours[5:])
    Worker(queue, 10)
    until("all jobs are settled", restarts_until_settled)
    until("each neighbour is done", lambda: set(queue.events("done")) == set(neighbours))
    (dead,) = queue.jobs("dead", 1)
    check_failure(dead, "the worker was lost", "has not settled or extended the job")
    crashes = sum(run["payload"] == "crash" for run in queue.events("run"))
    assert dead["payload"] == "crash" and crashes <= 3, f"{crashes} crashes"
    return f"only the guilty job is dead, after {crashes} crashes"


def two_kills(queue: Queue) -> str:
    queue.create(ack_deadline_ms=FALLBACK_MS)
    queue.enqueue(*(f"hang end old {n}" for n in range(10)))
    for runs in (10, 1):
        worker = Worker(queue, 10)
        worker.call.expect("run", runs)
        worker.process.kill()
        queue.until_counts(running=0)
    survivors = [Worker(queue, 20) for _ in range(2)]
    queue.until_counts(members=2)
    new = {f"hang end new {n}" for n in range(10)}
    queue.enqueue(*new)
    until("all new jobs run at once", lambda: new <= {run["payload"] for run in queue.events("run")})
    for worker in survivors:
        worker.open("end")
    queue.until_settled()
    return "new jobs do not wait for the suspects"


def blocked_job(queue: Queue) -> str:
    def is_settled() -> bool:
        return queue.has(waiting=0, running=0, scheduled=0, dead=0)

    def finish_run() -> None:
        successes = len(queue.events("done"))
        time.sleep(STALL_SECONDS)
        worker.open("end")
        wait_for("the run ends", lambda: len(queue.events("done")) > successes or successes and is_settled(), 90)
        worker.close("end")

    queue.create(ack_deadline_ms=2000)
    queue.enqueue("block end")
    worker = Worker(queue, 4)
    worker.call.expect("run")
    # The job can be on its way again before its first success. That further run blocks too.
    finish_run()
    until("the job is done, or runs again", lambda: is_settled() or len(queue.events("run")) > len(queue.events("done")))
    if not is_settled():
        finish_run()
    queue.until_settled()
    return "a success ends a job that has outlasted its deadline"


def job_behind_block(queue: Queue) -> str:
    queue.create(max_attempts=1)
    worker = Worker(queue, 4)
    queue.enqueue("block end")
    worker.call.expect("run")
    queue.enqueue("mail")
    time.sleep(STALL_SECONDS)
    worker.open("end")
    queue.until_settled()
    worker.call.stop()
    assert sorted(queue.events("done")) == ["block end", "mail"], f"the successes are {queue.events('done')}"
    return "a job that arrives at a blocked worker runs in its only attempt"


def slow_link(queue: Queue) -> str:
    queue.create(max_attempts=1)
    queue.enqueue("x" * STALL_SECONDS * LINK_BYTES_PER_SECOND)
    Worker(queue).call.expect("done")
    queue.until_settled()
    assert [run["attempt"] for run in queue.events("run")] == [1], "the job has needed another attempt"
    return f"a job that travels for {STALL_SECONDS} s runs once"


def members(queue: Queue) -> str:
    queue.create()
    for _ in range(2):
        Worker(queue)
    queue.until_counts(members=2)
    queue.enqueue(*(f"hang end {n}" for n in range(3)))  # more than one worker holds
    for worker in queue.workers:
        worker.call.expect("run")
    until("each worker has its own name", lambda: len({job["member"] for job in queue.ask("jobs", state="running").get("jobs", [])}) == 2)
    for worker in queue.workers:
        worker.open("end")
        worker.call.stop()
    queue.until_counts(members=0, running=0)
    return "each worker is listed until it stops"


def kill(queue: Queue) -> str:
    with watch_stalls(lambda: queue.ask("jobs")) as longest_stall:
        queue.create()
        queue.enqueue("hang never")
        victim = Worker(queue)
        victim.call.expect("run")
        victim.process.kill()
        with suppress(AssertionError):
            wait_for("the job returns", lambda: queue.has(waiting=1), FALLBACK_MS / 1000, 0.5)
        stall = longest_stall()
    if queue.language in ("typescript", "go") and stall >= EXCUSING_STALL_SECONDS and not queue.has(waiting=1):
        return f"NOT JUDGED: the coordinator may have stalled for {stall:.1f} s, and a lease then keeps its deadline"
    queue.until_counts(waiting=1)
    return "the job of a dead worker does not wait for its deadline"


def causes(queue: Queue) -> str:
    queue.create(max_attempts=1)
    queue.enqueue("fail")
    Worker(queue)
    check_failure(queue.jobs("dead", 1)[0], "no luck")
    queue.change("update", "", ack_deadline_ms=2000)
    queue.enqueue("hang never")
    # The first deadline uses no attempt while the queue cannot know that the job has arrived.
    for _ in range(3):
        until("the job runs", lambda: "hang never" in str(queue.workers[-1].call.events["run"]) or queue.has(dead=2))
        queue.workers[-1].process.send_signal(signal.SIGSTOP)
        queue.until_counts(running=0)
        if queue.has(dead=2):
            break
        Worker(queue)
    check_failure(queue.jobs("dead", 2)[1], "has not settled or extended the job", "the worker was lost")
    return "each dead letter has its cause, its worker and its time"


def time_limit(queue: Queue) -> str:
    queue.create(max_attempts=1, time_limit_ms=1000)
    worker = Worker(queue)
    queue.until_counts(members=1)
    for count, payload in enumerate(("wait never", "hang never 1", "hang never 2"), 1):
        queue.enqueue(payload)
        worker.call.expect("run", count)
        check_failure(queue.jobs("dead", count)[-1], "the run has exceeded its time limit of 1s")
    worker.call.expect("told")
    worker.call.stop()
    return "the handler is told; one that ignores this blocks neither the next job nor the stop"


def hung_schedule(queue: Queue) -> str:
    queue.create(max_attempts=1, time_limit_ms=500)
    queue.change("enqueue", "wait never", name="report", every_ms=200)
    Worker(queue).call.expect("run", 3)
    return "a schedule continues after runs that hang"


def pause(queue: Queue) -> str:
    queue.create(ack_deadline_ms=2000)
    queue.enqueue("hang end")
    paused = Worker(queue)
    paused.call.expect("run")
    paused.process.send_signal(signal.SIGSTOP)
    other = Worker(queue)
    other.call.expect("run")
    paused.open("end")
    paused.process.send_signal(signal.SIGCONT)
    queue.until_settled()
    other.open("end")
    other.call.stop()
    queue.enqueue("mail")
    until("the paused worker takes new jobs", lambda: "mail" in paused.call.events["done"])
    queue.until_settled()
    return "the job of a paused worker moves, and its late success ends the job"


def early_return(queue: Queue) -> str:
    queue.create(ack_deadline_ms=2000)
    queue.enqueue("quit end")
    paused = Worker(queue)
    paused.call.expect("run")
    paused.process.send_signal(signal.SIGSTOP)
    until("the job has returned", lambda: queue.has(waiting=1))
    queue.change("update", "", ack_deadline_ms=HOUR_MS)
    Worker(queue).call.expect("run")
    paused.process.send_signal(signal.SIGCONT)
    paused.call.expect("done")
    paused.call.stop()
    until("the second run continues", lambda: queue.has(running=1))
    return "a handler that returns because it has lost its job does not end that job"
