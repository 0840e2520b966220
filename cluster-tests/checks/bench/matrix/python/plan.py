"""The plan of this process, and the payloads that it expects. ../loads.py describes the plan."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import traceback
from collections.abc import Coroutine
from types import SimpleNamespace
from typing import Any

PLAN = SimpleNamespace(**json.loads(sys.argv[1]))
PAYLOAD = b"x" * PLAN.size
AUTHORITY = os.environ.get("BROKY_TLS_CA")
TASKS: set[asyncio.Task[None]] = set()  # the loop does not keep its tasks alive


class Expected:
    """The payloads that have yet to arrive."""

    def __init__(self) -> None:
        self.count = 0
        self.is_zero = asyncio.Event()

    def receive(self, body: bytes) -> None:
        self.count -= 1
        if body != PAYLOAD or self.count < 0:
            fail("a message is changed or repeated")
        if not self.count:
            self.is_zero.set()

    async def wait(self) -> None:
        while self.count:
            self.is_zero.clear()
            await self.is_zero.wait()


EXPECTED = Expected()


def fail(reason: str) -> None:
    """Ends the process. A client would only log the exception of a handler."""
    print(f"{PLAN.kind}: {reason}", file=sys.stderr, flush=True)
    os._exit(1)


def start(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Starts a task, whose failure ends the process."""

    def end(task: asyncio.Task[None]) -> None:
        TASKS.remove(task)
        if not task.cancelled() and (error := task.exception()):
            fail("".join(traceback.format_exception(error)))

    task = asyncio.create_task(work)
    TASKS.add(task)
    task.add_done_callback(end)
    return task
