"""A real Celery, with prefork workers in processes of their own, on the transport and the result backend."""

import collections
import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
import threading
from datetime import datetime, timedelta, timezone
from pathlib import Path

import broky
import celery_app
import pytest
from broky.testing import find_binary
from celery import chord, group
from celery.app.task import Context
from celery.exceptions import ChordError, TaskRevokedError
from celery.exceptions import TimeoutError as ResultTimeoutError
from conftest import SECONDS, stop, until
from kombu.exceptions import OperationalError

from checks.nodes import FOUR_WORKERS, Cluster


class Shop:
    """The application in this process, and its workers."""

    def __init__(self, folder, url, **settings):
        self.folder = folder
        self.settings = {"broker_url": url, "result_backend": url, **settings}
        self.app = celery_app.create(self.settings)
        self.processes = []
        (folder / "runs").touch()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes:
            self.kill(process)
        self.app.close()
        print(self.log())

    def task(self, name, *arguments):
        return self.app.tasks[name].s(*arguments)

    def start(self, *command):
        variables = {**os.environ, "SETTINGS": json.dumps(self.settings), "RUNS": str(self.folder / "runs"),
                     "PYTHONPATH": str(Path(__file__).parent), "C_FORCE_ROOT": "1"}
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen([sys.executable, "-m", "celery", "--app", "celery_app", *command], env=variables,
                                       cwd=self.folder, stdout=log, stderr=log, start_new_session=True)
        self.processes.append(process)
        return process

    def worker(self, name="w", *flags):
        return self.start("worker", "--pool", "prefork", "--concurrency", "2", "--hostname", f"{name}@shop", *flags)

    def kill(self, process):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def runs(self):
        return collections.Counter((self.folder / "runs").read_text().splitlines())

    def log(self):
        file = self.folder / "log"
        return file.read_text()[-20_000:] if file.exists() else ""


@pytest.fixture
def shop(broky_node, tmp_path):
    """An application without a worker."""
    with Shop(tmp_path, f"broky://{broky_node.address}") as shop:
        yield shop


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """An application with a worker, whose jobs have a deadline of one second and three attempts."""
    options = {"ack_deadline": 1, "max_attempts": 3}
    with (
        broky.testing.Node("--workers", "4") as node,
        Shop(tmp_path_factory.mktemp("shop"), f"broky://{node.address}/shop", broker_transport_options=options,
             task_acks_late=True, task_track_started=True) as shop,
        broky.connect(node.address) as shop.client,
    ):
        shop.worker("w", "--loglevel", "info")
        assert shop.task("add", 1, 2).delay().get(SECONDS) == 3
        yield shop


def test_nothing_is_lost_while_each_node_and_a_worker_are_killed(tmp_path):
    schedule = {"tick": {"task": "note", "schedule": 0.2, "args": ["tick"]}}
    with (
        Cluster(find_binary(), *FOUR_WORKERS) as cluster,
        Shop(tmp_path, "broky://" + ",".join(cluster.clients), task_acks_late=True, beat_schedule=schedule) as shop,
    ):
        victim = shop.worker("victim")
        held = shop.task("note_until", "held", str(tmp_path / "go")).delay()
        until(lambda: shop.runs()["held began"])
        shop.worker("survivor")
        shop.start("beat", "--loglevel", "info")
        expected = {}
        failures = []
        done = threading.Event()

        def send():
            try:
                for n in itertools.takewhile(lambda _: not done.wait(0.2), itertools.count()):
                    parts = [f"part {n}.{i}" for i in range(3)]
                    header = [shop.task("note", part, 0.02) for part in parts]
                    expected[f"plain {n}"] = shop.task("note", f"plain {n}").delay(), f"plain {n}"
                    expected[f"retry {n}"] = shop.task("stubborn", f"retry {n}").delay(), f"retry {n}"
                    expected[f"chord {n}"] = chord(header, shop.task("collect", f"chord {n}")).delay(), parts
                    # The queue holds the first tasks back, and a worker's timer holds the others.
                    countdown = 12 if n < 5 else 0.5
                    expected[f"late {n}"] = shop.task("note", f"late {n}").apply_async(countdown=countdown), f"late {n}"
            except Exception as error:  # noqa: BLE001
                failures.append(error)

        def wait_for_progress():
            sent, ticks = len(expected), shop.runs()["tick"]
            until(lambda: failures or (len(expected) > sent + 8 and shop.runs()["tick"] > ticks + 2))

        sender = threading.Thread(target=send)
        sender.start()
        try:
            for node in cluster.nodes:
                wait_for_progress()
                cluster.wait_until_may_stop(node)
                node.kill()
                wait_for_progress()
                cluster.start()
            assert shop.runs()["held began"] == 1, "a failover leaves a running task with its worker"
            shop.kill(victim)
            (tmp_path / "go").touch()
            wait_for_progress()
        finally:
            done.set()
            sender.join()
        assert not failures
        assert held.get(SECONDS) == "held"
        for result, value in expected.values():
            assert result.get(SECONDS) == value
        assert expected.keys() <= shop.runs().keys()
        shop.kill(shop.processes[-1])
        # Beat logs a task before it sends it.
        sent = (tmp_path / "log").read_text().count("Sending due task tick") - 1
        until(lambda: shop.runs()["tick"] >= sent > 10)


def test_task_that_is_longer_than_the_deadline_runs_once(running):
    assert running.task("note", "long", 3.5).delay().get(SECONDS) == "long"
    until(lambda: running.client.job_counts("shop.celery").running == 0)
    assert running.runs()["long"] == 1


def test_task_that_kills_its_process_ends_as_a_dead_letter(running):
    running.task("crash").delay()
    [dead] = until(lambda: list(running.client.jobs("shop.celery", state="dead")))
    assert (dead.message.key, running.runs()["crash"]) == ("crash", 3)
    assert running.task("add", 2, 2).delay().get(SECONDS) == 4


def test_result_above_the_message_limit_reaches_its_caller(running):
    assert running.task("text", 2 << 20).delay().get(SECONDS) == "x" * (2 << 20)


def test_expired_task_is_recorded_as_revoked(running):
    result = running.task("note", "expired").apply_async(expires=datetime.now(timezone.utc) - timedelta(seconds=1))
    with pytest.raises(TaskRevokedError):
        result.get(SECONDS)


@pytest.mark.parametrize("settings", [{}, {"task_serializer": "pickle", "task_compression": "zlib"}])
def test_task_of_protocol_1_is_not_dropped_when_it_is_unroutable_or_expired(broky_node, tmp_path, settings):
    with Shop(tmp_path, f"broky://{broky_node.address}", task_protocol=1, accept_content=["json", "pickle"], **settings) as shop:
        with pytest.raises(OperationalError, match="no queue is bound to the exchange 'celery' with the routing key 'typo'"):
            shop.task("note", "lost").apply_async(exchange="celery", routing_key="typo")
        result = shop.task("note", "expired").apply_async(expires=0.001)
        shop.worker()
        with pytest.raises(TaskRevokedError):
            result.get(SECONDS)


def test_chords_keep_their_order_and_nesting_and_report_failures(running):
    task = running.task
    assert chord([task("note", "a", 0.2), task("note", "b")], task("collect", "flat"))().get(SECONDS) == ["a", "b"]
    nested = [task("note", "a"), task("note", "b") | group(task("add", "c"), task("add", "d"))]
    assert chord(nested, task("collect", "nested"))().get(SECONDS) == ["a", ["bc", "bd"]]
    with pytest.raises(TypeError):
        failing = chord([task("add", 1, 1), task("note", "a", 0.2) | task("add", 1)], task("collect", "failed"))()
        failing.get(SECONDS, interval=SECONDS)
    with pytest.raises(ChordError, match="TypeError"):
        running.app.AsyncResult(failing.id).get(SECONDS)
    until(lambda: not running.client.values(["shop/chord-*/parts/*", "shop/chord-*/header"]))


def test_waiting_caller_gets_each_state_and_its_timeout(running):
    result = running.task("note_until", "watched", str(running.folder / "watched")).delay()
    with pytest.raises(ResultTimeoutError):
        result.get(timeout=0.05)
    seen = []

    def on_message(meta):
        seen.append(meta["status"])
        (running.folder / "watched").touch()

    assert result.get(SECONDS, on_message=on_message, interval=10 * SECONDS) == "watched"
    assert seen == ["STARTED", "SUCCESS"]


def test_workers_answer_commands_and_run_mingle(running):
    assert running.app.control.ping(["w@shop"], timeout=SECONDS) == [{"w@shop": {"ok": "pong"}}]
    assert "mingle: all alone" in (running.folder / "log").read_text()


def test_revocation_lasts_without_any_worker(shop, client):
    result = shop.task("note", "revoked").apply_async(countdown=86_400)
    assert client.job("celery.celery", result.id).due_in > 86_000
    shop.task("note", "retry").apply_async(countdown=86_400, task_id=result.id, retries=1)
    result.revoke()
    shop.worker()
    with pytest.raises(TaskRevokedError):
        result.get(SECONDS)
    assert client.job_counts("celery.celery").scheduled == 0 and not shop.runs()


def test_tasks_with_the_same_id_are_all_kept(shop, client):
    for retries in (0, 0, 1, 2):
        shop.task("note", "twin").apply_async(countdown=3600, task_id="same", retries=retries)
    assert client.job_counts("celery.celery").scheduled == 4


def test_eta_without_a_zone_is_late_in_no_zone(shop, client):
    eta = datetime.now(timezone.utc).replace(tzinfo=None) + timedelta(hours=15)
    result = shop.task("note", "naive").apply_async(eta=eta)
    assert 3000 < client.job("celery.celery", result.id).due_in < 3600


def test_results_outlast_a_pause_of_their_node(broky_node, tmp_path):
    options = {"connect_timeout": 0.2}
    with Shop(tmp_path, f"broky://{broky_node.address}", result_backend_transport_options=options) as shop:
        shop.app.backend.mark_as_done("t", 1)
        stop(broky_node)
        threading.Timer(1.5, broky_node.process.send_signal, [signal.SIGCONT]).start()
        assert shop.app.AsyncResult("t").get(SECONDS) == 1


def test_worker_stops_while_no_node_answers(broky_node, tmp_path):
    with Shop(tmp_path, f"broky://{broky_node.address}", broker_transport_options={"connect_timeout": 1}) as shop:
        worker = shop.worker()
        assert shop.task("add", 1, 1).delay().get(SECONDS) == 2
        # The result can arrive before its writer has the confirmation, and a warm shutdown waits for that task.
        until(lambda: list((shop.app.control.inspect(limit=1).active() or {}).values()) == [[]])
        broky_node.process.kill()
        until(lambda: "dropping the events" in shop.log() and "no node serves the queue 'celery'" in shop.log())
        worker.terminate()
        assert worker.wait(SECONDS) == 0


def test_chord_counts_a_repeated_task_once(shop, client):
    backend = shop.app.backend
    backend.set_chord_size("g", 2)

    def finish(task_id, index):
        request = Context(id=task_id, group="g", group_index=index, chord=shop.task("collect", "end"))
        backend.mark_as_done(task_id, index, request=request)

    shop.task("add", 1, 1).delay()
    finish("a", 0)
    finish("a", 0)
    assert client.job_counts("celery.celery").waiting == 1
    finish("b", 1)
    finish("b", 1)
    assert [job.message.key for job in client.jobs("celery.celery")] == ["add", "collect"]


def test_many_results_are_awaited_together(shop):
    backend = shop.app.backend
    ids = [f"task*{n}" for n in range(1100)]
    results = backend.get_many(ids, timeout=SECONDS, on_interval=lambda: [backend.mark_as_done(it, it) for it in ids])
    assert {task_id: meta["result"] for task_id, meta in results} == {it: it for it in ids}


def test_success_is_never_replaced_and_results_expire(shop, client):
    shop.app.backend.mark_as_done("t", 1)
    shop.app.backend.mark_as_failure("t", ValueError())
    assert shop.app.AsyncResult("t").get(SECONDS) == 1
    assert client.value("celery/celery-task-meta-t").ttl == 86_400
    shop.app.AsyncResult("t").forget()
    assert client.value("celery/celery-task-meta-t") is None


def test_worker_waits_for_a_cluster_and_continues_after_its_empty_restart(tmp_path):
    with Cluster(find_binary(), size=1) as cluster, Shop(tmp_path, f"broky://{cluster.clients[0]}") as shop:
        cluster.nodes[0].kill()
        worker = shop.worker()
        with pytest.raises(OperationalError, match=f"broky: .*{cluster.clients[0]}"):
            shop.task("add", 1, 1).apply_async(retry_policy={"max_retries": 0})
        until(lambda: "Cannot connect to broky://" in shop.log())
        for n in range(2):
            cluster.nodes[0].kill()
            cluster.start()
            assert shop.task("add", n, 1).delay().get(SECONDS) == n + 1
            until(lambda: shop.app.control.ping(["w@shop"]))
        held = shop.task("note_until", "held", str(tmp_path / "go")).delay()
        until(lambda: shop.runs()["held began"])
        worker.terminate()
        until(lambda: "Warm shutdown" in shop.log())
        (tmp_path / "go").touch()
        assert (held.get(SECONDS), worker.wait(SECONDS)) == ("held", 0)


def test_sender_learns_why_a_task_is_not_accepted(broky_node, tmp_path, client):
    with Shop(tmp_path, f"broky://{broky_node.address}", broker_transport_options={"backlog_max": 65_536}) as shop:
        with pytest.raises(OperationalError, match="broky: .*bytes"):
            shop.task("note", "x" * (129 << 20)).apply_async(serializer="pickle", retry_policy={"max_retries": 0})
        with pytest.raises(OperationalError, match="no queue is bound to the exchange 'celery' with the routing key 'typo'"):
            shop.task("note", "lost").apply_async(exchange="celery", routing_key="typo")
        accepted = 0
        with pytest.raises(OperationalError, match="broky: .*full"):
            for accepted in range(1000):
                shop.task("note", "x" * 1000).delay()
        assert client.job_counts("celery.celery").waiting == accepted > 10


def test_tls_and_tokens_come_from_the_settings(tmp_path):
    cluster = Cluster(find_binary(), size=1)
    ca = str(cluster.use_tls() / "ca.pem")
    token, _, hashed = subprocess.check_output([cluster.binary, "token"], text=True).strip().partition("\n")
    cluster.use_access(f'[users.shop]\n{hashed}\npush = ["celery*"]\nsubscribe = ["celery*"]\ngroups = ["celery*"]\n')
    url = f"broky://:{token}@127.0.0.1:9;broky://{cluster.clients[0]}"
    with cluster:
        with Shop(tmp_path, url, broker_use_ssl={"ca_certs": ca}, result_backend=f"{url}?tls_ca={ca}") as shop:
            shop.worker()
            header = [shop.task("add", 1, 1), shop.task("add", 2, 2)]
            assert chord(header, shop.task("collect", "end"))().get(SECONDS) == [2, 4]
            assert shop.app.control.ping(["w@shop"], timeout=SECONDS)
            assert "broky://:**@" in shop.log() and token not in shop.log() + shop.app.bugreport()
        for options, reason in (({"token": "wrong"}, "token"), ({"token": token, "prefix": "/other"}, "may not")):
            url = f"broky://{cluster.clients[0]}{options.pop('prefix', '')}"
            with (
                Shop(tmp_path, url, broker_transport_options={"tls_ca": ca, **options}) as shop,
                pytest.raises(OperationalError, match=f"broky: .*{reason}"),
            ):
                shop.task("add", 1, 1).apply_async(retry_policy={"max_retries": 0})
