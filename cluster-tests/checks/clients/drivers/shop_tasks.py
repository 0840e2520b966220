"""A Celery application for the nodes in `$SERVERS`. It runs on today's package and on that of the last release.

The worker `$HOST` appends each step of a task to the file `$LEDGER`, which no broker can lose.
"""

from __future__ import annotations

import os
import time
from typing import Any

from celery import Celery, signals

URL = f"broky://{os.environ['SERVERS']}"

app = Celery("shop")
app.conf.update(broker_transport="broky.kombu:Transport", broker_url=URL, result_backend=URL, task_track_started=True,
                broker_transport_options={"max_attempts": int(os.environ["ATTEMPTS_MAX"])})


def pad(text: str, size: int, seconds: float) -> str:
    time.sleep(seconds)
    return text.ljust(size)


def collect(results: list[str], expected: list[str]) -> str:
    assert results == expected, f"the callback has got {results}"
    return "collected"


def note(step: str, task: str) -> None:
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{step} {task} {os.environ['HOST']}\n")


def note_end(task_id: str, state: str, **_: Any) -> None:
    """Celery sends this signal after it has stored the result."""
    note("done" if state == "SUCCESS" else "failed", task_id)


app.task(pad, name="early")
app.task(pad, name="late", acks_late=True)
app.task(collect, name="collect", acks_late=True)
signals.worker_ready.connect(lambda **_: note("ready", os.environ["HOST"]), weak=False)
signals.task_received.connect(lambda request, **_: note("received", request.id), weak=False)
signals.task_prerun.connect(lambda task_id, **_: note("begun", task_id), weak=False)
signals.task_postrun.connect(note_end)
