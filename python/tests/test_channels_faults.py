"""The Channels layer on a node that is missing, restarts, is full, or checks permissions."""

import asyncio
import gc

import broky
import pytest
from adapters_support import fill_values, released
from broky.channels import BrokyChannelLayer, _routes
from broky.testing import find_binary
from channels_support import age, event, eventually, in_loop, member, numbers, rest
from conftest import SECONDS, long_only

from checks.nodes import FOUR_WORKERS, Cluster

PERMISSIONS = """
push = ["asgi.*"]
subscribe = ["asgi.*"]
groups = ["asgi.*"]
"""


@pytest.fixture(autouse=True)
def end_layers():
    """The inbox of a layer would keep dialing the ports of its test."""
    yield
    gc.collect()


def lone_node(*flags):
    return Cluster(find_binary(), "--workers", "1", *flags, size=1)


def first_calls(layer):
    """Each call that can be the first one of a process."""
    return [layer.new_channel(), layer.send("tasks", event(0)), layer.send("specific.other!1", event(0)), layer.receive("tasks"),
            layer.group_add("room", "tasks"), layer.group_send("room", event(0)), layer.flush()]


async def use_everything(server, sender):
    channel = await member(server, "own")
    await sender.group_add("other", channel)
    await sender.group_add("other", "tasks")
    await sender.group_send("own", event(1))
    await sender.group_send("other", event(2))
    await sender.group_discard("other", channel)
    assert await rest(sender, server, channel) == [1, 2]
    assert await rest(sender, server, "tasks") == [2]
    await server.flush()


@in_loop
async def test_calls_fail_without_a_node_and_work_once_it_runs():
    with lone_node() as cluster:
        cluster.nodes[0].kill()
        layer = BrokyChannelLayer(cluster.clients, timeout=1)
        for error in await asyncio.gather(*first_calls(layer), return_exceptions=True):
            assert isinstance(error, broky.ConnectError) and cluster.clients[0] in str(error), repr(error)
        cluster.start()
        await layer.new_channel()
        await use_everything(BrokyChannelLayer(cluster.clients), BrokyChannelLayer(cluster.clients))


@in_loop
async def test_calls_wait_for_an_absent_cluster_until_their_timeout():
    with lone_node() as cluster:
        layer = BrokyChannelLayer(cluster.clients, timeout=3, connect_timeout=3)
        channel = await member(layer, "room")
        patient = BrokyChannelLayer(cluster.clients, timeout=2 * SECONDS, connect_timeout=2)
        await patient.group_send("room", event(0))
        cluster.nodes[0].kill()
        sending = asyncio.create_task(patient.group_send("room", event(2)))
        calls = [layer.send(channel, event(1)), layer.send("tasks", event(1)), layer.group_send("room", event(1)),
                 layer.group_add("other", channel), layer.group_discard("room", channel)]
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert isinstance(error, broky.Error), repr(error)
        assert layer._process().inbox.mailboxes.groups() == []
        await asyncio.to_thread(cluster.start)
        await sending


@in_loop
async def test_receive_from_a_normal_channel_outlasts_the_timeout(caplog):
    with lone_node() as cluster:
        layer = BrokyChannelLayer(cluster.clients, timeout=1, connect_timeout=2)
        await layer.new_channel()
        cluster.nodes[0].kill()
        receiving = asyncio.create_task(layer.receive("tasks"))
        await eventually(lambda: receiving.done() or "cannot receive from channel tasks" in caplog.text)
        await asyncio.to_thread(cluster.start)
        await BrokyChannelLayer(cluster.clients).send("tasks", event(1))
        assert await receiving == event(1)


@pytest.mark.parametrize("has_data", [False, True])
@in_loop
async def test_consumers_and_groups_survive_an_empty_restart_of_all_nodes(caplog, has_data):
    with Cluster(find_binary(), *FOUR_WORKERS, has_data=has_data) as cluster:
        age(cluster.clients)
        server, sender = BrokyChannelLayer(cluster.clients), BrokyChannelLayer(cluster.clients)
        channel = await member(server, "room")
        await sender.group_send("room", event(1))
        await sender.send("tasks", event(1))
        assert await numbers(server, channel) == await numbers(server, "tasks") == [1]
        working = asyncio.create_task(server.receive("tasks"))
        for node in cluster.nodes:
            node.kill()
        await asyncio.to_thread(cluster.start)

        # These usually come before the server has noticed the new cluster.
        await BrokyChannelLayer(cluster.clients).group_send("room", event(2))
        await sender.group_send("room", event(3))
        await sender.send("tasks", event(2))
        assert await rest(sender, server, channel) == [2, 3]
        assert await working == event(2)
        assert "this process may have lost messages" in caplog.text
        assert "channel tasks" in caplog.text

        with broky.connect(cluster.clients) as client:
            await eventually(lambda: client.values("asgi.group.room/*", partitions="asgi"))
        age(cluster.clients)
        await sender.group_send("room", event(4))
        assert await rest(sender, server, channel) == [4]


@in_loop
async def test_consumers_join_groups_while_the_values_are_full(caplog, monkeypatch):
    monkeypatch.setattr(_routes, "YOUNG_SECONDS", 3)
    with lone_node("--memory", "16MiB") as cluster, broky.connect(cluster.clients) as client:
        age(cluster.clients)
        layer = BrokyChannelLayer(cluster.clients)
        sender = BrokyChannelLayer(cluster.clients)
        channel = await member(layer, "old")
        fillers = fill_values(client)
        with pytest.raises(broky.PushRejectedError, match="RETAINED_FULL"):
            await layer.group_add("new", "tasks")
        await layer.group_add("new", channel)
        await sender.group_add("remote", channel)
        for group in ("old", "new", "remote"):
            await sender.group_send(group, event(group))
        assert await rest(sender, layer, channel) == ["old", "new", "remote"]
        assert await rest(sender, layer, "tasks") == []
        # A rejected route does not hold back the renewal behind it.
        process = layer._process()
        before = client.values("asgi.group.old/*")[0].offset
        assert not await process._routes.lease(["x" * 99, "y" * 99, "old"], process.name)
        assert client.values("asgi.group.old/*")[0].offset > before
        assert "each group_send goes to all processes" in caplog.text

        client.set_value(fillers[0], "")
        await eventually(lambda: len(client.values("asgi.group.*", partitions="asgi")) == 3)


@long_only
@in_loop
async def test_layer_works_beside_the_released_one(broky_node):
    age(broky_node.address)
    old = released("channels").BrokyChannelLayer(broky_node.address)
    new = BrokyChannelLayer(broky_node.address)
    await use_everything(old, new)
    await use_everything(new, old)


@pytest.fixture
def secure():
    """A node with TLS. The users `app` (a token) and `web` (a certificate) have the documented permissions."""
    cluster = lone_node()
    cluster.tls = cluster.use_tls("--client", "web")
    cluster.token, cluster.hash_line = cluster.output("token").splitlines()[:2]
    cluster.use_access(f'[users.app]\n{cluster.hash_line}{PERMISSIONS}[users.web]\ncertificate = "web"{PERMISSIONS}')
    cluster.config = {"hosts": cluster.clients, "tls_ca": cluster.tls / "ca.pem"}
    with cluster:
        yield cluster


@in_loop
async def test_documented_permissions_suffice_with_tls(secure):
    (secure.folder / "token").write_text(secure.token)
    server = BrokyChannelLayer(**secure.config, tls_cert=secure.tls / "web.pem", tls_key=secure.tls / "web.key")
    await use_everything(server, BrokyChannelLayer(**secure.config, token=secure.token))
    age(secure.clients, tls_ca=secure.config["tls_ca"], token=secure.token)
    await use_everything(BrokyChannelLayer(**secure.config, token_file=secure.folder / "token"),
                         BrokyChannelLayer(**secure.config, token=lambda: secure.token))


@in_loop
async def test_wrong_identity_raises_with_the_reason(secure):
    for config, reason in (({**secure.config, "token": "wrong"}, "UNAUTHENTICATED"),
                           ({**secure.config, "token": secure.token, "prefix": "other"}, "DENIED"),
                           ({"hosts": secure.clients, "token": secure.token, "timeout": 1}, "TLS")):
        for error in await asyncio.gather(*first_calls(BrokyChannelLayer(**config)), return_exceptions=True):
            assert isinstance(error, broky.Error) and reason in f"{error.code} {error}", repr(error)


@in_loop
async def test_waiting_consumer_learns_that_its_permission_is_gone(secure, caplog):
    layer = BrokyChannelLayer(**secure.config, token=secure.token)
    channel = await member(layer, "room")
    receiving = asyncio.create_task(layer.receive(channel))
    secure.use_access(f'[users.app]\n{secure.hash_line}\npush = ["asgi.*"]\n')
    with pytest.raises(broky.SubscribeError) as raised:
        await receiving
    assert raised.value.code == "DENIED"
    assert "the inbox has failed" in caplog.text
