"""Stores each result as a retained value. A caller that waits for results subscribes to them, and does not poll."""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import BackendError, BackendGetMetaError, BackendStoreError, ChordError
from celery.exceptions import TimeoutError as ResultTimeoutError
from celery.result import GroupResult, allow_join_result, result_from_tuple

import broky
from broky.kombu import _settings

from ._chord import Chord
from ._values import patiently, replace

KEYS_PER_CALL = 1024
TTL_SECONDS_MAX = 49 * 86_400

Meta = dict[str, Any]
log = logging.getLogger("broky.celery")


class Backend(KeyValueStoreBackend):
    """The result backend for URLs that begin with `broky://`."""

    supports_autoexpire = True
    supports_native_join = True

    def __init__(self, url: str | None = None, expires: Any = None, **options: Any) -> None:
        super().__init__(url=url, expires=expires, **options)
        conf = self.app.conf
        self._settings = _settings.parse(url or "", conf.result_backend_transport_options or {})
        self._ttl = _ttl(self.expires)
        self._chord_ttl = _ttl(self.prepare_expires(conf.get("result_chord_expires")))

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    @functools.cached_property
    def _client(self) -> broky.Client:
        return _settings.shared_client(self._settings)

    def as_uri(self, include_password: bool = False) -> str:
        url = self.url or "broky://"
        return url if include_password else _settings.masked(url)

    def exception_safe_to_retry(self, error: BaseException) -> bool:
        return isinstance(error.__cause__, broky.Error) and error.__cause__.retryable

    def get(self, key: bytes) -> bytes | None:
        with _translated(BackendGetMetaError):
            value = patiently(self._client.value, self._key(key))
        return None if value is None else value.payload

    def mget(self, keys: list[bytes]) -> list[bytes | None]:
        if len(keys) == 1:
            return [self.get(keys[0])]
        names = [self._key(key) for key in keys]
        found: dict[str, bytes] = {}
        with _translated(BackendGetMetaError):
            for start in range(0, len(names), KEYS_PER_CALL):
                some = names[start : start + KEYS_PER_CALL]
                values = patiently(self._client.values, [_settings.literal(name) for name in some], partitions=some)
                found.update((value.key, value.payload) for value in values)
        return [found.get(name) for name in names]

    def set(self, key: bytes, value: str | bytes) -> None:
        with _translated(BackendStoreError):
            self._client.set_value(self._key(key), value, ttl=self._ttl)

    def delete(self, key: bytes) -> None:
        with _translated(BackendStoreError):
            self._client.set_value(self._key(key), b"")

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **_: Any
    ) -> Any:
        """Never replaces a success, which a second run of the task could do. The first write needs no read."""
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        payload = self.encode({**meta, "task_id": str(task_id)})
        key = self._key(self.get_key_for_task(task_id))
        old = None
        with _translated(functools.partial(BackendStoreError, state=state, task_id=task_id)):
            while old is None or self.decode(old.payload)["status"] != states.SUCCESS:
                if replace(self._client, old, key, payload, ttl=self._ttl):
                    break
                old = patiently(self._client.value, key)
        return result

    def wait_for_pending(
        self, result: Any, callback: Any = None, propagate: bool = True, no_ack: bool = True, **waiting: Any
    ) -> Any:
        self._ensure_not_eager()
        for _, meta in self.get_many([result.id], **waiting):
            result._maybe_set_cache(meta)
        # This call raises the error of an earlier task in a chain, which is more telling than that of a later one.
        if on_interval := waiting.get("on_interval"):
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
        pending = {self.get_key_for_task(task_id): str(task_id) for task_id in task_ids}
        interval = 0.5 if interval is None else interval
        started = time.monotonic()
        intervals = 0
        with contextlib.closing(self._watch(pending, interval, timeout)) as changes:
            for key, payload in changes:
                if payload is not None:
                    meta = self.decode_result(payload)
                    if on_message is not None:
                        on_message(meta)
                    if meta["status"] in READY_STATES:
                        yield pending.pop(key), meta
                    continue
                intervals += 1
                if timeout is not None and time.monotonic() - started >= timeout:
                    raise ResultTimeoutError("The operation timed out.")
                if on_interval:
                    on_interval()
                if max_iterations and intervals >= max_iterations:
                    return

    def _watch(
        self, pending: dict[bytes, str], interval: float, timeout: float | None
    ) -> Generator[tuple[bytes, bytes | None], None, None]:
        """Yields each state of the pending keys until none is left, and an empty pair after each interval."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        seen: dict[bytes, bytes] = {}

        def changes(values: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[bytes, bytes]]:
            for key, payload in values:
                if key in pending and payload and seen.get(key) != payload:
                    seen[key] = payload
                    yield key, payload
                if key not in pending:
                    seen.pop(key, None)

        def read() -> Iterator[tuple[bytes, bytes]]:
            keys = list(pending)
            return changes(zip(keys, self.mget(keys)))

        yield from read()
        if not pending:
            return
        yield b"", None
        with _translated(BackendGetMetaError), patiently(self._subscribe, list(pending)) as subscription:
            yield from read()
            tick = time.monotonic() + interval
            while pending:
                try:
                    message = subscription.receive(max(min(tick, deadline) - time.monotonic(), 0))
                    yield from changes([(message.key_bytes[len(self._key(b"")) :], message.payload)])
                except broky.GapError:
                    yield from read()
                except broky.ReceiveTimeoutError:
                    pass
                if pending and time.monotonic() >= min(tick, deadline):
                    tick = time.monotonic() + interval
                    yield b"", None

    def _subscribe(self, keys: list[bytes]) -> broky.Subscription:
        if len(keys) > KEYS_PER_CALL:
            return self._client.subscribe(_settings.literal(self._key(self.task_keyprefix)) + "*", follow_new_clusters=True)
        names = [self._key(key) for key in keys]
        return self._client.subscribe([_settings.literal(name) for name in names], partitions=names, follow_new_clusters=True)

    def apply_chord(self, header_result_args: tuple[str, Any], body: Any, **_: Any) -> None:
        """Saves a header with nested groups, because the callback gets their results as nested lists."""
        group_id, results = header_result_args
        # Reading a lazy header here would run its generator before any task is sent.
        if type(results) in (list, tuple) and any(isinstance(result, GroupResult) for result in results):
            with _translated(BackendStoreError):
                self._chord(group_id).set_header(self.encode(self.app.GroupResult(group_id, results).as_tuple()))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        with _translated(BackendStoreError):
            self._chord(group_id).set_size(chord_size)

    def add_to_chord(self, group_id: str, result: Any) -> None:
        with _translated(BackendStoreError):
            self._chord(group_id).add_task()

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if not request.group or not request.id:
            return
        chord = self._chord(request.group)
        part = self.encode([request.group_index, request.id, state, self.encode_result(result, state)])
        with _translated(BackendStoreError):
            parts = chord.add_part(request.id, part)
        if parts is None:
            return
        callback = maybe_signature(request.chord, app=self.app)
        try:
            callback.delay(self._join(chord, parts))
        except Exception as error:
            log.exception("Chord %r raised", request.group)
            failure = error if isinstance(error, ChordError) else ChordError(f"Join error: {error!r}")
            self.chord_error_from_stack(callback, failure)
        try:
            chord.remove()
        except broky.Error as error:
            log.warning("the records of the finished chord %r stay until they expire: %s", request.group, error)

    def _join(self, chord: Chord, parts: list[bytes]) -> list[Any]:
        """The argument of the callback. Raises `ChordError` when a header task has failed."""
        if (header := chord.header()) is not None:
            nested = result_from_tuple(self.decode(header), self.app)
            with allow_join_result():
                return list(nested.join_native(timeout=self.app.conf.result_chord_join_timeout, propagate=True))
        results = []
        # Tasks that have joined a running header have no index.
        for _, task_id, state, result in sorted(map(self.decode, parts), key=lambda it: (it[0] is None, it[0] or 0)):
            value = self.exception_to_python(result) if state in states.EXCEPTION_STATES else result
            if state in states.PROPAGATE_STATES:
                raise ChordError(f"Dependency {task_id} raised {value!r}") from value
            results.append(value)
        return results

    def _chord(self, group_id: str) -> Chord:
        return Chord(self._client, self._key(self.get_key_for_chord(group_id)), self._chord_ttl)

    def _key(self, key: bytes) -> str:
        return f"{self._settings.prefix}/{key.decode()}"


def _ttl(seconds: float | None) -> float | None:
    """A time to live ends at 49 days. A longer one must not become shorter."""
    return seconds if seconds and seconds <= TTL_SECONDS_MAX else None


@contextlib.contextmanager
def _translated(kind: Callable[[str], BackendError]) -> Iterator[None]:
    try:
        yield
    except broky.ConfigError:
        raise
    except broky.Error as error:
        raise kind(f"broky: {error}") from error
