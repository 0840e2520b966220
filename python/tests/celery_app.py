"""The application of test_celery.py. Each run of a task appends a line to the file `$RUNS`, which no broker can lose."""

import json
import os
import signal
import time
from pathlib import Path

from celery import Celery


def create(settings):
    app = Celery("shop", set_as_current=True)
    app.conf.update(broker_transport="broky.kombu:Transport", **settings)

    @app.task(name="add", shared=False)
    def add(one, other):
        return one + other

    @app.task(name="note", shared=False)
    def note(label, seconds=0):
        time.sleep(seconds)
        record(label)
        return label

    @app.task(name="note_until", shared=False)
    def note_until(label, file):
        """Runs until the test creates the file."""
        record(f"{label} began")
        while not Path(file).exists():
            time.sleep(0.02)
        record(label)
        return label

    @app.task(name="stubborn", bind=True, shared=False, max_retries=None)
    def stubborn(self, label):
        if self.request.retries < 2:
            raise self.retry(countdown=0.1)
        record(label)
        return label

    @app.task(name="collect", shared=False)
    def collect(results, label):
        record(label)
        return results

    @app.task(name="text", shared=False)
    def text(size):
        return "x" * size

    @app.task(name="crash", shared=False, acks_late=True, reject_on_worker_lost=True)
    def crash():
        record("crash")
        os.kill(os.getpid(), signal.SIGKILL)

    return app


def record(label):
    with open(os.environ["RUNS"], "a") as file:
        file.write(f"{label}\n")


if "SETTINGS" in os.environ:
    app = create(json.loads(os.environ["SETTINGS"]))
