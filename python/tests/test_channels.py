"""The Channels layer on a healthy node. Each layer object stands for one process."""

import asyncio
import gc
import re
import signal
import threading
import uuid

import broky
import pytest
from asgiref.sync import async_to_sync
from broky.channels import BrokyChannelLayer, _inbox, _losses, _mailboxes, _routes
from broky.testing import Node
from channels.exceptions import ChannelFull, InvalidChannelLayerError, MessageTooLarge
from channels_support import age, event, eventually, in_loop, member, numbers, rest
from conftest import SECONDS, until


@pytest.fixture(scope="module")
def node():
    with Node("--workers", "2", "--message-max", "64KiB") as node:
        yield node


@pytest.fixture
def prefix(node):
    prefix = uuid.uuid4().hex
    age(node.address, prefix)
    return prefix


@pytest.fixture
def layer(node, prefix, monkeypatch):
    """Makes a layer of this test's application."""
    monkeypatch.setattr(_inbox, "TICK_SECONDS", 0.05)
    monkeypatch.setattr(_inbox, "SWEEP_SECONDS", 0.05)
    monkeypatch.setattr(_losses, "GATHER_SECONDS", 0)
    monkeypatch.setattr(_losses, "REPORT_SECONDS", 0)
    yield lambda **config: BrokyChannelLayer(**{"hosts": [node.address], "prefix": prefix, **config})
    gc.collect()


@pytest.fixture
def values(node, prefix):
    """The keys of the application's values that begin with a word."""
    with broky.connect(node.address) as client:
        yield lambda word: [value.key for value in client.values(f"{prefix}.{word}.*", partitions=prefix)]


def reported(caplog, cause):
    return sum(map(int, re.findall(rf"{cause}: (\d+)", caplog.text)))


@pytest.mark.parametrize("config", [{}, {"prefix": "young"}])
@in_loop
async def test_sends_and_group_sends_keep_one_order(layer, config):
    sender, one, two = layer(**config), layer(**config), layer(**config)
    both, only_a = await member(one, "a", "b"), await member(two, "a")
    for number in range(0, 60, 3):
        await sender.group_send("a", event(number))
        await sender.send(both, event(number + 1))
        await sender.group_send("b", event(number + 2))
    assert await rest(sender, one, both) == list(range(60))
    assert await rest(sender, two, only_a) == list(range(0, 60, 3))


@pytest.mark.parametrize("is_remote", [False, True])
@in_loop
async def test_member_gets_the_messages_between_its_add_and_its_discard(layer, is_remote):
    sender, owner = layer(), layer()
    admin = layer() if is_remote else owner
    channel = await owner.new_channel()
    for number in range(0, 60, 2):
        await sender.group_send("room", event(number))
        await admin.group_add("room", channel)
        await admin.group_add("room", channel)
        await sender.group_send("room", event(number + 1))
        await admin.group_discard("room", channel)
    await admin.group_discard("other", channel)
    assert await rest(sender, owner, channel) == list(range(1, 60, 2))


@in_loop
async def test_each_member_gets_its_own_copy_with_all_types(layer):
    one = layer()
    first, second = await member(one, "room"), await member(one, "room")
    message = {"type": "test", "data": b"\xff", "text": "ü", "list": [1.5, None, True], "map": {7: 2**63}}
    await one.group_send("room", message)
    (await one.receive(first))["list"].clear()
    assert await one.receive(second) == message


@in_loop
async def test_prefixes_share_nothing(layer):
    one, other = layer(), layer(prefix="other")
    channel = await member(one, "room")
    await other.group_send("room", event(1))
    await other.flush()
    await one.group_send("room", event(2))
    assert await rest(one, one, channel) == [2]


@in_loop
async def test_process_serves_a_thousand_consumers_with_a_group_each(layer):
    sender, server = layer(), layer()
    channels = await asyncio.gather(*(member(server, "all", f"user.{number}") for number in range(1000)))
    receivers = asyncio.gather(*(numbers(server, channel, 2) for channel in channels))
    await sender.group_send("all", event("all"))
    for start in range(0, 1000, 100):
        await asyncio.gather(*(sender.group_send(f"user.{number}", event(number)) for number in range(start, start + 100)))
    assert await receivers == [["all", number] for number in range(1000)]


@pytest.mark.parametrize("name", [None, "tasks"])
@in_loop
async def test_cancelled_receive_loses_no_message(layer, name):
    sender, one = layer(), layer()
    channel = name or await one.new_channel()
    received = []
    for number in range(40):
        receiving = asyncio.create_task(one.receive(channel))
        sending = asyncio.create_task(sender.send(channel, event(number)))
        await asyncio.sleep(number / 10_000)
        if not receiving.cancel():
            received.append(receiving.result()["number"])
        await sending
    assert sorted(received + await numbers(one, channel, 40 - len(received))) == list(range(40))


def test_layer_outlives_the_loops_of_async_to_sync(layer):
    one = layer()
    channel = async_to_sync(member)(one, "room")
    for number in range(3):
        async_to_sync(one.group_send)("room", event(number))
        async_to_sync(one.send)("tasks", event(number))
        assert async_to_sync(numbers)(one, channel) == async_to_sync(numbers)(one, "tasks") == [number]


def test_child_of_a_fork_is_another_process(node, prefix, script):
    program = script(f"""
        from asgiref.sync import async_to_sync as call
        from broky.channels import BrokyChannelLayer
        layer = BrokyChannelLayer([{node.address!r}], {prefix!r})
        parent = call(layer.new_channel)()
        call(layer.group_add)("room", parent)
        if os.fork() == 0:
            child = call(layer.new_channel)()
            call(layer.group_add)("room", child)
            call(layer.group_send)("room", {{"type": "from.child"}})
            print(call(layer.receive)(child)["type"], child.split("!")[0] == parent.split("!")[0])
            sys.exit()
        os.wait()
        call(layer.group_send)("room", {{"type": "from.parent"}})
        print(call(layer.receive)(parent)["type"], call(layer.receive)(parent)["type"])
    """)
    code, output, errors = program.finish()
    assert (code, output) == (0, "from.child False\nfrom.child from.parent\n"), errors
    assert "Traceback" not in errors


def test_paused_process_reports_its_expired_routes(node, prefix, script, values):
    program = script(f"""
        from broky.channels import BrokyChannelLayer, _inbox, _losses, _routes
        _routes.LEASE_SECONDS = 1
        _inbox.TICK_SECONDS = 0.05
        reports = []
        _losses.log.addFilter(lambda record: reports.append(record.getMessage()))
        layer = BrokyChannelLayer([{node.address!r}], {prefix!r})
        asyncio.run(layer.group_add("room", asyncio.run(layer.new_channel())))
        print("ready")
        while not any("too late, and may have lost" in report for report in reports):
            time.sleep(0.01)
        input()
    """)
    program.expect("ready")
    until(lambda: values("group"))
    program.send_signal(signal.SIGSTOP)
    until(lambda: not values("group"))
    program.send_signal(signal.SIGCONT)
    program.proceed()
    assert program.finish() == (0, "", "")


def test_broky_alone_does_not_import_channels(script):
    assert script("print({'channels', 'django', 'msgpack'} & set(sys.modules))").finish() == (0, "set()\n", "")


@in_loop
async def test_workers_share_a_normal_channel(layer):
    sender, one, two = layer(), layer(), layer()
    channel = "n" * 99
    await sender.group_add("workers", channel)
    for number in range(10):
        await sender.send(channel, event(number))
    await sender.group_send("workers", event(10))
    await sender.group_discard("workers", channel)
    await sender.group_send("workers", event(11))
    first = await numbers(one, channel, 5)
    # The first worker has stopped reading, and returns the message that it has prefetched.
    second = await numbers(two, channel, 6)
    assert (first, sorted(second), await rest(sender, two, channel)) == ([0, 1, 2, 3, 4], [5, 6, 7, 8, 9, 10], [])


@pytest.mark.parametrize("name", [None, "tasks"])
@in_loop
async def test_send_to_a_full_channel_raises(layer, name):
    one = layer(capacity=1, channel_capacity={"specific.*": 3, re.compile("tas"): 3})
    channel = name or await one.new_channel()
    for number in range(3):
        await one.send(channel, event(number))
    with pytest.raises(ChannelFull, match=channel):
        await one.send(channel, event(3))
    assert await numbers(one, channel) == [0]
    await one.send(channel, event(4))
    assert await numbers(one, channel, 3) == [1, 2, 4]


@in_loop
async def test_full_channel_of_another_process_raises_and_keeps_each_accepted_message(layer, values):
    sender, owner = layer(), layer(capacity=3)
    channel = await owner.new_channel()
    accepted = 0
    with pytest.raises(ChannelFull):
        while True:
            await sender.send(channel, event(accepted))
            accepted += 1
    assert accepted >= 3
    assert await numbers(owner, channel, accepted) == list(range(accepted))
    await eventually(lambda: not values("full"))
    assert await rest(sender, owner, channel) == []


@in_loop
async def test_group_send_skips_full_channels_and_logs_it(layer, caplog):
    one = layer(channel_capacity={"slow.*": 2, "tasks": 4})
    slow, fast = await one.new_channel("slow"), await one.new_channel()
    for channel in (slow, fast, "tasks"):
        await one.group_add("room", channel)
    for number in range(5):
        await one.group_send("room", event(number))
    assert await numbers(one, slow, 2) + await rest(one, one, slow) == [0, 1]
    assert await rest(one, one, fast) == [0, 1, 2, 3, 4]
    await eventually(lambda: reported(caplog, _losses.FULL) == 3 + 1)


@in_loop
async def test_sender_without_an_inbox_reports_each_skipped_message(layer, monkeypatch, caplog):
    monkeypatch.setattr(_losses, "REPORT_SECONDS", 1)
    sender = layer(capacity=1)
    await sender.group_add("room", "tasks")
    for number in range(5):
        await sender.group_send("room", event(number))
    await eventually(lambda: reported(caplog, _losses.FULL) == 4)


@in_loop
async def test_waiting_consumer_gets_a_bounded_burst(layer, monkeypatch, caplog):
    monkeypatch.setattr(_mailboxes, "OVERSHOOT", 10)
    monkeypatch.setattr(_mailboxes, "BURST_SECONDS", SECONDS)
    one = layer(capacity=2)
    channel = await member(one, "room")
    receiving = asyncio.create_task(one.receive(channel))
    await asyncio.sleep(0)
    await one.group_send("room", event("first"))
    await receiving
    one._process().inbox.mailboxes.sweep()
    for number in range(15):
        await one.group_send("room", event(number))
    assert await numbers(one, channel, 12) + await rest(one, one, channel) == list(range(12))
    await eventually(lambda: reported(caplog, _losses.FULL) == 3)


@in_loop
async def test_dead_channels_leave_no_memory_and_are_logged(layer, caplog, values, monkeypatch):
    monkeypatch.setattr(_routes, "LEASE_SECONDS", 1)
    one = layer(expiry=0.5, group_expiry=0.5)
    await one.send(await member(one, "room"), event(1))
    abandoned = asyncio.create_task(one.receive(await one.new_channel()))
    await asyncio.sleep(0)
    abandoned.cancel()
    mailboxes = one._process().inbox.mailboxes
    await eventually(lambda: not (mailboxes._boxes or mailboxes.groups() or values("group")))
    await eventually(lambda: reported(caplog, _losses.EXPIRED) == reported(caplog, _losses.LEFT) == 1)


@in_loop
async def test_message_of_a_normal_channel_expires(layer, node, prefix):
    await layer(expiry=0.1).send("tasks", event(1))
    with broky.connect(node.address) as client:
        await eventually(lambda: client.job_counts(f"{prefix}.queue.tasks").waiting == 0)
    one = layer()
    assert await rest(one, one, "tasks") == []


@in_loop
async def test_process_renews_its_routes(layer, monkeypatch, node, prefix):
    monkeypatch.setattr(_routes, "LEASE_SECONDS", 0.6)
    one = layer()
    await member(one, "room")
    async with broky.aio.connect(node.address) as client, client.subscribe(f"{prefix}.group.room/*") as routes:
        for _ in range(3):
            assert (await routes.receive(SECONDS)).retain


@in_loop
async def test_group_send_reaches_a_process_whose_routes_a_new_cluster_lacks(layer, node, prefix, values):
    sender, owner = layer(), layer()
    channel = await member(owner, "room")
    with broky.connect(node.address) as client:
        for key in values("group") + values("cluster"):
            client.set_value(key, "", partition=prefix)
    for number in range(2):
        await sender.group_send("room", event(number))
    assert await rest(sender, owner, channel) == [0, 1]


@in_loop
async def test_flush_empties_all_processes(layer):
    sender, owner = layer(), layer()
    channel = await member(owner, "room")
    await sender.group_add("room", "tasks")
    await sender.group_send("room", event(1))
    await layer().flush()
    await owner.group_discard("other", channel)  # waits until the owner has seen the flush
    await sender.group_send("room", event(2))
    assert await rest(sender, owner, channel) == await rest(sender, owner, "tasks") == []


@in_loop
async def test_foreign_payload_is_logged_and_skipped(layer, node, prefix, caplog):
    one = layer()
    channel = await one.new_channel()
    with broky.connect(node.address) as client:
        for payload in (b"", b"hello", b"\x01", b"\x95\x01\x90\xa0\xc4\x00\xa0"):
            client.push(f"{prefix}.all", payload, partition=prefix)
    assert await rest(one, one, channel) == []
    await eventually(lambda: reported(caplog, _losses.UNREADABLE) == 4)


def test_thread_ends_with_its_layer(layer):
    before = set(threading.enumerate())
    one = layer()
    asyncio.run(one.new_channel())
    (thread,) = (each for each in set(threading.enumerate()) - before if each.name == "broky-channels")
    del one
    until(lambda: gc.collect() >= 0 and not thread.is_alive())


@in_loop
async def test_large_message_raises_with_the_limit(layer):
    one = layer()
    channel = await member(one, "room")
    for size in (70_000, 5_000_000):
        for call, name in ((one.send, channel), (layer().send, channel), (one.send, "tasks"), (one.group_send, "room")):
            with pytest.raises(MessageTooLarge, match=r"\d+"):
                await call(name, event("x" * size))
    assert await rest(one, one, channel) == await rest(one, one, "tasks") == []


@in_loop
async def test_wrong_arguments_raise_as_in_other_layers(layer):
    one = layer()
    for name in ("", "a b", "a*", "a/b", "a\n", "a!b!c", "x" * 100, None, b"a"):
        for call in (one.send(name, {}), one.receive(name), one.group_add("room", name), one.group_discard("room", name),
                     one.group_add(name, "a"), one.group_discard(name, "a"), one.group_send(name, {})):
            with pytest.raises(TypeError, match="name must be"):
                await call
    with pytest.raises(TypeError, match="name must be"):
        await one.new_channel("a!b")
    for value in (object(), {(1, 2): 3}):
        with pytest.raises(TypeError):
            await one.group_send("room", event(value))
    with pytest.raises(AssertionError, match="not a dict"):
        await one.send("tasks", "text")
    with pytest.raises(AssertionError, match="wrong client prefix"):
        await one.receive(await layer().new_channel())


@pytest.mark.parametrize(("config", "text"), [
    ({"symmetric_encryption_keys": ["secret"]}, "symmetric_encryption_keys"),
    ({"capacty": 5}, "capacty"),
    ({"lazy": False}, "lazy"),
    ({"hosts": ["redis://:secret@127.0.0.1:1"]}, "host:port"),
    ({"hosts": [{"address": "127.0.0.1:1"}]}, "host:port"),
    ({"hosts": []}, "address"),
    ({"prefix": "a*"}, "prefix"),
    ({"expiry": 0}, "expiry"),
    ({"group_expiry": "60"}, "group_expiry"),
    ({"timeout": None}, "timeout"),
    ({"capacity": 0}, "capacity"),
    ({"channel_capacity": {"a": "5"}}, "capacity"),
    ({"channel_capacity": {5: 5}}, "channel_capacity"),
    ({"tls_ca": "absent.pem"}, "absent.pem"),
])
def test_wrong_config_is_named_at_the_start(node, config, text):
    with pytest.raises(InvalidChannelLayerError, match=text) as raised:
        BrokyChannelLayer(**{"hosts": [node.address], **config})
    assert "secret" not in str(raised.value)


@in_loop
async def test_hosts_have_several_forms(layer, node, monkeypatch):
    host, port = node.address.split(":")
    monkeypatch.setenv("BROKY_SERVER", node.address)
    one = layer()
    channel = await one.new_channel()
    for number, hosts in enumerate((None, node.address, [(host, int(port))], [[host, port], node.address])):
        await layer(hosts=hosts).send(channel, event(number))
    assert await numbers(one, channel, 4) == [0, 1, 2, 3]
