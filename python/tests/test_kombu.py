"""The kombu transport without Celery: exchanges, settlements, prefetching and URLs."""

import os
import select
import socket

import broky
import broky.kombu
import pytest
from conftest import SECONDS, until
from kombu import Connection, Consumer, Exchange, Producer, Queue
from kombu.exceptions import ChannelError


@pytest.fixture
def connect(broky_node):
    connections = []
    yield lambda: connections.append(Connection(f"broky://{broky_node.address}")) or connections[-1]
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
    ("broky://127.0.0.1:port", "127.0.0.1:port"),
])
def test_wrong_url_is_named(url, reason):
    with pytest.raises(broky.ConfigError, match=reason) as raised:
        Connection(url).connect()
    assert "cret" not in str(raised.value)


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
