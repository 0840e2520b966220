"""A queue keeps its time limit and its fair turns through a rolling upgrade."""

from __future__ import annotations

from checks.compatibility.upgrade_jobs import Caller
from checks.mqtt.wire import equal
from checks.nodes import Cluster, post

QUEUE = "limited"
LIMIT_MS = 100


class TimeLimits(Caller):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.call(QUEUE, "create", queue="true", max_attempts=1, ack_deadline_ms=600_000)
        route = f"/v1/groups/{QUEUE}/update?time_limit_ms={LIMIT_MS}&fair=2"
        cluster.wait_for(f"{QUEUE} accepts a time limit", lambda: post(self.server, route)[0] == 200)

    def use(self, n: int) -> None:
        self.server = self.cluster.clients[n]

    def check(self) -> str:
        """The limit also ends the run of a caller that knows nothing of it."""
        equal(self.definition(QUEUE).get("fair"), "2", f"the option fair of {QUEUE}")
        self.call(QUEUE, "enqueue", b"hangs")

        def is_dead() -> bool:
            self.call(QUEUE, "take", wait_ms=200)
            return bool(self.read(QUEUE, state="dead"))

        self.cluster.wait_for("the time limit ends a run", is_dead)
        equal(["time limit" in job["error"] for job in self.read(QUEUE)], [True], "whether the dead letter names the time limit")
        return "a time limit was kept, and then ended a run"
