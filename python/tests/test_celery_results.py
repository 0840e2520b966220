"""The result backend with full values, large results, wide chords, and beside its released version. No worker runs here."""

import concurrent.futures
import itertools
import os
import threading
import time

import broky
import pytest
from adapters_support import Header, fill_values, released
from broky.celery import Backend, ResultLostError, _ended, _results, _values
from broky.testing import Node
from celery.exceptions import ChordError
from celery.exceptions import TimeoutError as ResultTimeoutError
from conftest import IS_LONG, SECONDS, long_only, until
from test_celery import Shop


@pytest.fixture
def broky_node():
    """Has room for the largest result and the widest chord."""
    with Node("--memory", "512MiB", "--workers", "1") as node:
        yield node


@pytest.fixture
def app(broky_node, tmp_path):
    with Shop(tmp_path, f"broky://{broky_node.address}") as shop:
        yield shop.app


@pytest.fixture
def small(tmp_path):
    """An application on a node with 8 MiB for values. Results may take 16 MiB."""
    with (
        Node("--memory", "32MiB", "--workers", "1", "--message-max", "128KiB", "--vbuckets", "1") as node,
        Shop(tmp_path, f"broky://{node.address}") as shop,
        broky.connect(node.address) as shop.app.client,
    ):
        yield shop.app


@pytest.fixture
def calls(monkeypatch):
    """The name and the key of each call that waits for a node. The timer for ended tasks makes none of them."""
    made = []
    for name in ("value", "values", "set_value", "subscribe"):
        def call(self, key, *arguments, name=name, real=getattr(broky.Client, name), **options):  # noqa: B008
            if not isinstance(threading.current_thread(), threading.Timer):
                made.append((name, key))
            return real(self, key, *arguments, **options)

        monkeypatch.setattr(broky.Client, name, call)
    return made


def outcome(app, task_id, timeout=SECONDS):
    return app.AsyncResult(task_id).get(timeout, interval=0.01)


def evict(app, task_id):
    """Stores results until this one has given way."""
    for n in range(200):
        if app.client.value(f"celery/celery-task-meta-{task_id}") is None:
            return
        app.backend.mark_as_done(f"after {task_id} {n}", "x" * 100_000)
    pytest.fail("the result stays")


def flood(app):
    """Displaces the whole history, with its notices of evictions."""
    for n in range(400):
        app.client.push(f"flood {n}", b"x" * 100_000)


def test_results_use_the_room_that_queues_leave(app):
    for n in range(170):
        app.backend.mark_as_done(f"t{n}", "x" * 900_000)
    assert app.AsyncResult("t0").state == "SUCCESS"


def test_evicted_result_is_lost_and_not_pending_also_after_its_notice(small):
    for task_id, size in (("small", 1), ("large", 100_000), ("pieces", 300_000)):
        small.backend.mark_as_done(task_id, "x" * size)
    small.backend.mark_as_failure("failed", ValueError())
    evict(small, "failed")
    flood(small)
    for task_id in ("large", "pieces", "small", "failed"):
        result = small.AsyncResult(task_id)
        until(result.ready)
        assert result.state == "LOST" and isinstance(result.result, ResultLostError)
        with pytest.raises(ResultLostError, match="evicted"):
            outcome(small, task_id)
    assert small.AsyncResult("waiting").state == "PENDING"
    small.backend.mark_as_done("last", 1)
    assert small.AsyncResult("last", parent=small.AsyncResult("large")).get(SECONDS) == 1
    small.AsyncResult("large").forget()
    assert small.AsyncResult("large").state == "PENDING"


def test_result_that_is_forgotten_before_its_note_is_pending(small):
    for task_id in ("forgotten", "later"):
        small.backend.mark_as_done(task_id, 1)
    small.AsyncResult("forgotten").forget()
    evict(small, "later")
    until(small.AsyncResult("later").ready)
    assert small.AsyncResult("forgotten").state == "PENDING"


def test_expired_result_is_pending_while_its_page_lives(app, client, monkeypatch):
    monkeypatch.setattr(_ended, "PAGES", 1)
    app.conf.result_expires = 2
    app.backend.mark_as_done("t", "x" * 100_000)
    others = map(str, itertools.count())

    def is_pending():
        app.backend.mark_as_done(next(others), "x" * 100_000)
        time.sleep(0.2)
        return app.AsyncResult("t").state == "PENDING"

    until(is_pending)
    assert _ended._hash("celery/celery-task-meta-t") in client.value("celery/ended/0").payload


def test_concurrent_ends_share_a_page_of_bounded_size(small, monkeypatch):
    monkeypatch.setattr(_ended, "PAGES", 1)
    ended = _ended.Ended(small.client, "celery", None)
    keys = [str(n) for n in range(150)]
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda key: ended.add(key, 1, at_once=True), keys[:100]))
    assert ended.evicted(keys) == keys[:100]
    for key in keys[100:]:
        ended.add(key, 1, at_once=True)
    assert len(ended.evicted(keys)) == 100 and ended.evicted(keys[100:]) == keys[100:]


def test_evicted_result_is_a_named_error_and_an_evicted_start_is_not(small):
    small.backend.mark_as_started("running")
    small.backend.mark_as_started("done")
    small.backend.mark_as_done("done", 1)
    flood(small)
    evict(small, "done")
    evict(small, "running")
    with pytest.raises(ResultLostError, match="evicted"):
        outcome(small, "done")
    with pytest.raises(ResultTimeoutError):
        outcome(small, "running", 0.1)
    small.backend.mark_as_done("running", 2)
    assert outcome(small, "running") == 2


@long_only
def test_nested_chord_outlives_the_eviction_of_its_results(small):
    nested = [small.AsyncResult("g0"), small.GroupResult("inner", [small.AsyncResult("g1")])]
    header = Header(small.backend, 2, results=nested)
    header.finish(0)
    evict(small, "g0")
    header.finish(1)
    assert header.sent == [[0, [1]]]


def test_results_fit_beside_the_values_of_other_programs(small):
    fill_values(small.client)
    small.backend.mark_as_started("t")
    small.backend.mark_as_done("t", 1)
    assert small.AsyncResult("t").result == 1


def test_full_node_that_evicts_nothing_fails_no_task(small, caplog, monkeypatch):
    monkeypatch.setattr(_results.Results, "values", lambda _, key: _values.Values(small.client, key))
    monkeypatch.setattr(_results._no_room, "_due", 0)
    fill_values(small.client)
    small.backend.mark_as_started("t")
    small.backend.mark_as_done("t", 1)
    small.backend.mark_as_done("large", "x" * 200_000)
    assert outcome(small, "t") == 1
    with pytest.raises(ResultLostError, match="RETAINED_FULL"):
        outcome(small, "large")
    assert "tasks continue" in caplog.text


def test_chord_without_room_fails_once_and_frees_its_parts(small, caplog):
    header = Header(small.backend, 3)
    header.finish(0)
    fill_values(small.client)
    header.finish(1, "x" * 50_000)
    header.finish(2, "x" * 50_000)
    with pytest.raises(ChordError, match="no room for the result of g1"):
        outcome(small, header.callback.id)
    assert not header.sent and caplog.text.count("Chord 'g' raised") == 1
    assert not small.client.values("celery/chord-unlock-g/parts/*")


@long_only
def test_result_of_the_stated_size_returns_and_is_forgotten(app, client):
    text = os.urandom(32 << 20).hex()
    app.backend.mark_as_done("t", text)
    app.backend.mark_as_done("t", "y" * (2 << 20))
    assert outcome(app, "t") == text
    app.AsyncResult("t").forget()
    assert not client.values("celery/celery-*")


def test_result_above_the_limit_or_without_a_piece_is_a_named_error(small, monkeypatch):
    monkeypatch.setattr(_values, "PAYLOAD_BYTES_MAX", 1 << 20)
    small.backend.mark_as_done("huge", "x" * (1 << 20))
    with pytest.raises(ResultLostError, match="the limit is 1 MiB"):
        outcome(small, "huge")
    small.backend.mark_as_done("t", "x" * 200_000)
    piece = small.client.values("celery/*/pieces/*")[0]
    small.client.set_value(piece.key, b"", partition=piece.partition)
    with pytest.raises(ResultLostError, match="evicted"):
        outcome(small, "t")


def test_large_parts_and_saved_groups_fit_into_small_messages(small):
    header = Header(small.backend, 1)
    header.finish(0, "x" * 300_000)
    assert header.sent == [["x" * 300_000]] and not small.client.values("celery/chord-*")
    small.GroupResult("saved", [small.AsyncResult(f"{n:0200}") for n in range(1000)]).save()
    assert len(small.GroupResult.restore("saved", app=small)) == 1000


def test_each_state_of_a_task_costs_one_call(app, calls):
    app.backend.mark_as_started("t")
    app.backend.mark_as_done("t", 1)
    assert [name for name, _ in calls] == ["set_value"] * 2


@pytest.mark.timeout(900)
def test_calls_of_a_wide_chord_grow_with_its_tasks_despite_repeats(app, calls):
    size = 100_000 if IS_LONG else 400
    header = Header(app.backend, size)
    with concurrent.futures.ThreadPoolExecutor(50) as pool:
        list(pool.map(header.finish, [*range(100), *range(size)]))
    assert header.sent == [list(range(size))]
    assert len(calls) < 4 * (size + 100) + 50
    assert sum(name == "values" for name, _ in calls) < 50


def test_parts_stay_while_their_chord_runs_and_expire_when_it_is_idle(app, client):
    app.conf.result_expires = 1
    idle = Header(app.backend, 2, "idle")
    busy = Header(app.backend, 3, "busy")
    busy.finish(0)
    idle.finish(0)
    until(lambda: busy.finish(1) or time.sleep(0.05) or not client.values("celery/chord-unlock-idle/*"))
    busy.finish(2)
    assert busy.sent == [[0, 1, 2]]


def test_token_is_masked_and_a_form_that_celery_prints_is_reported(app):
    with pytest.warns(UserWarning, match="without the colon") as caught:
        backend = Backend("broky://secret@127.0.0.1:1", app=app)
    assert "secret" not in f"{backend.as_uri()} {backend!r} {caught[0].message}"


@long_only
def test_results_and_chords_work_beside_the_released_backend(app, client):
    backends = [app.backend, released("celery").Backend(app.conf.result_backend, app=app)]
    for n, (sender, *workers) in enumerate(itertools.product(backends, repeat=4)):
        header = Header(sender, 2, f"g{n}.")
        for index, worker in zip((0, 0, 1), workers):
            header.finish(index, backend=worker)
        assert header.sent == [[0, 1]] and sender.get_result(f"g{n}.1") == 1
    assert not client.values("celery/chord-*")
    app.backend.mark_as_done("large", "x" * (2 << 20))
    assert app.AsyncResult("large", backend=backends[1]).get(SECONDS) == "x" * (2 << 20)
