"""Helpers of the tests of the result backend and of the Channels layer."""

import contextlib
import functools
import importlib
import sys
import types

import broky
import pytest
from celery.app.task import Context

from checks.script import RELEASES, released_source


class Header:
    """Makes the calls of a chord's sender and workers. `sent` gets the argument of each callback."""

    def __init__(self, backend, size, name="g", results=()):
        self.backend = backend
        self.name = name
        self.sent = []
        self.callback = backend.app.tasks["collect"].s("end").set(task_id=f"{name} callback")
        self.callback.delay = self.sent.append
        backend.apply_chord((name, results), self.callback)
        backend.set_chord_size(name, size)

    def finish(self, index, result=None, backend=None):
        request = Context(id=f"{self.name}{index}", group=self.name, group_index=index, chord=self.callback)
        (backend or self.backend).mark_as_done(request.id, result or index, request=request)


def fill_values(client):
    """Takes all room with values that never give way. Returns their keys."""
    keys = []
    for size in (100_000, 1000, 1):
        with contextlib.suppress(broky.PushRejectedError):
            while True:
                client.set_value(key := f"filler.{len(keys)}", b"x" * size)
                keys.append(key)
    return keys


@functools.cache
def released(adapter):
    """An adapter of the last release, on today's client."""
    package = sys.modules.setdefault("released_broky", types.ModuleType("released_broky"))
    try:
        package.__path__ = [str(released_source(RELEASES[-1]) / "python" / "package" / "broky")]
    except SystemExit:
        pytest.skip("this checkout lacks the history with the last release")
    return importlib.import_module(f"released_broky.{adapter}")
