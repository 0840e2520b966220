"""The Python worker of scripts/check workers, which describes the jobs. The argument is `threads` or `asyncio`.

It has the input and output of driver.mjs, but only two calls: the first line is `work`, and the second one is `stop`.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import broky

PAUSE_SECONDS = 0.1
CALL = json.loads(input())
STOP = threading.Event()
OUTPUT = threading.Lock()


def emit(kind: str, value: object = None, call: str = CALL["id"]) -> None:
    with OUTPUT:
        print(json.dumps({"id": call, "kind": kind, "value": value}), flush=True)


def pauses(job: broky.Job) -> Iterator[float]:
    """Does a job. The caller sleeps for each of the times."""
    emit("run", {"payload": job.text, "attempt": job.attempt})
    action, *words = job.text.split()
    if action == "sleep":
        yield int(words[0]) / 1000
    if action == "fail":
        raise RuntimeError("no luck")
    if action == "crash":
        os._exit(1)
    while action in ("wait", "hang", "block") and not Path(os.environ["GATES"], words[0]).exists():
        if action == "block":
            time.sleep(PAUSE_SECONDS)
        else:
            yield PAUSE_SECONDS
    emit("done", job.text)


def in_thread(job: broky.Job) -> None:
    for seconds in pauses(job):
        time.sleep(seconds)
        if job.timed_out and job.text.startswith("wait"):
            emit("told")
            return


async def in_task(job: broky.Job) -> None:
    for seconds in pauses(job):
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            if not job.text.startswith("hang"):
                emit("told")
                raise


def wait_for_stop() -> None:
    if not (line := sys.stdin.readline()):
        os._exit(0)
    emit("result", call=json.loads(line)["id"])
    STOP.set()


async def work_with_tasks() -> None:
    async with broky.aio.connect(CALL["client"]["servers"]) as client:
        await client.work(CALL["key"], in_task, stop=STOP, **CALL["options"])


threading.Thread(target=wait_for_stop, daemon=True).start()
try:
    if sys.argv[1] == "asyncio":
        # `asyncio.run` would wait for the handlers that ignore their cancellation.
        asyncio.new_event_loop().run_until_complete(work_with_tasks())
    else:
        broky.connect(CALL["client"]["servers"]).work(CALL["key"], in_thread, stop=STOP, **CALL["options"])
    emit("result")
except broky.Error as error:
    emit("failure", {"reason": str(error)})
