"""The progress of one chord, as retained values in a partition of its own.

Each header task stores its *part*, and then counts its return in the chord's *state*. A task can return twice after the
death of a worker, so that count is only an upper bound. When it reaches the chord's size, the parts decide.

The task that finds all parts *claims* the callback. Only that task can claim it again: when its worker dies before the
callback is sent, its next run sends it.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass

import broky
from broky.kombu._settings import literal

from ._values import patiently, replace

TTL_SECONDS = 49 * 86_400
"""The parts of a chord that never ends stay this long. A finished chord removes them."""


@dataclass
class State:
    size: int | None = None
    """The number of header tasks. Celery reports it before it sends the last one."""
    added: int = 0
    """Tasks that have joined the header while it ran."""
    returns: int = 0
    claimant: str | None = None

    def is_reached_by(self, count: int) -> bool:
        return self.size is not None and count >= self.size + self.added


class Chord:
    def __init__(self, client: broky.Client, partition: str, idle: float | None) -> None:
        """The state ends after `idle` seconds without a change. Celery also reports the size of groups that are no chords."""
        self._client = client
        self._partition = partition
        self._idle = idle

    def set_size(self, size: int) -> None:
        def change(state: State) -> None:
            state.size = size
            state.claimant = None

        self._change_state(change)

    def add_task(self) -> None:
        def change(state: State) -> None:
            state.added += 1

        self._change_state(change)

    def set_header(self, header: str | bytes) -> None:
        self._set("header", header)

    def header(self) -> bytes | None:
        value = patiently(self._client.value, self._key("header"), partition=self._partition)
        return None if value is None else value.payload

    def add_part(self, task_id: str, part: str | bytes) -> list[bytes] | None:
        """Records the return of a task. Returns all parts if this task must send the callback."""

        def count(state: State) -> None:
            state.returns += 1

        def claim(state: State) -> None:
            if state.claimant is None and state.is_reached_by(len(parts)):
                state.claimant = task_id

        self._set(f"parts/{task_id}", part)
        state = self._change_state(count)
        if not state.is_reached_by(state.returns):
            return None
        parts = self._values("parts/")
        return [it.payload for it in parts] if self._change_state(claim).claimant == task_id else None

    def remove(self) -> None:
        # Without its state, the chord cannot send its callback again.
        self._client.set_value(self._key("state"), b"", partition=self._partition)
        with self._client.producer() as producer:
            for value in self._values(""):
                producer.push(value.key, b"", retain=True, partition=self._partition)

    def _change_state(self, change: Callable[[State], None]) -> State:
        while True:
            old = patiently(self._client.value, self._key("state"), partition=self._partition)
            state = State() if old is None else State(**json.loads(old.payload))
            before = asdict(state)
            change(state)
            if asdict(state) == before:
                return state
            payload = json.dumps(asdict(state))
            if replace(self._client, old, self._key("state"), payload, partition=self._partition, ttl=self._idle):
                return state

    def _set(self, name: str, payload: str | bytes) -> None:
        self._client.set_value(self._key(name), payload, partition=self._partition, ttl=TTL_SECONDS)

    def _values(self, beginning: str) -> list[broky.Message]:
        return patiently(self._client.values, literal(self._key(beginning)) + "*", partitions=self._partition)

    def _key(self, name: str) -> str:
        return f"{self._partition}/{name}"
