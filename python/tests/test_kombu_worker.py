"""The transport under a real Celery worker: tasks that the worker has lost, and outages."""

import signal
from datetime import datetime, timedelta, timezone
from unittest.mock import Mock

import pytest
from broky.kombu import _worker
from broky.testing import find_binary
from celery import Task
from conftest import IS_LONG, SECONDS, long_only, until
from test_celery import Shop

from checks.nodes import Cluster

QUICK = ("--without-mingle", "--without-gossip", "--without-heartbeat", "--loglevel", "info", "--concurrency", "1")


def counts(client):
    return client.job_counts("celery.celery")


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "eventlet"] if IS_LONG else ["prefork"])
def test_paused_worker_skips_the_tasks_that_it_has_lost(broky_node, client, tmp_path, pool):
    with Shop(tmp_path, f"broky://{broky_node.address}", broker_transport_options={"ack_deadline": 0.5}) as shop:
        shop.task("note_until", "first", str(tmp_path / "go")).delay()
        for _ in range(3):
            shop.task("note", "lost").delay()
        worker = shop.start("worker", "--pool", pool, *QUICK)
        until(lambda: shop.runs()["first began"] and len(list(client.jobs("celery.celery"))) == 3)
        worker.send_signal(signal.SIGSTOP)
        for _ in range(3):
            client.take("celery.celery", SECONDS).ack()
        (tmp_path / "go").touch()
        worker.send_signal(signal.SIGCONT)
        assert shop.task("note", "last").delay().get(SECONDS) == "last"
        assert shop.runs() == {"first began": 1, "first": 1, "last": 1}
        assert "Traceback" not in shop.log()


@long_only
def test_redelivered_task_waits_for_the_acknowledgement_of_its_previous_worker(broky_node, client, tmp_path):
    with Shop(tmp_path, f"broky://{broky_node.address}", broker_transport_options={"ack_deadline": 1}) as shop:
        shop.task("note", "begun").delay()
        unbegun = shop.task("note", "unbegun").delay()
        previous = client.group("celery.celery", credit=2, keep_alive=False)
        jobs = [previous.receive(SECONDS) for _ in range(2)]
        until(lambda: counts(client).running == 0)
        client.update_group("celery.celery", ack_deadline=2)
        shop.start("worker", "--pool", "threads", *QUICK)
        until(lambda: counts(client).running)
        jobs[0].ack()
        assert unbegun.get(SECONDS) == "unbegun"
        until(lambda: not list(client.jobs("celery.celery")))
        assert shop.runs() == {"unbegun": 1}


def redelivered(strategy):
    """A request that expires in 8 s, after the signal `task_received`."""
    request = Mock(eta=None, expires=datetime.now(timezone.utc) + timedelta(seconds=8), task=Mock(Strategy=strategy, acks_late=False))
    request.message.broky_delivery = Mock(is_guarded=False, job=Mock(attempt=2))
    request.message.broky_delivery.consumer.member.definition.options = {"ack_deadline_ms": "30000"}
    _worker._guard(Mock(), request)
    return request


def test_wait_of_a_redelivered_task_ends_before_its_expiry():
    request = redelivered(Task.Strategy)
    assert request._eta < request.expires


def test_task_with_its_own_strategy_does_not_stay_reserved():
    assert not redelivered("batches:strategy").message.broky_delivery.is_guarded


@long_only
def test_chain_continues_after_a_stop_that_outlasts_the_retries_of_celery(tmp_path):
    settings = {"broker_transport_options": {"connect_timeout": 0.2}, "result_backend": None, "task_publish_retry": False}
    with (
        Cluster(find_binary(), "--data-dir", str(tmp_path / "data"), "--save-on-stop", size=1) as cluster,
        Shop(tmp_path, f"broky://{cluster.clients[0]}", **settings) as shop,
    ):
        shop.worker("w", *QUICK)
        (shop.task("note_until", "step", str(tmp_path / "go")) | shop.task("collect", "end")).delay()
        until(lambda: shop.runs()["step began"])
        cluster.nodes[0].stop()
        (tmp_path / "go").touch()
        until(lambda: "a task waits for the cluster" in shop.log())
        cluster.start()
        until(lambda: shop.runs()["end"])
        assert shop.runs() == {"step began": 1, "step": 1, "end": 1}
