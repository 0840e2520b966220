"""The progress of one chord, as retained values in a partition of its own. They are not evictable.

Each header task stores its *part*, and then counts its return in the chord's *state*. A task can return twice after the
death of a worker, so that count is only an upper bound. When it reaches the chord's size, the parts decide.

The task that finds all parts *claims* the callback. Only that task can claim it again: when its worker dies before the
callback is sent, its next run sends it.

All workers share that count, which is one value. To keep conflicts rare, the threads of a process count
together, and processes back off.

The state expires when the chord is idle. The other values live twice as long, and a returning task renews them when the
value `renewed` has expired. The *plan* is a copy of the size. It repairs a state that a task has created in an empty
cluster, because a restore replaces no value.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import random
import threading
import time
import uuid
from collections.abc import Callable
from typing import NamedTuple

import broky

from ._errors import NoRoomError
from ._values import TTL_SECONDS_MAX, Content, Values, unchanged

SENDING = "!sending"
"""The claimant until the sender reports the size."""
FAILED = "!failed"
"""The claimant of a chord that had no room."""
EPOCH = "celery-epoch"
STATE_BYTES = 128
"""A state is padded to this length, so that its changes also fit when the values are full."""
BACKOFF_SECONDS_MAX = 1.0

_jitter = random.SystemRandom()  # tasks may seed the shared generator


class State(NamedTuple):
    size: int | None = None
    """The number of header tasks. Celery reports it before it sends the last one."""
    added: int = 0
    """Tasks that have joined the header while it ran."""
    returns: int = 0
    claimant: str | None = None
    epoch: bytes = b""
    """Changes with each correction of `returns`. It is stored as a header."""

    def is_reached_by(self, count: int) -> bool:
        return self.size is not None and count >= self.size + self.added

    def encode(self) -> Content:
        fields = self._asdict()
        del fields["epoch"]
        return Content(json.dumps(fields).ljust(STATE_BYTES).encode(), {EPOCH: self.epoch})

    @classmethod
    def decode(cls, value: broky.Message | None) -> State:
        return cls() if value is None else cls(**json.loads(value.payload), epoch=value.headers.get(EPOCH, b""))


class Chord:
    """Its writes raise `NoRoomError`."""

    def __init__(self, client: broky.Client, partition: str, idle: float | None) -> None:
        """The state ends after `idle` seconds without a change."""
        self._partition = partition
        self._idle = idle
        self._lifetime = min(2 * (idle or math.inf), TTL_SECONDS_MAX)
        self._values = Values(client, partition, self._lifetime)
        self._lock = threading.Lock()
        self._uncounted: list[object] = []
        self._counted = State()
        """The state after the last count of this process."""
        self._renewal_due = -math.inf

    def begin(self) -> None:
        first = State(claimant=SENDING, epoch=_new_epoch())
        if self._values.write(self._key("state"), first.encode(), if_absent=True, ttl=self._idle) is None:
            self._change("state", lambda it: first if it.claimant == FAILED else it)
        else:
            self._take_renewal()

    def set_size(self, size: int) -> None:
        # Celery also reports the size of groups that are no chords. They have no state yet, and no task removes theirs.
        content = State(size).encode()
        if self._values.write(self._key("state"), content, if_absent=True, ttl=self._idle, evictable=True) is not None:
            return
        state = self._change("state", lambda it: it if it.claimant == FAILED else it._replace(size=size, claimant=None))
        self._save_plan(state)

    def add_task(self) -> None:
        self._save_plan(self._change("state", lambda it: it._replace(added=it.added + 1), may_repeat=False))

    def set_header(self, header: bytes) -> None:
        self._set("header", header, str.encode)

    def header(self) -> bytes | None:
        value = self._values.read(self._key("header"))
        return None if value is None else self.payload_of(value)

    def payload_of(self, value: broky.Message) -> bytes:
        return self._values.payload_of(value)

    def add_part(self, task_id: str, part: bytes, failure: Callable[[str], bytes]) -> list[broky.Message] | None:
        """Records the return of a task. Returns all parts if this task must send the callback."""
        self._set(f"parts/{task_id}", part, failure)
        state, has_counted = self._count()
        if state.claimant == FAILED:
            self._remove_all_but_state()
        elif state.claimant == task_id or (has_counted and state.claimant is None and state.is_reached_by(state.returns)):
            return self._claim(task_id, state)
        elif has_counted:
            self._renew_if_due()
        return None

    def fail(self) -> bool:
        """Ends the chord, and frees its room. Returns whether this call must report the failure."""
        epoch = _new_epoch()
        failed = State(claimant=FAILED, epoch=epoch)
        try:
            state = self._change("state", lambda it: failed if it.claimant in (None, SENDING) else it)
        except NoRoomError:
            state = failed
        if state.claimant == FAILED:
            self._remove_all_but_state()
        return state.epoch == epoch

    def remove(self) -> None:
        # Without its size, the chord cannot send its callback again.
        self._values.remove([self._key("plan"), self._key("state")])
        self._remove_all_but_state()

    def _count(self) -> tuple[State, bool]:
        """Counts one return. Also returns whether this thread has written the count, for itself and the waiting ones."""
        ticket = object()
        self._uncounted.append(ticket)
        with self._lock:
            if ticket not in self._uncounted:
                return self._counted, False
            count = len(self._uncounted)
            state = self._change("state", lambda it: it._replace(returns=it.returns + count))
            if state.size is None and state.claimant is None:
                state = self._repair(state)
            del self._uncounted[:count]
            self._counted = state
            return state, True

    def _repair(self, state: State) -> State:
        plan = State.decode(self._values.read(self._key("plan")))
        if (size := plan.size) is None:
            return state

        def repair(it: State) -> State:
            # The count is too high, so the parts correct it.
            added = it.added + plan.added
            return State(size, added, it.returns + size + added) if it.size is None and it.claimant is None else it

        return self._change("state", repair)

    def _claim(self, task_id: str, counted: State) -> list[broky.Message] | None:
        parts = self._values.read_all(self._key("parts/"))

        def claim(it: State) -> State:
            if it.claimant is None and it.is_reached_by(len(parts)):
                return it._replace(claimant=task_id)
            if it.claimant is None and it.epoch == counted.epoch:
                # Without this correction, each repeated return would cost one more read of all parts.
                return it._replace(returns=len(parts) + it.returns - counted.returns, epoch=b"")
            return it

        state = self._change("state", claim)
        if state.claimant is None and state.size is not None:
            self._renew_if_due()
        return parts if state.claimant == task_id else None

    def _renew_if_due(self) -> None:
        """After each return, all values have at least 5/8 of their lifetime left. The state has half of it."""
        if time.monotonic() >= self._renewal_due:
            self._renewal_due = time.monotonic() + self._lifetime / 8
            if self._take_renewal():
                skipped = (self._key("state"), self._key("renewed"))
                self._values.renew(it for it in self._values.read_all(self._key("")) if it.key not in skipped)

    def _take_renewal(self) -> bool:
        with contextlib.suppress(NoRoomError):
            options = {"if_absent": True, "ttl": self._lifetime / 4, "evictable": True}
            return self._values.write(self._key("renewed"), Content(b"1"), **options) is not None
        return True

    def _save_plan(self, state: State) -> None:
        if state.size is not None:
            with contextlib.suppress(NoRoomError):
                self._change("plan", lambda it: it._replace(size=state.size, added=max(it.added, state.added)))

    def _change(self, name: str, change: Callable[[State], State], *, may_repeat: bool = True) -> State:
        """With `may_repeat`, a write without an answer can apply the change twice. Otherwise it raises."""
        write = self._values.write if may_repeat else self._values.write_once
        ttl = self._idle if name == "state" else self._lifetime
        backoff = 0.0
        while True:
            began = time.monotonic()
            value = self._values.read(self._key(name))
            old = State.decode(value)
            if (state := change(old)) == old:
                return state
            state = state if state.epoch else state._replace(epoch=_new_epoch())
            if write(self._key(name), state.encode(), ttl=ttl, **unchanged(value.offset if value else None)) is not None:
                return state
            backoff = min(4 * max(backoff, time.monotonic() - began), BACKOFF_SECONDS_MAX)
            time.sleep(_jitter.uniform(0, backoff))

    def _set(self, name: str, payload: bytes, failure: Callable[[str], bytes]) -> None:
        self._values.write_large(payload, functools.partial(self._values.write, self._key(name)), lambda it: Content(failure(it)))

    def _remove_all_but_state(self) -> None:
        self._values.remove(it.key for it in self._values.read_all(self._key("")) if it.key != self._key("state"))

    def _key(self, name: str) -> str:
        return f"{self._partition}/{name}"


def shared_chord(client: broky.Client, partition: str, idle: float | None) -> Chord:
    """The object that the threads of this process share. A second one for the same chord only costs time."""
    return _cached_chord(client, partition, idle, os.getpid())


@functools.lru_cache(maxsize=256)
def _cached_chord(client: broky.Client, partition: str, idle: float | None, _pid: int) -> Chord:
    return Chord(client, partition, idle)


def _new_epoch() -> bytes:
    return uuid.uuid4().hex.encode()
