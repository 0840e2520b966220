"""Writes the states of tasks, as evictable values. A lack of room never raises, because that would fail the task.

A node can reject a state, for example with a user's `retained_max` below its size. The state is then pushed as a
plain message. `Watch` finds it while the log has it.

The notice of an eviction does not say whether the task had ended. So each state before the end is followed by a *mark*, a
small value that is evicted after that state.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable

from celery import states

import broky

from ._ended import Ended
from ._errors import NoRoomError, RareWarning, ResultLostError
from ._retries import patiently
from ._values import LOST, MESSAGE_BYTES_MAX, PIECES, TOO_LARGE, Content, Values, unchanged

STATE = "celery-state"
"""The header of a stand-in with the task's real state."""
MARK = "/unfinished"
LARGE_BYTES = 64 << 10
"""Results from this size on can fill the room within a second. So `Ended` notes them at once."""

_no_room = RareWarning("tasks continue, but %s and perhaps further results are not stored: %s")


class Results:
    def __init__(self, client: broky.Client, ttl: float | None, state_in: Callable[[bytes], str], ended: Callable[[], Ended]) -> None:
        self._client = client
        self._ttl = ttl
        self._state_in = state_in
        self._ended = ended
        self._unfinished: tuple[str, int | None] = ("", None)
        """The key and the offset of the last unfinished state. The task's next write then needs no read."""

    def store(self, key: str, state: str, payload: bytes, failure: Callable[[str], bytes]) -> None:
        """Never replaces a success, which a second run of the task could do. `failure` encodes a stand-in."""
        values = self.values(key)
        write = functools.partial(self._write, values, key, state)
        try:
            values.write_large(payload, write, lambda text: Content(failure(text), {STATE: state.encode()}))
        except NoRoomError as error:
            _no_room.log(key, error)
            if not self._announce(key, Content(payload)) and state in states.READY_STATES:
                loss = Content(failure(f"broky: {error}"), {STATE: state.encode(), LOST: str(error).encode()})
                try:
                    write(loss)
                except NoRoomError:
                    self._announce(key, loss)

    def values(self, key: str) -> Values:
        return Values(self._client, key, self._ttl, evictable=True)

    def _write(self, values: Values, key: str, state: str, content: Content) -> None:
        is_large = PIECES in content.headers or len(content.payload) >= LARGE_BYTES
        last_key, last_offset = self._unfinished
        expected = last_offset if last_key == key else None
        old = None
        while (offset := values.write(key, content, **unchanged(expected))) is None:
            old = values.read(key)
            expected = None if old is None else old.offset
            if old is not None and Content(old.payload, old.headers) == content and PIECES in content.headers:
                old = None  # an attempt without an answer has stored it, so its pieces must stay
            elif old is not None and self._is_success(old):
                values.remove_pieces(content.headers)
                self._ended().add(key, old.offset, at_once=is_large)
                return
        if old is not None:
            values.remove_pieces(old.headers)
        is_ready = state in states.READY_STATES
        self._unfinished = ("", None) if is_ready or content.headers else (key, offset)
        if not is_ready or expected is not None:
            values.write_soon(key + MARK, b"" if is_ready else b"1")
        if is_ready:
            self._ended().add(key, offset, at_once=is_large)

    def _is_success(self, value: broky.Message) -> bool:
        return bool((value.headers.get(STATE, b"").decode() or self._state_in(value.payload)) == states.SUCCESS)

    def _announce(self, key: str, content: Content) -> bool:
        """Returns whether the content fits into a message."""
        if len(content.payload) >= MESSAGE_BYTES_MAX:
            return False
        try:
            patiently(self._client.push, key, content.payload, headers=content.headers, ttl=self._ttl)
        except broky.PushRejectedError as error:
            if error.code not in TOO_LARGE:
                raise
            return False
        return True


def payload_of(client: broky.Client, message: broky.Message) -> bytes | None:
    """Raises `ResultLostError`, except for the state of an unfinished task, which a later state replaces."""
    if not (headers := message.headers):
        return message.payload
    is_unfinished = STATE in headers and headers[STATE].decode() not in states.READY_STATES
    with contextlib.suppress(ResultLostError) if is_unfinished else contextlib.nullcontext():
        return Values(client, message.key).payload_of(message)
    return None
