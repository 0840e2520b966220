"""A queue gets no time limit and no fair turns while a node of 0.5.0 could become its coordinator."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial

from checks.compatibility.upgrade_jobs import Caller
from checks.mqtt.wire import equal
from checks.nodes import Cluster, post

# Several queues, so that their coordinators have both versions.
QUEUES = tuple(f"limited{number}" for number in range(6))
LIMIT_MS = 100
OPTIONS = (f"time_limit_ms={LIMIT_MS}", "fair=2")


class TimeLimits(Caller):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        for queue in QUEUES:
            self.call(queue, "create", queue="true", max_attempts=1, ack_deadline_ms=600_000)

    def use(self, n: int) -> None:
        self.server = self.cluster.clients[n]
        if n not in (1, len(self.cluster.nodes) - 2):
            return
        # Each refusal first waits for the feature level, so all run at once.
        paths = [route for queue in QUEUES for route in (f"{queue}/update?", f"new-{queue}/create?queue=true&")]
        routes = [path + option for path in paths for option in OPTIONS]
        with ThreadPoolExecutor(len(routes)) as pool:
            list(pool.map(lambda route: self.cluster.wait_for(f"{route} is refused", partial(self.is_refused, route)), routes))
        for queue in QUEUES:
            assert not int(self.definition(queue).get("time_limit_ms", 0)), f"{queue} has the refused time limit"
            assert self.definition(queue).get("fair", "false") == "false", f"{queue} is fair after the refusal"

    def is_refused(self, route: str) -> bool:
        """An older coordinator can only name the option that it does not know."""
        status, answer = post(self.server, f"/v1/groups/{route}")
        assert status != 200, f"{route} is accepted beside an old node: {answer}"
        has_cause = any(word in str(answer) for word in ("upgrade", "0.6.0", "time_limit_ms", "fair"))
        assert has_cause or answer.get("retry"), f"{route} is refused without its cause: {answer}"
        return has_cause

    def check(self) -> str:
        """The limit also ends the run of a caller that knows nothing of it."""
        queue = QUEUES[0]
        route = f"/v1/groups/{queue}/update?" + "&".join(OPTIONS)
        self.cluster.wait_for(f"{queue} accepts a time limit", lambda: post(self.server, route)[0] == 200)
        self.call(queue, "enqueue", b"hangs")

        def is_dead() -> bool:
            self.call(queue, "take", wait_ms=200)
            return bool(self.read(queue, state="dead"))

        self.cluster.wait_for("the time limit ends a run", is_dead)
        equal(["time limit" in job["error"] for job in self.read(queue)], [True], "whether the dead letter names the time limit")
        return "a time limit was refused until the last node, and then ended a run"
