"""A publish that kombu retries stores its message once."""

import concurrent.futures
import contextlib
import os
import socket
import threading

import broky.kombu
import pytest
from broky._native import Resend
from broky.testing import find_binary
from conftest import SECONDS, long_only, until
from kombu import Connection, Exchange, Producer, Queue
from kombu.exceptions import ChannelError
from test_celery import Shop

from checks.nodes import Cluster, port_of


class Relay:
    """When a request has the bytes `trigger`, drops all responses until `heal`."""

    def __init__(self, listener, port):
        self.trigger = None
        self.is_cut = False
        self.sockets = []
        threading.Thread(target=self.accept, args=(listener, port), daemon=True).start()

    def heal(self):
        self.trigger = None
        while self.sockets:
            with contextlib.suppress(OSError), self.sockets.pop() as end:
                end.shutdown(socket.SHUT_RDWR)
        self.is_cut = False

    def accept(self, listener, port):
        with contextlib.suppress(OSError):
            while True:
                ends = [listener.accept()[0], socket.create_connection(("127.0.0.1", port))]
                self.sockets += ends
                threading.Thread(target=self.copy, args=(*ends, True), daemon=True).start()
                threading.Thread(target=self.copy, args=(*ends[::-1], False), daemon=True).start()

    def copy(self, source, target, is_request):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                if (trigger := self.trigger) and trigger in data:
                    self.is_cut = True
                if is_request or not self.is_cut:
                    target.sendall(data)


@pytest.fixture
def relay():
    cluster = Cluster(find_binary(), "--workers", "1", size=1)
    address = cluster.free_address()
    cluster.nodes[0].flags += ["--advertise", address]
    with socket.create_server(("127.0.0.1", port_of(address))) as listener:
        relay = Relay(listener, port_of(cluster.nodes[0].address))
        relay.address = address
        with cluster:
            yield relay
        relay.heal()


@pytest.mark.parametrize(("size", "senders", "trigger"), [
    (8, 6, b"delivery_info"), pytest.param(600_000, 1, b"a large message", marks=long_only),
])
def test_retry_after_a_lost_confirmation_stores_no_second_message(relay, size, senders, trigger):
    connection = Connection(f"broky://{relay.address}", transport_options={"connect_timeout": 1})
    failed = set()
    healed = threading.Event()
    ready = threading.Barrier(senders)

    def publish(body):
        with connection.clone() as own:
            producer = Producer(own.channel())
            ready.wait(SECONDS)
            policy = {"errback": lambda *_: failed.add(body) or healed.wait(SECONDS)}
            producer.publish(body, routing_key="q", retry=True, retry_policy=policy)

    with connection, concurrent.futures.ThreadPoolExecutor(senders) as pool:
        queue = Queue("q")(connection)
        queue.declare()
        relay.trigger = trigger
        bodies = [os.urandom(size).hex() for _ in range(senders)]
        sent = pool.map(publish, bodies)
        until(lambda: len(failed) == senders)
        relay.heal()
        Producer(connection).publish("between", routing_key="q")
        healed.set()
        list(sent)
        received = [message.payload[:16] for message in iter(lambda: queue.get(no_ack=True), None)]
        assert sorted(received) == sorted(body[:16] for body in [*bodies, "between"])
        parts = connection.transport.broker.client.jobs("celery-parts") if senders == 1 else ()
        assert not list(parts)


def test_retry_for_a_full_queue_skips_the_queues_that_have_the_message(broky_node):
    with Connection(f"broky://{broky_node.address}", transport_options={"backlog_max": 65_536}) as connection:
        queues = [Queue(name, Exchange("x", "fanout")) for name in "ab"]
        with pytest.raises(ChannelError, match="full"):
            for _ in range(100):
                Producer(connection).publish("x" * 5000, routing_key="b", declare=queues)
        client = connection.transport.broker.client
        policy = {"errback": lambda *_: client.delete_jobs("celery.b", state="waiting")}
        Producer(connection).publish("x" * 6000, exchange="x", retry=True, retry_policy=policy)
        assert [queue(connection).purge() for queue in queues] == [1, 1]


@long_only
def test_each_job_of_an_unconfirmed_request_gets_its_own_outcome(relay):
    with broky.connect(relay.address, connect_timeout=1) as client:
        client.create_queue("q")
        jobs = [(f"job {number}", {"_resend": Resend()}) for number in range(20)]
        relay.trigger = b"job 19"
        with pytest.raises(broky.EnqueueUnknownError) as raised:
            client.enqueue_many("q", jobs)
        relay.heal()
        ids = {text: (client.enqueue("q", text, **options) if isinstance(outcome, broky.Error) else outcome).id
               for (text, options), outcome in zip(jobs, raised.value.outcomes)}
        assert sorted((job.message.text, job.id) for job in client.jobs("q")) == sorted(ids.items())


@long_only
def test_celery_with_default_settings_stores_a_task_once_through_a_cut(relay, tmp_path):
    with Shop(tmp_path, f"broky://{relay.address}") as shop, broky.connect(relay.address, lazy=True) as client:
        relay.trigger = b"delivery_info"
        shop.task("note", "once").apply_async(retry_policy={"errback": lambda *_: relay.heal()})
        assert relay.trigger is None and client.job_counts("celery.celery").waiting == 1
