"""Remembers which tasks have ended, so that a reader can tell an evicted result from the missing one of a waiting task.

The hash of a result's key selects one of 512 *pages*, which are not evictable. A page lists its last 100 entries, each with a
fingerprint and the time at which the result expires. So all pages take 650 kB, and know about 50,000 tasks.
The last entry with a fingerprint counts.

Small results are noted together, a second later, so that a task makes no further call. A caller can forget a result before
that. It therefore also adds an entry for the result's offset, which cancels the late note.
"""

from __future__ import annotations

import functools
import hashlib
import os
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from celery import signals

import broky

from ._errors import RareWarning
from ._retries import is_transient, patiently
from ._values import producer_of, read_many, unchanged

PAGES = 512
ENTRY = struct.Struct("<6sI")
"""A fingerprint, and a time in Unix seconds."""
PAGE_BYTES_MAX = 100 * ENTRY.size
NEVER = 2**32 - 1
DELAY_SECONDS = 1.0

_not_noted = RareWarning("tasks continue, but their evicted results can have the state PENDING: %s")


class Note(NamedTuple):
    key: str
    offset: int | None
    """Of the result, if it exists."""
    expiry: int
    """0 when the result is forgotten."""

    def append_to(self, page: bytes) -> bytes:
        cancellation = _hash(f"{self.key} {self.offset}")
        if not self.expiry:
            page += ENTRY.pack(cancellation, 0)
        elif cancellation in page:
            return page
        return (page + ENTRY.pack(_hash(self.key), self.expiry))[-PAGE_BYTES_MAX:]


class Ended:
    def __init__(self, client: broky.Client, prefix: str, ttl: float | None) -> None:
        self._client = client
        self._prefix = prefix
        self._ttl = ttl
        self._waiting: list[Note] = []
        self._lock = threading.Lock()
        self._pid = os.getpid()
        for shutdown in (signals.worker_process_shutdown, signals.worker_shutdown):
            shutdown.connect(self._flush, weak=False)

    def add(self, key: str, offset: int, *, at_once: bool) -> None:
        note = Note(key, offset, int(time.time() + self._ttl) if self._ttl else NEVER)
        if at_once:
            patiently(self._write, [note])
        else:
            self._write_soon([note])

    def forget(self, key: str, offset: int | None) -> None:
        patiently(self._write, [Note(key, offset, 0)])

    def evicted(self, keys: list[str]) -> list[str]:
        """Those keys whose task has ended, and whose result is gone before its time."""
        pages = self._read(map(self._page_of, keys))
        now = time.time()
        ended = [key for key in keys if (page := pages.get(self._page_of(key))) and _expiry_in(page.payload, key) > now]
        # A task can end after its caller has missed the result.
        stored = self._read(ended)
        return [key for key in ended if key not in stored]

    def _write_soon(self, notes: list[Note]) -> None:
        with self._lock:
            is_first = not self._waiting
            self._waiting += notes
        if is_first:
            timer = threading.Timer(DELAY_SECONDS, self._flush)
            timer.daemon = True
            timer.start()

    def _flush(self, **_: object) -> None:
        """Makes one attempt, so that an outage does not delay the end of a worker."""
        if os.getpid() != self._pid:  # a child inherits the handlers of signals, and perhaps a held lock
            return
        with self._lock:
            notes = self._waiting
            self._waiting = []
        try:
            self._write(notes)
        except broky.Error:
            self._write_soon(notes)

    def _write(self, notes: list[Note]) -> None:
        """Raises only transient errors, because no task may fail for its note."""
        by_page = defaultdict(list)
        for note in notes:
            by_page[self._page_of(note.key)].append(note)
        try:
            while by_page:
                for name, ticket in self._push(by_page).items():
                    try:
                        ticket.result()
                    except broky.ConditionFailedError:
                        continue
                    del by_page[name]
        except broky.Error as error:
            if is_transient(error):
                raise
            _not_noted.log(error)

    def _push(self, by_page: dict[str, list[Note]]) -> dict[str, broky.Ticket]:
        producer = producer_of(self._client, self._pid)
        pages = self._read(by_page)
        tickets = {}
        for name, notes in by_page.items():
            old = pages.get(name)
            payload = old.payload if old else b""
            for note in notes:
                payload = note.append_to(payload)
            tickets[name] = producer.push(name, payload, retain=True, ttl=self._ttl, **unchanged(old.offset if old else None))
        return tickets

    def _read(self, keys: Iterable[str]) -> dict[str, broky.Message]:
        return {value.key: value for value in read_many(self._client, list(set(keys)))}

    def _page_of(self, key: str) -> str:
        return f"{self._prefix}/ended/{int.from_bytes(_hash(key), 'little') % PAGES}"


@functools.cache
def shared_ended(client: broky.Client, prefix: str, ttl: float | None, _pid: int) -> Ended:
    """Celery has a backend for each thread. A child process needs its own timer."""
    return Ended(client, prefix, ttl)


def _hash(text: str) -> bytes:
    return hashlib.blake2b(text.encode(), digest_size=6).digest()


def _expiry_in(page: bytes, key: str) -> int:
    return int(dict(ENTRY.iter_unpack(page)).get(_hash(key), 0))
