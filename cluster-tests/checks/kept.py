"""Stores messages, values and jobs with the commands of `broky`, and checks that a stop of all nodes has kept them."""

from __future__ import annotations

import json
from collections.abc import Callable

from checks.nodes import wait_for
from checks.traffic import Client

COUNT = 100  # of each kind
CREATE_GROUP = ("groups", "create", "kept", "kept.job.*")
KINDS = {"message": (), "value": ("--retain",), "job.waiting": (), "job.delayed": ("--delay", "1h")}
PATIENCE_SECONDS = 120


class Kept:
    """Fills a cluster that has the group of `CREATE_GROUP`. `start` takes a name and arguments, and starts a client."""

    def __init__(self, start: Callable[..., Client]) -> None:
        self.start = start
        for kind, flags in KINDS.items():
            pusher = start(f"kept-{kind}", "push", "--keyed", *flags)
            pusher.write([f"kept.{kind}.{number}\t{number}" for number in range(COUNT)])
            pusher.finish()
        self.wait_for_jobs()
        self.before = self.contents()
        counts = {kind: len(lines) for kind, lines in self.before.items()}
        assert counts == {"messages": len(KINDS) * COUNT, "values": COUNT, "jobs": 2 * COUNT}, f"the cluster has {counts}"

    def check(self) -> str:
        """Fails unless everything is at its old offset. Returns a description of the data."""
        self.wait_for_jobs()
        for kind, lines in self.contents().items():
            changed = sorted(set(lines) ^ set(self.before[kind]))
            assert lines == self.before[kind], f"{len(lines)} of {len(self.before[kind])} {kind} are back; changed: {changed[:5]}"
        return ", ".join(f"{len(lines)} {kind}" for kind, lines in self.before.items())

    def wait_for_jobs(self) -> None:
        wait_for(f"the group has {2 * COUNT} jobs", lambda: len(self.jobs()) == 2 * COUNT, PATIENCE_SECONDS, pause=0.5)

    def contents(self) -> dict[str, list[str]]:
        read = ("sub", "kept.*", "--until-end", "--format", r"%k %v:%o %p\n", "--from")
        return {"messages": self.lines(*read, "earliest"), "values": self.lines(*read, "latest"), "jobs": self.jobs()}

    def jobs(self) -> list[str]:
        jobs = map(json.loads, self.lines("jobs", "kept", "--json"))
        return sorted(f"{job['key']} {job['vbucket']}:{job['offset']} {job['state']}" for job in jobs)

    def lines(self, *arguments: str) -> list[str]:
        return sorted(self.start("kept-reader", *arguments).finish().out.read_text().splitlines())
