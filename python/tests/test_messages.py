"""Pushes, subscriptions and retained values, with the blocking client."""

import threading
import time
from datetime import timedelta

import broky
import pytest
from broky.testing import Node
from conftest import SECONDS, until


def texts(messages):
    return [message.text for message in messages]


def stored(client, pattern="*"):
    return list(client.subscribe(pattern, start="earliest", until="now"))


def test_message_keeps_all_its_fields(client):
    orders = client.subscribe(["orders.*", b"refunds"])
    before = time.time_ns()
    options = {"partition": "c7", "uid": b"u" * 20, "producer_time_ns": 17, "ttl": timedelta(minutes=1), "retain": True}
    receipt = client.push("orders.é", "één", headers={"a": "1", "b": b"\0"}, **options)
    message = orders.receive(SECONDS)
    assert (message.key, message.key_bytes) == ("orders.é", "orders.é".encode())
    assert (message.text, message.payload) == ("één", "één".encode())
    assert (message.partition, message.headers, message.uid) == ("c7", {"a": b"1", "b": b"\0"}, b"u" * 20)
    assert (message.producer_time_ns, message.ttl, message.retain) == (17, 60, True)
    assert not message.is_retained and not message.is_request and not receipt.duplicate
    assert message.broker_time_ns >= before
    assert receipt.position[:3] == (message.vbucket, message.offset, message.epoch)
    assert message.vbucket == client.topology().vbucket_of("c7")
    assert repr(message) == f"<broky.Message 'orders.é', 5 bytes, vbucket {message.vbucket}, offset {message.offset}>"


def test_any_bytes_survive_a_round_trip(client):
    client.push(b"k\xff", bytearray(b"\xfe\0"), uid=True, ttl=None)
    [first] = stored(client)
    client.push(first.key, memoryview(first.payload))
    assert [(message.key_bytes, message.payload) for message in stored(client)] == [(b"k\xff", b"\xfe\0")] * 2
    assert len(first.uid) == 20 and first.ttl is None and first.producer_time_ns is None
    with pytest.raises(UnicodeDecodeError):
        _ = first.text


def test_producer_keeps_the_order_through_a_small_window(client):
    with client.producer(positions=True, in_flight_bytes_max=2000) as producer:
        tickets = [producer.push("numbers", str(number)) for number in range(3000)]
        assert tickets[-1].result().position.offset == tickets[0].result().position.offset + 2999
        assert all(ticket.done() for ticket in tickets)
        producer.send("numbers", "3000")
    assert producer.summary == broky.Summary(committed=3001, rejected=0, unknown=0, duplicates=0)
    assert texts(stored(client)) == [str(number) for number in range(3001)]


def test_flush_raises_the_failure_of_an_ignored_ticket_once(client):
    too_large = b"x" * (2 << 20)
    producer = client.producer(message_bytes_max=3 << 20)
    producer.push("large", too_large)
    for _ in range(3000):
        producer.push("small", "")
    with pytest.raises(broky.PushRejectedError) as raised:
        producer.flush()
    assert (raised.value.code, raised.value.retryable) == ("MESSAGE_TOO_LARGE", False)
    assert producer.flush()[:2] == (3000, 1)
    with client.producer(message_bytes_max=3 << 20, check=False) as unchecked:
        ticket = unchecked.push("large", too_large)
    with pytest.raises(broky.PushRejectedError):
        ticket.result()


def test_batch_has_an_outcome_for_each_message(client):
    good, bad = client.push_batch([broky.Outgoing("a", "1", partition="p"), broky.Outgoing("b", b"x" * (2 << 20))])
    assert isinstance(good, broky.Receipt)
    assert isinstance(bad, broky.PushRejectedError) and bad.code == "MESSAGE_TOO_LARGE"


def test_numbered_batch_is_stored_once(client):
    batch = [broky.Outgoing("copy", "1"), broky.Outgoing("copy", "2")]
    outcomes = [client.push_batch(batch, numbers=broky.PushNumbers(17, epoch, 1)) for epoch in (1, 2)]
    assert [[receipt.duplicate for receipt in receipts] for receipts in outcomes] == [[False, False], [True, True]]
    assert texts(stored(client)) == ["1", "2"]


def test_resume_token_continues_in_the_middle_of_a_delivery(client):
    with client.producer() as producer:
        for number in range(100):
            producer.push("numbers", str(number))
    with client.subscribe("numbers", start="earliest") as first:
        taken = [next(first) for _ in range(7)]
    assert first.stats.messages == 7 and first.address is None
    second = client.subscribe("numbers", start=first.resume_token)
    while len(taken) < 100:
        taken += second.receive_batch(SECONDS)
    assert texts(taken) == [str(number) for number in range(100)]
    assert len(list(client.subscribe("numbers", start="earliest", until=first.resume_token))) == 7
    assert len(first.resume_token) < 2000
    assert broky.token_covers(first.resume_token, "numbers") and not broky.token_covers(first.resume_token, "*")


def test_subscription_can_select_partitions(client):
    for partition in "ab":
        client.push("key", partition, partition=partition)
    assert texts(client.subscribe("*", partitions="b", start="earliest", until="now")) == ["b"]


def test_retained_values_come_before_live_messages(client):
    assert client.values("price.*") == []
    for key, price in [("tea", "1"), ("tea", "2"), ("gin", "3"), ("rum", "4"), ("rum", "")]:
        client.push(f"price.{key}", price, retain=True)
    assert [(value.key, value.text) for value in client.values("price.*")] == [("price.gin", "3"), ("price.tea", "2")]
    prices = client.subscribe("price.tea", start="latest")
    client.push("price.tea", "5")
    assert [(message.text, message.is_retained) for message in (next(prices), next(prices))] == [("2", True), ("5", False)]


def test_reads_accept_stale(client):
    client.create_group("work", "jobs")
    client.set_value("price.tea", "2")
    assert client.value("price.tea", stale=True).text == "2"
    assert [value.text for value in client.values("price.*", stale=True)] == ["2"]
    assert [value.text for value in client.subscribe("price.*", start="latest", until="now", stale=True)] == ["2"]
    assert list(client.jobs("work", stale=True)) == []


def test_message_expires(client):
    client.push("key", "brief", ttl=0.0001)
    client.push("key", "lasting")
    until(lambda: texts(stored(client)) == ["lasting"])


def test_timeout_leaves_the_subscription_open(client):
    subscription = client.subscribe("key")
    with pytest.raises(TimeoutError):
        subscription.receive(0.01)
    client.push("key", "late")
    assert subscription.receive(SECONDS).text == "late"


def test_restart_of_the_cluster_is_one_gap(tmp_path):
    flags = ("--workers", "4", "--data-dir", tmp_path)
    with Node(*flags) as node, broky.connect(node.address) as client:
        token = client.subscribe("key").resume_token
    with Node(*flags) as node, broky.connect(node.address) as client:
        gaps = []
        subscription = client.subscribe("key", start=token, on_gap=gaps.append)
        client.push("key", "after")
        assert subscription.receive(SECONDS).text == "after"
        assert [(gap.reason, gap.messages) for gap in gaps] == [("lost", None)]


def test_gap_raises_unless_on_gap_takes_it():
    with Node("--workers", "1", "--memory", "32MiB") as node, broky.connect(node.address) as client:
        token = client.subscribe("key").resume_token
        with client.producer() as producer:
            for _ in range(100):
                producer.push("key", b"x" * 500_000)
        strict, gaps = client.subscribe("key", start=token, until="now"), []
        with pytest.raises(broky.GapError) as raised:
            next(strict)
        assert raised.value.gap.reason == "evicted"
        assert raised.value.gap.messages + sum(1 for _ in strict) == 100
        delivered = sum(1 for _ in client.subscribe("key", start=token, until="now", on_gap=gaps.append))
        assert gaps and sum(gap.messages for gap in gaps) + delivered == 100


def test_threads_share_a_subscription_until_it_closes(client):
    subscription, taken = client.subscribe("key"), []
    threads = [threading.Thread(target=lambda: [taken.append(int(one.text)) for one in subscription]) for _ in range(4)]
    for thread in threads:
        thread.start()
    for number in range(200):
        client.push("key", str(number))
    until(lambda: len(taken) == 200)
    subscription.close()
    until(lambda: not any(thread.is_alive() for thread in threads))
    assert sorted(taken) == list(range(200))


def test_topology_names_the_node(client, broky_node):
    maps = client.watch_topology()
    topology = next(maps)
    assert [node.address for node in topology.nodes] == [broky_node.address]
    assert topology.leader(0).name == "test" and topology.leader(topology.vbuckets) is None
    assert topology.cluster_id == client.topology().cluster_id
    client.close()
    assert all(newer.version > topology.version for newer in maps)
