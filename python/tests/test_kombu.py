"""The kombu transport without Celery: exchanges, settlements, prefetching and URLs."""

import contextlib
import os
import pickle
import select
import socket

import broky
import broky.kombu
import pytest
from broky.kombu import _channel, _parts
from conftest import SECONDS, long_only, until
from kombu import Connection, Consumer, Exchange, Producer, Queue
from kombu.exceptions import ChannelError


@pytest.fixture
def connect(broky_node):
    connections = []
    url = f"broky://{broky_node.address}"
    yield lambda **options: connections.append(Connection(url, transport_options=options)) or connections[-1]
    for connection in connections:
        connection.release()


def consume(connection, queues, **options):
    """Returns the list that collects the messages."""
    messages = []
    Consumer(connection, queues, on_message=messages.append, **options).consume()
    return messages


def drain_until(connection, condition):
    while not condition():
        connection.drain_events(timeout=SECONDS)


@pytest.mark.parametrize("kind", [{}, {"auto_delete": True}, {"exclusive": True}], ids=["durable", "auto-delete", "exclusive"])
@pytest.mark.parametrize(("exchange_type", "bound", "expected"), [
    ("direct", "a.*", ["a.*"]),
    ("topic", "a.*", ["a.*", "a.b"]),
    ("topic", "a.#", ["a", "a.*", "a.b", "a.b.c"]),
    ("topic", "#.c", ["a.b.c"]),
    ("fanout", "x", ["a", "ab", "a.*", "a.b", "a.b.c"]),
])
def test_exchange_routes_for_a_publisher_that_knows_no_binding(connect, kind, exchange_type, bound, expected):
    exchange = Exchange("x/y", exchange_type)
    reader = connect()
    queue = Queue("w@host ü", exchange, bound, **kind)
    queue(reader).declare()
    messages = consume(reader, [Queue("w@host ü", exchange, "end", **kind)], no_ack=True)
    producer = Producer(connect())
    for key in ("a", "ab", "a.*", "a.b", "a.b.c", "end"):
        producer.publish(key, exchange="x/y", routing_key=key)
    drain_until(reader, lambda: messages and messages[-1].payload == "end")
    assert [message.payload for message in messages[:-1]] == expected


def test_unbound_and_deleted_queues_get_nothing(connect, client):
    connection = connect()
    one, other = (Queue(name, Exchange("x", "fanout"))(connection) for name in ("one", "other"))
    one.declare()
    other.declare()
    one.unbind_from(one.exchange)
    other.delete()
    Producer(connect()).publish("lost", exchange="x")
    assert one.get() is None
    with pytest.raises(ChannelError, match="NOT_FOUND"):
        other.queue_declare(passive=True)


def test_prefetch_limits_a_channel_with_several_queues_and_can_grow(connect):
    connection = connect()
    queues = [Queue("one"), Queue("other")]
    for queue in queues * 3:
        Producer(connection).publish(b"\xff\n", routing_key=queue.name, declare=[queue], content_type="application/data",
                                     content_encoding="binary")
    messages = consume(connection, queues, prefetch_count=2)
    drain_until(connection, lambda: len(messages) >= 2)
    with pytest.raises(socket.timeout):
        connection.drain_events(timeout=0.2)
    assert [message.body for message in messages] == [b"\xff\n"] * 2
    messages[0].ack()
    drain_until(connection, lambda: len(messages) == 3)
    connection.default_channel.basic_qos(0, 10)
    drain_until(connection, lambda: len(messages) == 6)


@pytest.mark.parametrize("prefetch", [1, 0], ids=["channel is full", "loop is blocked"])
def test_busy_consumer_leaves_further_messages_to_others(connect, client, prefetch):
    busy = connect()
    messages = consume(busy, [Queue("one"), Queue("other")], prefetch_count=prefetch)
    producer = Producer(connect())
    producer.publish("long", routing_key="one")
    drain_until(busy, lambda: messages)
    producer.publish("waits", routing_key="other")
    until(lambda: client.job_counts("celery.other").waiting == 1)
    with client.take("celery.other", SECONDS) as job:
        assert job.attempt == 1
    messages[0].ack()
    producer.publish("later", routing_key="other")
    drain_until(busy, lambda: messages[-1].payload == "later")


def test_queue_with_long_tasks_does_not_starve_another(connect, client):
    busy = connect()
    messages = consume(busy, [Queue("one"), Queue("other")], prefetch_count=1)
    producer = Producer(connect())
    for _ in range(10):
        producer.publish("long", routing_key="one")
    drain_until(busy, lambda: messages)
    producer.publish("waits", routing_key="other")
    while messages[-1].payload != "waits":
        assert len(messages) < 10
        until(lambda: client.job_counts("celery.other").waiting == 1)
        messages[-1].ack()
        busy.drain_events(timeout=SECONDS)


def test_cancelled_consumer_settles_its_messages_and_a_close_returns_the_rest(connect, client):
    connection = connect()
    for body in ("acked", "rejected", "open"):
        Producer(connection).publish(body, routing_key="q", declare=[Queue("q")])
    messages = []
    with Consumer(connection, [Queue("q")], on_message=messages.append):
        drain_until(connection, lambda: len(messages) == 3)
    messages[0].ack()
    messages[1].reject()
    connection.release()
    message = until(Queue("q")(connect()).get)
    assert message.payload == "open"
    assert client.job_counts("celery.q").dead == 1


def test_requeued_message_is_there_for_the_next_get(connect):
    queue = connect().SimpleQueue("q")
    queue.put("again")
    queue.get_nowait().requeue()
    assert queue.get_nowait().delivery_info["redelivered"]


def test_job_of_another_program_becomes_a_dead_letter(connect, client):
    connection = connect()
    messages = consume(connection, [Queue("q")])
    client.enqueue_many("celery.q", [b"\xff", "[]", '{"headers":1,"properties":{"delivery_info":{}}}'])
    Producer(connection).publish("good", routing_key="q")
    drain_until(connection, lambda: messages)
    assert messages[0].payload == "good"
    until(lambda: ["no message of kombu" in job.error for job in client.jobs("celery.q", state="dead")] == [True] * 3)


def test_exclusive_queue_begins_without_the_messages_of_its_predecessor(connect):
    queue = Queue("mine", Exchange("x", "fanout"), exclusive=True)
    queue(connect()).declare()
    Producer(connect()).publish("shutdown", exchange="x")
    successor = connect()
    messages = consume(successor, [queue], no_ack=True)
    Producer(connect()).publish("ping", exchange="x")
    drain_until(successor, lambda: messages)
    assert messages[0].payload == "ping"


def test_queue_keeps_the_options_of_its_operator(connect, client):
    client.create_queue("celery.q", max_attempts=7, rate=100)
    connection = connect()
    messages = consume(connection, [Queue("q")])
    Producer(connection).publish("job", routing_key="q")
    drain_until(connection, lambda: messages)
    assert client.update_group("celery.q").definition.options["max_attempts"] == "7"


def test_child_of_a_fork_publishes_on_the_connection_of_its_parent(connect):
    connection = connect()
    messages = consume(connection, [Queue("q", Exchange("x", "fanout"), auto_delete=True)], no_ack=True)
    Producer(connection).publish("parent", exchange="x")
    if (child := os.fork()) == 0:
        try:
            Producer(connection).publish("child", exchange="x")
            connection.release()
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    drain_until(connection, lambda: len(messages) == 2)
    assert [message.payload for message in messages] == ["parent", "child"]


@pytest.mark.parametrize(("url", "reason"), [
    ("broky://127.0.0.1:9?tls=1", "unknown option 'tls'"),
    ("broky://127.0.0.1:9/a.b", "path of the URL"),
    ("broky://:se/cret@127.0.0.1:9", "percent-encoded"),
    ("broky://:cret?x@127.0.0.1:9", "percent-encoded"),
    ("broky://127.0.0.1:port", "127.0.0.1:port"),
])
def test_wrong_url_is_named(url, reason):
    with pytest.raises(broky.ConfigError, match=reason) as raised:
        Connection(url).connect()
    assert "cret" not in str(raised.value)


def test_busy_consumer_stays_one_member_of_each_queue_and_keeps_their_order(connect, client):
    busy = connect()
    queues = [Queue("one"), Queue("other")]
    for number in range(8):
        for queue in queues:
            Producer(busy).publish(number, routing_key=queue.name, declare=[queue])
    messages = consume(busy, queues, prefetch_count=4)
    for done in range(2):
        drain_until(busy, lambda done=done: len(messages) == 4 + done)
        until(lambda: sum(client.job_counts(f"celery.{queue.name}").running for queue in queues) == 4)
        messages[done].ack()
    assert [client.job_counts(f"celery.{queue.name}").members for queue in queues] == [1, 1]
    busy.default_channel.basic_qos(0, 16)
    drain_until(busy, lambda: len(messages) == 16)
    for queue in queues:
        assert [it.payload for it in messages if it.delivery_info["routing_key"] == queue.name] == list(range(8))


@pytest.mark.parametrize(("order", "expected"), [("priority", "bbbbaaaa"), ("sorted", "aaaabbbb")])
def test_preferred_queue_goes_first(connect, monkeypatch, order, expected):
    monkeypatch.setattr("broky.kombu._consumer.ARRIVAL_SECONDS", 0.5)
    connection = connect(queue_order_strategy=order)
    for name in "ab" * 4:
        Producer(connection).publish(name, routing_key=name, declare=[Queue(name)])
    messages = consume(connection, [Queue("b"), Queue("a")], prefetch_count=1)
    for _ in expected:
        connection.drain_events(timeout=SECONDS)
        messages[-1].ack()
    assert "".join(message.payload for message in messages) == expected


def test_settings_without_effect_are_named(connect, caplog):
    Queue("q", message_ttl=5)(connect(visibility_timeout=1, max_retries=1, queue_order_strategy="mine")).declare()
    assert all(name in caplog.text for name in ("visibility_timeout", "x-message-ttl", "'mine'"))
    assert "max_retries" not in caplog.text


@pytest.mark.parametrize("step", [1, -1], ids=["declared first", "bound first"])
def test_exchange_keeps_its_type(connect, step):
    queues = [Queue("one", Exchange("x", "topic"), "a.*"), Queue("other", Exchange("x", no_declare=True), "#")]
    for queue in queues[::step]:
        queue(connect()).declare()
    wrong = Queue("wrong", Exchange("x", "fanout"), "a")(connect())
    with pytest.raises(ChannelError, match="has the type 'topic'"):
        wrong.declare()
    Producer(connect()).publish("event", exchange="x", routing_key="a.b")
    assert [queue(connect()).purge() for queue in queues] == [1, 1]
    wrong.exchange.delete()
    wrong.declare()


@pytest.mark.parametrize("step", [1, -1], ids=["topic first", "direct first"])
@pytest.mark.parametrize("name", ["one", "other"])
def test_direct_and_topic_bindings_share_an_exchange(connect, step, name):
    queues = [Queue("one", Exchange("x", "topic"), "a.*"), Queue(name, Exchange("x", "direct"), "b")]
    for queue in queues[::step]:
        queue(connect()).declare()
    for queue, key in zip(queues, ("a.b", "b")):
        Producer(connect()).publish("event", exchange="x", routing_key=key)
        assert queue(connect()).purge() == 1


@pytest.mark.parametrize(("url", "options"), [
    ("broky://:secret@a:1,b:1", {}), ("broky://secret@a:1;broky://:secret@b:1", {}), ("broky://a:1", {"token": "secret"}),
])
def test_token_shows_only_as_the_password(url, options):
    connection = Connection(url, transport_options=options)
    assert "secret" not in repr(connection) + repr({**connection.info(), "password": None})
    assert pickle.loads(pickle.dumps(connection)).password == "secret"


def test_full_values_stop_no_consumer_and_its_binding_follows(monkeypatch):
    monkeypatch.setattr(_channel, "MAINTENANCE_SECONDS", 0)
    with (
        broky.testing.Node("--memory", "16MiB", "--workers", "1") as node,
        broky.connect(node.address) as client,
        Connection(f"broky://{node.address}") as connection,
    ):
        for size in (200_000, 5_000, 1):
            with contextlib.suppress(broky.PushRejectedError):
                for number in range(1000):
                    client.set_value(f"{size}/{number}", "x" * size)
        messages = consume(connection, [Queue("q", Exchange("x", "topic"), "#")])
        Producer(connection).publish("task", routing_key="q")
        drain_until(connection, lambda: messages)
        assert not client.values("celery/exchanges/*")
        client.set_value("200000/0", "")
        until(lambda: client.values("celery/exchanges/*"))


def test_mailbox_that_returns_with_old_pushes_skips_them(connect, client):
    exchange = Exchange("celery.pidbox", "fanout")
    Producer(connect()).publish("shutdown", exchange=exchange, declare=[exchange])
    worker = connect()
    queue = Queue("w.celery.pidbox", exchange, auto_delete=True)
    queue(worker).declare()
    client.seek_group("celery.w.celery.pidbox", "earliest")
    messages = consume(worker, [queue], no_ack=True)
    Producer(connect()).publish("ping", exchange=exchange)
    drain_until(worker, lambda: messages)
    assert messages[0].payload == "ping"


def publish_large(connection, **route):
    body = os.urandom(1200_000)
    Producer(connection).publish(body, content_type="application/data", content_encoding="binary", **route)
    return body


def test_parts_last_until_their_message_is_acknowledged(connect, client, monkeypatch):
    monkeypatch.setattr(_parts, "REMINDER_SECONDS", 0)
    connection = connect()
    queue = Queue("q")(connection)
    body = publish_large(connection, routing_key="q", declare=[queue])
    queue.get().requeue()
    until(queue.get).reject()
    [dead] = until(lambda: list(client.jobs("celery.q", state="dead")))
    assert dead.message.payload.startswith(_parts.MARK)
    for _ in range(3):
        connection.transport.broker.maintain()
        until(lambda: client.job_counts("celery-parts").waiting)
    client.retry_jobs("celery.q", state="dead")
    message = until(queue.get)
    assert message.body == body
    message.ack()
    assert not list(client.jobs("celery-parts"))


@long_only
def test_parts_of_a_broadcast_serve_all_queues_and_end_after_the_last_one(connect, client, monkeypatch):
    monkeypatch.setattr(_parts, "REMINDER_SECONDS", 0.01)
    connection = connect()
    exchange = Exchange("x", "fanout")
    purged = Queue("purged", exchange)(connection)
    messages = consume(connection, [Queue("one", exchange), Queue("other", exchange, auto_delete=True)], no_ack=True)
    body = publish_large(connection, exchange="x", declare=[purged])
    drain_until(connection, lambda: len(messages) == 2)
    assert all(message.body == body for message in messages)
    assert purged.purge() == 1
    until(lambda: connection.transport.broker.maintain() or not list(client.jobs("celery-parts")))


def test_large_message_fails_with_its_cause(connect, client):
    queue = Queue("q")(connect(max_attempts=1))
    queue.declare()
    publish_large(connect(), routing_key="q")
    client.delete_group("celery-parts")
    assert queue.get() is None
    until(lambda: any("part 1 of 3 is missing" in job.error for job in client.jobs("celery.q")))
    client.create_queue("celery-parts", "celery-parts", partitions="celery-parts", backlog_max=1 << 20)
    with pytest.raises(ChannelError, match="full"):
        publish_large(connect(), routing_key="q")
    assert not list(client.jobs("celery-parts"))


def test_poller_has_one_descriptor_for_subscriptions_and_members(client):
    poller = broky.Poller()
    readers = [client.subscribe("a"), client.group("g", "b")]
    for reader, key in zip(readers, "ab"):
        while poller.poll(reader) is None and poller.wait(0):
            pass
        client.push(key, "item")
        while (item := poller.poll(reader)) is None:
            assert select.select([poller], [], [], SECONDS)[0] and poller.wait(0)
        assert item.key == key
    readers[0].close()
    with pytest.raises(broky.ClosedError):
        poller.poll(readers[0])
