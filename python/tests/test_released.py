"""Today's adapters continue the work of a released version. cluster-tests/fixtures/released/write-adapters has begun it."""

import asyncio
import shutil
import subprocess

import broky
import msgpack
import pytest
from broky.channels import BrokyChannelLayer
from broky.testing import find_binary
from celery.exceptions import TaskRevokedError
from channels_support import event, in_loop, numbers, rest
from conftest import ROOT, SECONDS
from test_celery import Shop

from checks.nodes import Cluster

RELEASES = ["0.5.0", "0.6.0", "0.7.0"]


@pytest.fixture(scope="module", params=RELEASES)
def address(request, tmp_path_factory):
    """A node with the saved file of a release. The tests share it, and each has its own queues and groups."""
    folder = tmp_path_factory.mktemp("released")
    archive = ROOT / "cluster-tests" / "fixtures" / "released" / f"{request.param}.tar.gz"
    subprocess.run(["tar", "-xzf", archive, "-C", folder, "saved-lone"], check=True)
    cluster = Cluster(find_binary(), "--workers", "1", "--memory", "64MiB", size=1, has_data=True)
    shutil.copytree(folder / "saved-lone" / "n1", cluster.folder / "n1")
    with cluster:
        yield cluster.clients[0]


@pytest.fixture(scope="module")
def shop(address, tmp_path_factory):
    with Shop(tmp_path_factory.mktemp("shop"), f"broky://{address}") as shop:
        shop.start("worker", "--pool", "solo", "--queues", "celery,later,audit", "--without-mingle", "--without-gossip")
        yield shop


def test_celery_finds_the_results(shop):
    assert shop.app.AsyncResult("succeeded").get(SECONDS) == 3
    with pytest.raises(TypeError, match="unsupported operand"):
        shop.app.AsyncResult("failed").get(SECONDS)


def test_waiting_task_runs(shop):
    assert shop.app.AsyncResult("waiting").get(SECONDS) == 42


def test_half_done_chord_ends_with_both_results(shop):
    assert shop.app.AsyncResult("chord").get(SECONDS) == [3, 7]


def test_revocation_finds_the_scheduled_task(shop):
    result = shop.app.AsyncResult("scheduled")
    result.revoke()
    with pytest.raises(TaskRevokedError):
        result.get(SECONDS)


def test_stored_binding_routes_a_new_task(shop):
    # Neither this sender nor the worker declares the binding of `audit` to this exchange.
    assert shop.task("add", 4, 5).apply_async(exchange="orders", routing_key="order.eu.paid").get(SECONDS) == 9


@in_loop
async def test_normal_channel_keeps_its_messages_and_its_group(address):
    layer = BrokyChannelLayer([address])
    await layer.group_send("staff", event(3))
    assert await asyncio.wait_for(layer.receive("thumbnails"), SECONDS) == {**event(1), "image": b"\xff\0"}
    assert await numbers(layer, "thumbnails") == [2]
    assert await rest(layer, layer, "thumbnails") == [3]


@in_loop
async def test_group_send_reaches_a_process_of_the_release_in_its_format(address):
    """The process has ended, so the test reads its inbox. That still has the same event from the release's sender."""
    await BrokyChannelLayer([address]).group_send("chat", event(3))
    with broky.connect(address) as client, client.subscribe("asgi.inbox.*", start="earliest") as inbox:
        _, old, new = (inbox.receive(SECONDS) for _ in range(3))  # the first command is from `group_add`
    assert new.key == old.key
    # A process ignores the fields that later versions append.
    fields = msgpack.unpackb(old.payload)
    assert msgpack.unpackb(new.payload)[: len(fields)] == fields
