"""Stores each result as a retained value. A caller that waits for results subscribes to them, and does not poll."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import re
import time
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import BackendGetMetaError, BackendStoreError, ChordError
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery.result import GroupResult, allow_join_result, result_from_tuple
from kombu.utils.encoding import ensure_bytes

import broky
from broky.kombu import _settings

from . import _retries
from ._chord import Chord, shared_chord
from ._ended import Ended, shared_ended
from ._errors import NoRoomError, ResultLostError, evicted_error, log, translated
from ._results import MARK, Results, payload_of
from ._values import TTL_SECONDS_MAX, Content, read_many
from ._watch import Watch

Meta = dict[str, Any]

LOST = "LOST"
"""The state of a task that has ended, and whose result is gone. FAILURE would also fail the later tasks of its chain."""


class Backend(KeyValueStoreBackend):
    """The result backend for URLs that begin with `broky://`."""

    READY_STATES = states.READY_STATES | {LOST}
    supports_autoexpire = True
    supports_native_join = True

    def __init__(self, url: str | None = None, expires: Any = None, **options: Any) -> None:
        super().__init__(url=url, expires=expires, **options)
        conf = self.app.conf
        self._settings = _settings.parse(url or "", conf.result_backend_transport_options or {})
        self._ttl = _ttl(self.expires)
        self._chord_ttl = _ttl(self.prepare_expires(conf.get("result_chord_expires")))
        if re.search(r"://[^:/;@]+@", url or ""):
            warnings.warn("write result_backend as broky://:TOKEN@HOST: without the colon, Celery prints the token", stacklevel=1)

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    @functools.cached_property
    def _client(self) -> broky.Client:
        return _settings.shared_client(self._settings)

    @functools.cached_property
    def _results(self) -> Results:
        return Results(self._client, self._ttl, lambda payload: self.decode(payload)["status"], self._ended)

    def _ended(self) -> Ended:
        return shared_ended(self._client, self._settings.prefix, self._ttl, os.getpid())

    def as_uri(self, include_password: bool = False) -> str:
        url = self.url or "broky://"
        return url if include_password else _settings.masked(url)

    def exception_safe_to_retry(self, error: BaseException) -> bool:
        return _retries.is_transient(error)

    def get(self, key: bytes) -> bytes | None:
        return self.mget([key])[0]

    def mget(self, keys: list[bytes]) -> list[bytes | None]:
        names = [self._key(key) for key in keys]
        with translated(BackendGetMetaError):
            found = {it.key: payload_of(self._client, it) for it in _retries.patiently(read_many, self._client, names)}
        return [found.get(name) for name in names]

    def set(self, key: bytes, value: str | bytes) -> None:
        name = self._key(key)
        values = self._results.values(name)
        with translated(BackendStoreError):
            values.write_large(ensure_bytes(value), functools.partial(values.write, name), lambda text: Content(text.encode()))

    def delete(self, key: bytes) -> None:
        name = self._key(key)
        values = self._results.values(name)
        with translated(BackendStoreError):
            old = values.read(name)
            if key.startswith(self.task_keyprefix):
                self._ended().forget(name, old.offset if old else None)
            values.remove([name, name + MARK])
            if old is not None:
                values.remove_pieces(old.headers)

    def _get_task_meta_for(self, task_id: str) -> Meta:
        key = self.get_key_for_task(task_id)
        try:
            if payload := self.get(key):
                return dict(self.decode_result(payload))
            with translated(BackendGetMetaError):
                for name in _retries.patiently(self._ended().evicted, [self._key(key)]):
                    raise evicted_error(name)
        except ResultLostError as error:
            return {"status": LOST, "result": error, "task_id": str(task_id)}
        return {"status": states.PENDING, "result": None}

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **_: Any
    ) -> Any:
        def failure(text: str) -> bytes:
            error = self.prepare_exception(BackendStoreError(text))
            return self._bytes({"status": states.FAILURE, "result": error, "traceback": None, "task_id": str(task_id)})

        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = str(task_id)
        is_end = request is not None and (state in states.READY_STATES or state == states.RETRY)
        with translated(functools.partial(BackendStoreError, state=state, task_id=task_id)), _retries.finishing(is_end):
            self._results.store(self._key(self.get_key_for_task(task_id)), state, self._bytes(meta), failure)
        return result

    def wait_for_pending(
        self, result: Any, callback: Any = None, propagate: bool = True, no_ack: bool = True, **waiting: Any
    ) -> Any:
        self._ensure_not_eager()
        for _, meta in self.get_many([result.id], **waiting):
            result._maybe_set_cache(meta)
        # This call raises the error of an earlier task in a chain, which is more telling than that of a later one.
        if not result.successful() and (on_interval := waiting.get("on_interval")):
            on_interval()
        return result.maybe_throw(propagate=propagate, callback=callback)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = 0.5,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: frozenset[str] = states.READY_STATES,
        **_: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yields the results as they become ready. `on_message` also gets the states before that."""
        pending = {self._key(self.get_key_for_task(task_id)): str(task_id) for task_id in task_ids}
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        watch = Watch(self._client, self._ended(), pending, self._key(self.task_keyprefix), deadline)
        intervals = 0
        with contextlib.closing(watch.changes(0.5 if interval is None else interval)) as changes:
            for change in changes:
                if change is not None:
                    key, payload = change
                    meta = self.decode_result(payload)
                    if on_message is not None:
                        on_message(meta)
                    if meta["status"] in READY_STATES:
                        yield pending.pop(key), meta
                    continue
                intervals += 1
                if time.monotonic() >= deadline:
                    raise ResultTimeoutError("The operation timed out.")
                if on_interval:
                    # Celery reads the results of the earlier tasks of a chain here.
                    with _retries.until(deadline):
                        on_interval()
                if max_iterations and intervals >= max_iterations:
                    return

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        """Also saves a header with nested groups, because the callback gets their results as nested lists."""
        group_id, results = header_result_args
        chord = self._chord(group_id)
        with translated(BackendStoreError):
            chord.begin()
            # Reading a lazy header here would run its generator before any task is sent.
            if type(results) in (list, tuple) and any(isinstance(result, GroupResult) for result in results):
                chord.set_header(self._bytes(self.app.GroupResult(group_id, results).as_tuple()))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        with translated(BackendStoreError):
            self._chord(group_id).set_size(chord_size)

    def add_to_chord(self, group_id: str, result: Any) -> None:
        with translated(BackendStoreError):
            self._chord(group_id).add_task()

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        def part(state: str, result: Any) -> bytes:
            return self._bytes([request.group_index, request.id, state, self.encode_result(result, state)])

        if not request.group or not request.id:
            return
        chord = self._chord(request.group)
        with translated(BackendStoreError), _retries.finishing():
            try:
                parts = chord.add_part(request.id, part(state, result), lambda it: part(states.FAILURE, BackendStoreError(it)))
            except NoRoomError as error:
                if chord.fail():
                    self._fail_chord(request, ChordError(f"broky: no room for the result of {request.id}: {error}"))
                return
            if parts is not None:
                self._finish_chord(request, chord, parts)

    def _finish_chord(self, request: Any, chord: Chord, parts: list[broky.Message]) -> None:
        try:
            _retries.patiently(maybe_signature(request.chord, app=self.app).delay, self._join(chord, parts))
        except Exception as error:  # noqa: BLE001 - the callback's result gets it
            self._fail_chord(request, error if isinstance(error, ChordError) else ChordError(f"Join error: {error!r}"))
        try:
            chord.remove()
        except broky.Error as error:
            log.warning("the records of the finished chord %r stay until they expire: %s", request.group, error)

    def _fail_chord(self, request: Any, error: ChordError) -> None:
        log.exception("Chord %r raised", request.group)
        self.chord_error_from_stack(maybe_signature(request.chord, app=self.app), error)

    def _join(self, chord: Chord, parts: list[broky.Message]) -> list[Any]:
        """The argument of the callback. Raises when a header task has failed."""
        decoded = (self.decode(chord.payload_of(part)) for part in parts)
        outcomes = {
            task_id: (state, self.exception_to_python(result) if state in states.EXCEPTION_STATES else result)
            # Tasks that have joined a running header have no index.
            for _, task_id, state, result in sorted(decoded, key=lambda it: (it[0] is None, it[0] or 0))
        }
        if (header := chord.header()) is not None:
            return list(self._nest(result_from_tuple(self.decode(header), self.app), outcomes))
        for task_id, (state, value) in outcomes.items():
            if state in states.PROPAGATE_STATES:
                raise ChordError(f"Dependency {task_id} raised {value!r}") from value
        return [value for _, value in outcomes.values()]

    def _nest(self, result: Any, outcomes: dict[str, tuple[str, Any]]) -> Any:
        """Prefers the parts to the stored results, which may be evicted."""
        if isinstance(result, GroupResult):
            return [self._nest(child, outcomes) for child in result.results]
        if result.id not in outcomes:
            with allow_join_result():
                return result.get(timeout=self.app.conf.result_chord_join_timeout)
        state, value = outcomes[result.id]
        if state in states.PROPAGATE_STATES:
            raise value
        return value

    def _chord(self, group_id: str) -> Chord:
        return shared_chord(self._client, self._key(self.get_key_for_chord(group_id)), self._chord_ttl)

    def _bytes(self, data: Any) -> bytes:
        return bytes(ensure_bytes(self.encode(data)))

    def _key(self, key: bytes) -> str:
        return f"{self._settings.prefix}/{key.decode()}"


def _ttl(seconds: float | None) -> float | None:
    """A time to live ends at 49 days. A longer one must not become shorter."""
    return seconds if seconds and seconds <= TTL_SECONDS_MAX else None
