"""Enqueued jobs, names, windows, schedules and rates in a rolling upgrade. All calls use HTTP, which no client version affects."""

from __future__ import annotations

import json
from itertools import count
from typing import Any
from urllib.parse import urlencode

from checks.mqtt.wire import equal
from checks.nodes import Cluster, get, post

HOUR_MS = 3_600_000
# Several queues, so that their coordinators have both versions. No rate allows two deliveries within the check.
RATES = {"paused": "0", "slow": "0.001", "slower": "0.0001"}
SCHEDULES: dict[str, dict[str, Any]] = {"cron": {"cron": "0 0 29 2 *", "zone": "Europe/Berlin"}, "every": {"every_ms": HOUR_MS}}
TICKS = "ticks"  # a queue whose schedule runs all the time
KEPT_FIELDS = ("id", "payload", "state", "name", "schedule")
CALLS = count()

Job = dict[str, Any]


class Caller:
    """Calls the routes of queues at one node."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.server = cluster.clients[0]

    def call(self, group: str, route: str, body: object = None, /, **parameters: object) -> Any:
        """Repeats a call while a moving coordinator fails it. The key makes an enqueue or a cancel take effect once."""
        headers = {"Idempotency_Key": f"upgrade-{next(CALLS)}"} if route in ("enqueue", "cancel") else {}
        answers = []

        def is_answered() -> bool:
            status, answer = post(self.server, f"/v1/groups/{group}/{route}?{urlencode(parameters)}", body, **headers)
            answers.append(answer)
            is_stale = answer.get("cause") == "STALE_RECEIPT"  # the job then runs again
            assert status == 200 or is_stale or answer.get("retry"), f"{route} {parameters} of {group} fails with {status}: {answer}"
            return status == 200 or is_stale

        self.cluster.wait_for(f"{group} answers {route}", is_answered)
        return answers[-1]

    def read(self, queue: str, **parameters: object) -> list[Job]:
        pages = []

        def is_answered() -> object:
            pages.append(get(self.server, f"/v1/groups/{queue}/jobs?{urlencode(parameters)}"))
            return pages[-1]

        self.cluster.wait_for(f"{queue} lists its jobs", is_answered)
        return list(json.loads(pages[-1] or "")["jobs"])

    def definition(self, queue: str) -> dict[str, Any]:
        """The options of a queue. Creating a queue that exists changes nothing."""
        return dict(self.call(queue, "create", queue="true")["options"])

    def work(self, queue: str) -> list[Job]:
        """Takes jobs, and acknowledges them."""
        jobs: list[Job] = self.call(queue, "take", max=100, wait_ms=200)["jobs"]
        if jobs:
            self.call(queue, "ack", [job["receipt"] for job in jobs])
        return jobs


class EnqueuedJobs(Caller):
    """The old cluster fills the queues. Each step of the upgrade adds jobs to one queue through an old node, and checks all."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.jobs: dict[str, dict[str, Job]] = {queue: {} for queue in RATES}  # by queue and id
        self.runs: set[int] = set()  # the due times of the ticks so far
        for queue, rate in RATES.items():
            self.call(queue, "create", queue="true", ack_deadline_ms=5000)
            self.finish_job_with_window(queue)
            self.call(queue, "update", rate=rate)
            self.add(queue, "first")
        self.definitions = {queue: self.definition(queue) for queue in RATES}
        self.call(TICKS, "create", queue="true", ack_deadline_ms=2000)
        self.call(TICKS, "enqueue", name="tick", every_ms=100)
        self.wait_for_ticks()

    def finish_job_with_window(self, queue: str) -> None:
        self.call(queue, "enqueue", b"done", name="window", window_ms=HOUR_MS)

        def is_done() -> bool:
            self.work(queue)
            return [job["state"] for job in self.read(queue, name="window")] == ["done"]

        self.cluster.wait_for(f"{queue} finishes a job", is_done)

    def add(self, queue: str, step: str) -> None:
        """Adds a job of each kind. Two more jobs are replaced and cancelled, and must not return."""
        self.enqueue(queue, f"plain-{step}", "waiting")
        self.enqueue(queue, f"named-{step}", "waiting", name=f"named-{step}")
        for kind, schedule in SCHEDULES.items():
            self.enqueue(queue, f"{kind}-{step}", "delayed", name=f"{kind}-{step}", **schedule)["schedule"] = schedule
        for name in (f"moved-{step}", f"cancelled-{step}"):
            self.call(queue, "enqueue", b"removed", name=name, delay_ms=HOUR_MS)
        self.enqueue(queue, f"moved-{step}", "delayed", name=f"moved-{step}", delay_ms=HOUR_MS, replace="true")
        equal(self.call(queue, "cancel", name=f"cancelled-{step}")["outcome"], "cancelled", f"a cancel in {queue}")

    def enqueue(self, queue: str, payload: str, state: str, **parameters: object) -> Job:
        """Returns the job as a list must show it."""
        answer = self.call(queue, "enqueue", payload.encode(), **parameters)
        equal(answer["outcome"], "replaced" if "replace" in parameters else "added", f"the enqueue of {payload} in {queue}")
        job = {"id": answer["id"], "payload": payload, "state": state, "name": parameters.get("name"), "schedule": None}
        self.jobs[queue][answer["id"]] = job
        return job

    def wait_for_ticks(self) -> None:
        """The first run may have waited since the last call. The second one proves that the schedule continues."""
        before = len(self.runs)

        def has_run_twice() -> bool:
            self.runs.update(job["due_ms"] for job in self.work(TICKS))
            return len(self.runs) >= before + 2

        self.cluster.wait_for("the schedule runs", has_run_twice)

    def use(self, n: int) -> None:
        self.server = self.cluster.clients[min(n + 1, len(self.cluster.nodes) - 1)]
        self.add(list(RATES)[n % len(RATES)], f"n{n + 1}")
        for queue in RATES:
            self.check_queue(queue)
        self.wait_for_ticks()

    def check_queue(self, queue: str) -> None:
        listed = {job["id"]: {field: job.get(field) for field in KEPT_FIELDS} for job in self.read(queue, max=1000)}
        expected = self.jobs[queue]
        wrong = {id: (listed.get(id), expected.get(id)) for id in listed | expected if listed.get(id) != expected.get(id)}
        equal(wrong, {}, f"the listed and the expected jobs of {queue}")
        for name in ("window", "named-first"):
            equal(self.call(queue, "enqueue", b"again", name=name)["outcome"], "ignored", f"a second job {name} in {queue}")
        options = self.definition(queue)
        assert options.items() >= self.definitions[queue].items(), f"{queue} has the options {options}, not {self.definitions[queue]}"
        equal(float(options["rate"]), float(RATES[queue]), f"the rate of {queue}")

    def check(self) -> str:
        self.server = self.cluster.clients[0]
        for queue in RATES:
            self.check_queue(queue)
            for kind, schedule in SCHEDULES.items():
                answer = self.call(queue, "enqueue", f"{kind}-first".encode(), name=f"{kind}-first", **schedule)
                equal(answer["outcome"], "ignored", f"the same schedule again in {queue}")
            self.drain(queue)
        self.wait_for_ticks()
        return f"{sum(map(len, self.jobs.values()))} enqueued jobs kept their names and schedules, and {len(RATES)} queues their rates"

    def drain(self, queue: str) -> None:
        """The rate holds the waiting jobs back. Without it, a worker gets exactly these jobs."""
        done = {job["id"] for job in self.work(queue)}
        assert len(done) <= (queue != "paused"), f"{queue} delivers {len(done)} jobs at once, despite its rate"
        self.call(queue, "update", rate="none")
        waiting = {id for id, job in self.jobs[queue].items() if job["state"] == "waiting"}

        def has_all() -> bool:
            done.update(job["id"] for job in self.work(queue))
            return done >= waiting

        self.cluster.wait_for(f"{queue} delivers its waiting jobs", has_all)
        equal(done, waiting, f"the delivered jobs of {queue}")
