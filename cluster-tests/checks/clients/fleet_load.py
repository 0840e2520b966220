"""A steady load of tasks, jobs and chat lines for a fleet, and the check that all accepted work is done.

During a fault, a call may fail. Its work then counts as not accepted, and may run or not.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count

from checks.clients.fleet import CONCURRENCY, JOBS, PATIENCE_SECONDS, Fleet, Machine, Program
from checks.clients.language_load import Background
from checks.clients.languages import Call

STEPS_PER_CHORD = 10
COUNTDOWN_SECONDS = 12  # long enough to wait in the queue
BURST_JOBS = 16
BURST_TASKS = ("early", "early", "late") * 4
ROOM = "room"


class Load:
    """`sites` are Python programs that take turns as senders. Each of `listeners` has one consumer for the whole time."""

    def __init__(self, fleet: Fleet, sites: list[Program], listeners: list[Program], result_bytes: int, pause_seconds: float) -> None:
        self.fleet = fleet
        self.sites = sites
        self.result_bytes = result_bytes
        self.pause_seconds = pause_seconds
        self.numbers = count()
        self.tasks: dict[str, int] = {}  # the accepted ones, with the sizes of their results
        self.jobs: set[str] = set()
        self.lines: list[str] = []
        self.refusals: list[str] = []
        self.awaited = ""  # the task whose result a site reads now
        self.consumers = [listener("listen", ROOM) for listener in listeners]
        for consumer in self.consumers:
            consumer.expect("ready")
        self.is_ending = threading.Event()
        self.threads = [Background(partial(self.repeat, step)) for step in (self.order, self.enqueue, self.chat)]

    def repeat(self, step: Callable[[Program, int], None]) -> None:
        for number in count():
            if self.is_ending.wait(self.pause_seconds):
                return
            step(self.sites[number % len(self.sites)], number // len(self.sites))

    def is_accepted(self, call: Call) -> bool:
        """A call of the steady load can last as long as a stop. Its deadline is in `wait_for`."""
        is_steady = isinstance(threading.current_thread(), Background)
        assert call.ended.wait(None if is_steady else PATIENCE_SECONDS), f"{call.what} does not end"
        for failure in call.events["failure"]:
            assert "full" not in failure["reason"].lower(), f"{call.what} finds no room: {failure}"
            self.refusals.append(f"{call.what}: {failure}")
        return not call.events["failure"]

    def send(self, site: Program, kind: str, size: int = 0, **options: object) -> str:
        task = f"{kind}-{next(self.numbers)}"
        call = site("chord", task, **options) if kind == "chord" else site("task", task, kind=kind, size=size, **options)
        if self.is_accepted(call):
            self.tasks[task] = size
        return task

    def order(self, site: Program, step: int) -> None:
        """Only this step makes large results. So none of them can give way before it is read, however slow the host is."""
        *_, task = (self.send(site, kind, self.result_bytes) for kind in ("early", "late", "early", "late"))
        self.read(site, task, task.ljust(self.result_bytes))
        if step % STEPS_PER_CHORD == 0:
            self.send(site, "early", countdown=COUNTDOWN_SECONDS)
            self.read(site, self.send(site, "chord", queues=["celery"] * 4, seconds=[0] * 4), "collected")

    def read(self, site: Program, task: str, expected: str) -> None:
        self.awaited = task
        while task in self.tasks:
            call = site("result", task)
            if self.is_accepted(call):
                assert call.result() == [expected.rstrip(), len(expected)], f"{task} has the result {call.result()}"
                break
            # Any other error is the stored failure of the task.
            call.failure("BackendGetMetaError", "")
        self.awaited = ""

    def enqueue(self, sender: Program, step: int = 0, run_ms: int = 50) -> None:
        job = f"sleep {run_ms} {sender.name} {next(self.numbers)}"
        if self.is_accepted(sender("enqueue", JOBS, job)):
            self.jobs.add(job)

    def enqueue_burst(self, run_ms: int) -> None:
        with ThreadPoolExecutor(BURST_JOBS) as pool:
            list(pool.map(partial(self.enqueue, self.sites[0], run_ms=run_ms), range(BURST_JOBS)))

    def chat(self, site: Program, step: int) -> None:
        line = str(next(self.numbers))
        if self.is_accepted(site("group_send", ROOM, line)):
            self.lines.append(line)

    def occupy(self, machine: Machine) -> None:
        """Sends slow work, so that the next fault meets running and prefetched tasks, an open chord, and running jobs."""
        site = self.sites[0]
        slow: set[str] = set()

        def is_busy() -> bool:
            if any(machine.name in machines for task, machines in self.fleet.ledger["begun"].items() if task in slow):
                return True
            if not slow & self.missing():
                self.send(site, "chord", queues=["celery"] * 2, seconds=[2, 2])
                self.enqueue_burst(run_ms=2000)
                with ThreadPoolExecutor(len(BURST_TASKS)) as pool:
                    slow.update(pool.map(partial(self.send, site, seconds=1), BURST_TASKS))
            return False

        self.wait_for(f"{machine.name} runs a slow task", is_busy)

    def visit(self, listener: Program, sender: Program) -> None:
        """A new consumer joins a new group, gets a line, and leaves."""
        room = f"user-{next(self.numbers)}"
        consumer = listener("listen", room)
        consumer.expect("ready")
        sender("group_send", room, "welcome").result()
        consumer.expect("message")
        consumer.stop()

    def wait_for(self, what: str, condition: Callable[[], object], seconds: float = PATIENCE_SECONDS) -> None:
        def is_met() -> object:
            self.fleet.check()
            for thread in self.threads:
                thread.check()
            return condition()

        try:
            self.fleet.cluster.wait_for(what, is_met, seconds)
        except AssertionError as error:
            raise AssertionError(f"{error}\nopen: {sorted(self.missing())[:10]}; awaited result: {self.awaited or None}; "
                                 f"last failed calls: {self.refusals[-3:]}") from error

    def progress(self) -> dict[str, int]:
        """Counts that must all rise while the cluster runs."""
        tasks = Counter(machine for machines in self.fleet.ledger["done"].values() for machine in machines)
        living = [machine for machine in self.fleet.machines if machine.celery.is_wanted]
        return {"the schedule": self.ticks(),
                **{machine.celery.name: tasks[machine.name] for machine in living},
                **{worker.what: len(worker.events["done"]) for machine in living for worker in machine.workers},
                **{consumer.what: len(consumer.events["message"]) for consumer in self.consumers}}

    def wait_for_progress(self) -> None:
        before = self.progress()
        # Enough jobs for all handlers.
        self.enqueue_burst(run_ms=500)

        def has_risen(name: str) -> bool:
            return self.progress()[name] > before[name]

        for name in before:
            self.wait_for(f"{name} continues", partial(has_risen, name))

    def ticks(self) -> int:
        return sum(len(ticker.events["done"]) for machine in self.fleet.machines for ticker in machine.tickers)

    def done_jobs(self) -> list[str]:
        return [job for machine in self.fleet.machines for worker in machine.workers for job in worker.events["done"]]

    def stored_bytes(self) -> int:
        return sum(self.tasks.get(task, 0) for task in self.fleet.ledger["done"])

    def killed_tasks(self) -> set[str]:
        """Unfinished tasks with an early acknowledgement whose last worker was killed. Celery loses those that it has begun."""
        killed = {machine.name for machine in self.fleet.machines if machine.is_killed}
        held = {task for task, machines in self.fleet.ledger["received"].items() if task.startswith("early") and machines[-1] in killed}
        return held.difference(self.fleet.ledger["done"])

    def missing(self) -> set[str]:
        tasks = set(self.tasks).difference(self.fleet.ledger["done"], self.killed_tasks())
        lines = {f"line {line}" for consumer in self.consumers for line in set(self.lines).difference(consumer.events["message"])}
        return tasks | lines | self.jobs.difference(self.done_jobs())

    def finish(self) -> str:
        self.is_ending.set()
        self.wait_for("the senders end", lambda: not any(thread.is_alive() for thread in self.threads))
        self.wait_for("all accepted work is done", lambda: not self.missing())
        self.fleet.wait_until_empty()
        killed = self.killed_tasks()
        kills = sum(machine.is_killed for machine in self.fleet.machines)
        assert len(killed) <= CONCURRENCY * kills, f"killed workers have lost more tasks than they ran: {killed}"
        accepted = set(self.lines)
        for consumer in self.consumers:
            got = [line for line in consumer.events["message"] if line in accepted]
            assert got == self.lines, f"{consumer.what} repeats lines, or changes their order"
        chords = sum(task.startswith("chord") for task in self.tasks)
        done = self.done_jobs()
        return (f"{len(self.tasks) - chords} tasks ({len(killed)} died with their worker after an early acknowledgement), "
                f"{chords} chords, {len(self.jobs)} jobs ({len(done) - len(set(done))} repeats), {self.ticks()} runs of the schedule, "
                f"{len(self.lines)} lines for each consumer; {len(self.refusals)} calls failed")
