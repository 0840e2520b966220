"""The result backend and the Channels layer through a long stop, a restore and a wrong clock.

The long stop has shortened times. With `LONG_TESTS=1`, it has the real ones, and takes more than five minutes.
"""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import broky
import pytest
from adapters_support import Header
from broky.celery import Backend, _retries
from broky.channels import BrokyChannelLayer, _routes
from broky.testing import find_binary
from celery.exceptions import BackendGetMetaError, SoftTimeLimitExceeded
from channels_support import age, event, eventually, in_loop, member, rest
from conftest import IS_LONG, ROOT, SECONDS, long_only
from test_celery import Shop

from checks.nodes import Cluster


@pytest.mark.timeout(600)
def test_tasks_callers_and_consumers_outlast_a_long_stop(tmp_path, monkeypatch):
    if not IS_LONG:
        monkeypatch.setattr(_retries, "RETRY_SECONDS", 0.2)
        monkeypatch.setattr(_routes, "LEASE_SECONDS", 2)
        monkeypatch.setattr(_routes, "FOUNDED_SECONDS", 1.5)

    async def run(cluster, app):
        age(cluster.clients)
        server = BrokyChannelLayer(cluster.clients)
        channel = await member(server, "room")
        with broky.connect(cluster.clients) as client:
            await eventually(lambda: getattr(client.value("asgi.cluster.founded", partition="asgi"), "ttl", True))
        header = Header(app.backend, 2)
        waiting = asyncio.create_task(asyncio.to_thread(app.AsyncResult("g1").get))
        await asyncio.to_thread(cluster.nodes[0].stop)

        # Other settings give a new client, as in a new pool process.
        app.conf.result_backend_transport_options = {"connect_timeout": 0.3}
        fresh = Backend(app.conf.result_backend, app=app)
        sender = BrokyChannelLayer(cluster.clients, timeout=600, connect_timeout=1)
        calls = asyncio.gather(asyncio.to_thread(header.finish, 0), asyncio.to_thread(header.finish, 1, backend=fresh),
                               sender.group_send("room", event(1)))
        try:
            with pytest.raises(BackendGetMetaError, match=cluster.clients[0]):
                await asyncio.to_thread(fresh.get_state, "other")
            await asyncio.sleep(300 if IS_LONG else 2)
        finally:
            await asyncio.to_thread(cluster.start)
        await asyncio.wait_for(calls, SECONDS)
        assert header.sent == [[0, 1]] and await asyncio.wait_for(waiting, SECONDS) == 1
        assert await rest(sender, server, channel) == [1]

    with (
        Cluster(find_binary(), "--workers", "1", "--save-on-stop", size=1, has_data=True) as cluster,
        Shop(tmp_path, f"broky://{cluster.clients[0]}") as shop,
    ):
        asyncio.run(run(cluster, shop.app))


def test_soft_time_limit_does_not_fail_a_finished_task():
    def write(errors):
        if errors:
            raise errors.pop()

    with _retries.finishing():
        _retries.patiently(write, [SoftTimeLimitExceeded()])
    with pytest.raises(SoftTimeLimitExceeded):
        _retries.patiently(write, [SoftTimeLimitExceeded()])


@long_only
@in_loop
async def test_chord_and_groups_continue_after_a_restore_into_a_cluster_in_use(tmp_path):
    with Cluster(find_binary(), "--workers", "1", size=1) as cluster, Shop(tmp_path, f"broky://{cluster.clients[0]}") as shop:
        layer = BrokyChannelLayer(cluster.clients)
        channel = await member(layer, "room")
        await layer.group_add("room", "tasks")
        header = Header(shop.app.backend, 4)
        header.finish(0, "x" * (1 << 20))
        cluster.output("backup", tmp_path / "backup")
        cluster.nodes[0].kill()
        cluster.start()
        header.finish(1)
        cluster.output("restore", tmp_path / "backup")
        header.finish(2)
        header.finish(3)
        assert header.sent == [[shop.app.AsyncResult("g0").get(SECONDS), 1, 2, 3]]
        await layer.group_send("room", event(1))
        assert await rest(layer, layer, channel) == await rest(layer, layer, "tasks") == [1]


@long_only
@pytest.mark.skipif(not shutil.which("faketime"), reason="needs faketime")
@pytest.mark.parametrize("offset", ["+3d", "-3d"])
def test_wrong_clock_of_the_application_expires_nothing(broky_node, offset):
    code = f"""if True:
        import asyncio, celery_app
        from adapters_support import Header
        from broky.channels import BrokyChannelLayer
        from channels_support import event, member, rest

        async def chat(layer):
            channel = await member(layer, "room")
            await layer.group_send("room", event(1))
            assert await rest(layer, layer, channel) == [1]

        app = celery_app.create(dict(result_backend="broky://{broky_node.address}"))
        header = Header(app.backend, 1)
        header.finish(0)
        assert header.sent == [[app.AsyncResult("g0").get()]]
        asyncio.run(chat(BrokyChannelLayer("{broky_node.address}")))
    """
    subprocess.run(["faketime", "--exclude-monotonic", "-m", "-f", offset, sys.executable, "-c", code],
                   cwd=Path(__file__).parent, env={**os.environ, "PYTHONPATH": str(ROOT / "cluster-tests")}, check=True, timeout=SECONDS)
