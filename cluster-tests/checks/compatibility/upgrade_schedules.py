"""Cron schedules that a release has stored keep their times, and programs can still set them."""

from __future__ import annotations

import time

from checks.compatibility.upgrade_jobs import Caller, Job
from checks.mqtt.wire import equal
from checks.nodes import Cluster

QUEUE = "calendar"
# The rules of these zones are the same in both versions.
ZONES = {
    "30 2 1 7 *": "Europe/Berlin",
    "15 30 2 1 JAN,JUL *": "US/Eastern",
    "0 9 * 3 MON-FRI": "Asia/Calcutta",
    "0 9 13 3 5": "Australia/Lord_Howe",
    "0 9 L 2 *": "Etc/GMT+5",
    "0 9 15W 5 *": "CET",
    "0 9 * 3 7": "EST5EDT",
    "0 9 * 3 5#2": "UTC",
    "0 9 * 3 6L": "UTC",
    "0 15 10 ? 3 6L": "UTC",
    "@yearly": "Asia/Tokyo",
}


class StoredSchedules(Caller):
    """Each schedule exists twice. The release computes the next time of one. Its twin runs after the upgrade, and must get that time."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.call(QUEUE, "create", queue="true", ack_deadline_ms=2000)
        for cron, zone in ZONES.items():
            self.call(QUEUE, "enqueue", name=cron, cron=cron, zone=zone)
            self.call(QUEUE, "enqueue", name=f"twin {cron}", cron=cron, zone=zone, delay_ms=1)
        self.due_ms = {name: job["due_ms"] for name, job in self.jobs().items()}

    def jobs(self) -> dict[str, Job]:
        return {job["name"]: job for job in self.read(QUEUE)}

    def use(self, n: int) -> None:
        self.server = self.cluster.clients[n]
        equal({name: job["due_ms"] for name, job in self.jobs().items()}, self.due_ms, "the due times of the schedules")

    def check(self) -> str:
        def have_run() -> bool:
            self.work(QUEUE)
            return all(job["state"] == "delayed" for job in self.jobs().values())

        self.cluster.wait_for("the overdue schedules run", have_run)
        jobs = self.jobs()
        equal(sorted(jobs), sorted(self.due_ms), "the schedules after a run")
        for cron, zone in ZONES.items():
            if self.due_ms[cron] > time.time() * 1000:
                equal(jobs[f"twin {cron}"]["due_ms"], self.due_ms[cron], f"the next time of {cron} in {zone}")
            equal(self.call(QUEUE, "enqueue", name=cron, cron=cron, zone=zone)["outcome"], "ignored", f"setting {cron} again")
        return f"{len(ZONES)} forms of cron kept their times"
