"""Waits for results by a subscription.

A key without a value usually belongs to a waiting task. But its result can also be evicted, or pushed as a plain message
for lack of room. The log shows both for a while, and `Ended` knows an eviction for longer. Reading them costs more, so it
happens once for a key, after an idle interval.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from typing import Any, TypeVar

from celery.exceptions import BackendGetMetaError

import broky
from broky.kombu._settings import literal

from . import _retries
from ._ended import Ended
from ._errors import evicted_error, translated
from ._results import MARK, payload_of
from ._values import KEYS_PER_CALL, read_many

T = TypeVar("T")
Change = tuple[str, bytes]
"""A key, and its new payload."""


class Watch:
    def __init__(self, client: broky.Client, ended: Ended, pending: Collection[str], beginning: str, deadline: float) -> None:
        """The caller removes each ready key from `pending`. All keys start with `beginning`."""
        self._client = client
        self._ended = ended
        self._pending = pending
        self._beginning = beginning
        self._deadline = deadline
        self._seen: dict[str, int] = {}
        self._unsearched: Iterator[str] = iter(())

    def changes(self, interval: float) -> Generator[Change | None, None, None]:
        """Yields each state of the pending keys until none is left, and `None` after each interval."""
        with translated(BackendGetMetaError):
            yield from self._read()
            if self._pending:
                yield None
            while self._pending:
                try:
                    yield from self._follow(interval)
                except broky.SubscribeError as error:
                    if not error.retryable or time.monotonic() >= self._deadline:
                        raise
                    yield from self._read()

    def _follow(self, interval: float) -> Iterator[Change | None]:
        is_wide = len(self._pending) > KEYS_PER_CALL
        keys = list(self._pending)
        patterns = [literal(self._beginning) + "*"] if is_wide else [literal(key) for key in keys]
        options = {} if is_wide else {"partitions": keys, "start": "latest"}
        with self._call(self._client.subscribe, patterns, follow_new_clusters=True, **options) as subscription:
            if is_wide:
                yield from self._read()
            while self._pending:
                count = len(self._pending)
                yield from self._receive(subscription, min(time.monotonic() + interval, self._deadline))
                if len(self._pending) == count and subscription.outage is None:
                    yield from self._search_log()
                if self._pending:
                    yield None

    def _receive(self, subscription: broky.Subscription, end: float) -> Iterator[Change]:
        while self._pending:
            try:
                yield from self._news(subscription.receive_batch(max(end - time.monotonic(), 0)))
            except broky.GapError:
                yield from self._read()
            except broky.ReceiveTimeoutError:
                return
            if time.monotonic() >= end:
                return

    def _read(self) -> Iterator[Change]:
        keys = list(self._pending)
        self._unsearched = (key for key in keys if key in self._pending)
        return self._news(self._call(read_many, self._client, keys))

    def _search_log(self) -> Iterator[Change]:
        if not (keys := list(itertools.islice(self._unsearched, KEYS_PER_CALL))):
            return
        try:
            latest, evicted = self._read_log(keys)
            evicted.update(self._ended.evicted(keys))
        except broky.Error as error:
            if not error.retryable:
                raise
            self._unsearched = iter([*keys, *self._unsearched])
            return
        yield from self._news(latest)
        for key in evicted:
            if key in self._pending:
                raise evicted_error(key)

    def _read_log(self, keys: list[str]) -> tuple[Iterable[broky.Message], set[str]]:
        """The last state of each key in the log, and the keys of which only the eviction of a result is left."""
        marks = [literal(key + MARK) for key in keys]
        # The marks come first: when one is evicted meanwhile, the log has that notice.
        unfinished = {mark.partition for mark in self._client.values(marks, partitions=keys)}
        latest: dict[str, broky.Message] = {}
        evicted: set[str] = set()
        patterns = [*map(literal, keys), *marks]
        with self._client.subscribe(patterns, partitions=keys, start="earliest", until="now", on_gap=lambda _: None) as log:
            while True:
                try:
                    message = log.receive(_retries.RETRY_SECONDS)
                except broky.ClosedError:
                    return latest.values(), evicted - latest.keys() - unfinished
                if message.key.endswith(MARK):
                    evicted.discard(message.partition)
                elif message.is_eviction:
                    evicted.add(message.key)
                else:
                    latest[message.key] = message

    def _news(self, messages: Iterable[broky.Message]) -> Iterator[Change]:
        for message in messages:
            key = message.key
            if key not in self._pending or self._seen.get(key) == message.offset:
                continue
            self._seen[key] = message.offset
            if payload := (self._call(payload_of, self._client, message) if message.headers else message.payload):
                yield key, payload

    def _call(self, call: Callable[..., T], *arguments: Any, **options: Any) -> T:
        with _retries.until(self._deadline):
            return _retries.patiently(call, *arguments, **options)
