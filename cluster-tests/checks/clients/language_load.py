"""A steady load through the package for TypeScript or Go, and the check that it has lost nothing."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from checks.clients.languages import Client, Driver
from checks.nodes import Cluster, get, wait_for


def ask(client: Client, queue: str, route: str) -> Any:
    """Reads a route of a queue, without the package."""
    for server in client.settings["servers"]:
        if page := get(server, f"/v1/groups/{client.own(queue)}/{route}"):
            return json.loads(page)
    return {}


def wait_until_empty(client: Client, queue: str) -> None:
    def is_empty(route: str) -> bool:
        return bool({"waiting": 0, "running": 0, "scheduled": 0}.items() <= ask(client, queue, route).items())

    try:
        # A fresh answer asks about each vbucket. Many such polls saturate a node on a busy host.
        wait_for(f"{client.own(queue)} is empty", lambda: is_empty("counts?stale=true") and is_empty("counts"), pause=0.2)
    except AssertionError as error:
        jobs = [(job["state"], job.get("member"), job.get("error")) for job in ask(client, queue, "jobs?stale=true").get("jobs", [])]
        raise AssertionError(f"{error}; the counts are {ask(client, queue, 'counts') or 'unanswered'}, and the jobs {jobs[:5]}") from None


class Load:
    """One language pushes, enqueues and counts with conditions, and has a subscriber and a worker."""

    def __init__(self, cluster: Cluster, driver: Driver, pause_seconds: float = 0.1) -> None:
        self.cluster = cluster
        self.pause_seconds = pause_seconds
        self.client = Client(driver, cluster.clients, timeoutMs=100_000)
        self.client("createQueue", "jobs", ackDeadlineMs=3000).result()
        self.client("setValue", "count", "0", ifAbsent=True).result()
        self.subscriber = self.client.subscribe("log.*")
        self.worker = self.client("work", "jobs", concurrency=4)
        self.is_ending = threading.Event()
        self.steps = {"push": 0, "pushMany": 0, "enqueue": 0, "count": 0}
        self.threads = [Background(partial(self.repeat, name)) for name in self.steps]

    def repeat(self, name: str) -> None:
        while not self.is_ending.wait(self.pause_seconds):
            step = self.steps[name]
            if name == "push":
                self.client(name, f"log.{step % 20}", f"one {step}").result()
            elif name == "pushMany":
                self.client(name, "log.many", [f"many {3 * step + n}" for n in range(3)]).result()
            elif name == "enqueue":
                self.client(name, "jobs", f"sleep 50 {step}").result()
            else:
                value = self.client("value", "count").result()
                assert value["payload"] == str(step), f"the count is {value} after {step} steps"
                self.client("setValue", "count", str(step + 1), ifOffset=value["offset"]).result()
            self.steps[name] += 1

    def wait_for_progress(self) -> None:
        before = dict(self.steps)
        done = len(self.worker.events["done"])

        def has_progress() -> bool:
            for thread in self.threads:
                thread.check()
            return all(self.steps[name] > step + 1 for name, step in before.items())

        self.cluster.wait_for(f"{self.client.driver.language} continues", has_progress)
        self.worker.expect("done", done + 1)

    def finish(self) -> int:
        """Checks that nothing is missing or stored twice. Returns the number of messages and jobs."""
        self.is_ending.set()
        for thread in self.threads:
            thread.finish()
        many = [f"many {n}" for n in range(3 * self.steps["pushMany"])]
        pushed = Counter([*many, *(f"one {n}" for n in range(self.steps["push"]))])
        log = self.cluster.output("sub", self.client.own("log.*"), "--from", "earliest", "--until-end", "--quiet")
        stored = Counter(line for line in log.splitlines() if not line.startswith("probe"))
        assert stored == pushed, f"{self.subscriber.what}: missing in the log: {pushed - stored}; twice: {stored - pushed}"
        wait_for(f"{self.subscriber.what} gets all messages", lambda: pushed.keys() <= self.subscriber.times.keys())
        got = self.subscriber.events["message"]
        assert len(got) == len(set(got)), f"{self.subscriber.what} repeats {Counter(got).most_common(3)}"
        assert [it for it in got if it.startswith("many")] == many, f"{self.subscriber.what} changes the order"
        jobs = {f"sleep 50 {n}" for n in range(self.steps["enqueue"])}
        wait_for(f"{self.worker.what} does all jobs", lambda: set(self.worker.events["done"]) == jobs)
        wait_until_empty(self.client, "jobs")
        assert not self.subscriber.events["gap"] + self.worker.events["gap"], f"{self.subscriber.what} has a gap"
        return pushed.total() + len(jobs)


class Background(threading.Thread):
    """A thread that does not delay the end of a failed check."""

    def __init__(self, work: Callable[[], None]) -> None:
        super().__init__(daemon=True)
        self.work = work
        self.error: Exception | None = None
        self.start()

    def run(self) -> None:
        try:
            self.work()
        except Exception as error:  # noqa: BLE001 - `check` raises it
            self.error = error

    def check(self) -> None:
        if self.error:
            raise self.error

    def finish(self) -> None:
        self.join()
        self.check()
