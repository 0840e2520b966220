"""The application of scripts/bench/tasks. Its worker reads the broker from `BENCH_URL`."""

from __future__ import annotations

import os
from typing import Any

from celery import Celery


def create(url: str) -> Any:
    app = Celery("bench", broker=url, backend=url)
    if url.startswith("broky:"):
        app.conf.broker_transport = "broky.kombu:Transport"
    app.task(name="add", shared=False)(add)
    return app


def add(one: int, other: int) -> int:
    return one + other


if "BENCH_URL" in os.environ:
    app = create(os.environ["BENCH_URL"])
