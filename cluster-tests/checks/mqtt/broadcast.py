"""A broadcast to a fleet of persistent sessions on nodes with their default memory. Half of the fleet is offline at first."""

from __future__ import annotations

import resource
import selectors
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from checks.mqtt.wire import (
    CONNACK,
    GAPS,
    PUBACK,
    PUBLISH,
    connect,
    connect_packet,
    dial,
    equal,
    numbered,
    packet,
    resume,
    span,
)
from checks.nodes import Cluster, Node, port_of, wait_for

MIB = 1 << 20
SIZE = 100_000
TOPIC = "fleet/update"
BYSTANDERS = 50
# The fleet fails after this time without a new message.
STALL_SECONDS = 60
# A device keeps only this much of each packet, so that one process can read gigabytes.
HEAD_BYTES = 64
BUFFER = memoryview(bytearray(MIB))


class Device:
    """Expects each message in order. Only a resend may repeat one."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.count = 0
        self.head = b""  # the start of the present packet
        self.missing: int | None = None  # its further bytes, once its length is known

    def dial(self, node: Node) -> socket.socket:
        self.head = b""
        self.missing = None
        connection = socket.create_connection(("127.0.0.1", port_of(node.address)))
        connection.sendall(connect_packet(self.name, expiry=3600))
        return connection

    def read(self, connection: socket.socket) -> bool:
        """Returns whether the connection is still open."""
        with suppress(ConnectionError):
            if data := BUFFER[:connection.recv_into(BUFFER)]:
                connection.sendall(b"".join(map(self.answer, self.heads(data))))
                return True
        return False

    def heads(self, data: memoryview) -> Iterator[bytes]:
        while data:
            if self.missing is None:
                self.head += data[:1]
                data = data[1:]
                if len(self.head) > 1 and self.head[-1] < 128:
                    self.missing = sum((byte & 127) << 7 * at for at, byte in enumerate(self.head[1:]))
            else:
                taken = min(self.missing, len(data))
                self.head += data[:min(taken, HEAD_BYTES - len(self.head))]
                self.missing -= taken
                data = data[taken:]
            if self.missing == 0:
                yield self.head
                self.head = b""
                self.missing = None

    def answer(self, head: bytes) -> bytes:
        body = head[next(at for at in range(1, 5) if head[at] < 128) + 1:]
        if head[0] == CONNACK:
            assert body[0] or body[1], f"the session {self.name} is lost"
        if head[0] & 0xF0 != PUBLISH:
            return b""
        end = 2 + len(TOPIC)
        assert body[2:end] == TOPIC.encode(), f"{self.name} gets {body!r}"
        properties = span(body, end + 2)
        assert properties, body
        number = int(body[properties.stop:])
        assert number == self.count or number < self.count and head[0] & 8, f"{self.name} gets {number} after {self.count} messages"
        self.count = max(self.count, number + 1)
        return packet(PUBACK, body[end:end + 2])


class Fleet:
    def __init__(self, nodes: list[Node]) -> None:
        self.nodes = list(nodes)
        self.selector = selectors.DefaultSelector()
        self.devices: list[Device] = []
        self.dials = 0

    def add(self, names: list[str]) -> None:
        for name in names:
            self.devices.append(Device(name))
            self.dial(self.devices[-1])

    def dial(self, device: Device) -> None:
        self.dials += 1
        self.selector.register(device.dial(self.nodes[self.dials % len(self.nodes)]), selectors.EVENT_READ, device)

    def read_until(self, total: int) -> None:
        """Reads until the devices have this many messages together."""
        count = 0
        heard_at = time.monotonic()
        while count < total:
            for key, _ in self.selector.select(1):
                assert isinstance(key.fileobj, socket.socket)
                if not key.data.read(key.fileobj):
                    self.selector.unregister(key.fileobj)
                    key.fileobj.close()
                    self.dial(key.data)
            if (present := sum(device.count for device in self.devices)) > count:
                count = present
                heard_at = time.monotonic()
            assert time.monotonic() - heard_at < STALL_SECONDS, f"the fleet stalls after {count} of {total} messages"


def leave_sessions(nodes: list[Node], names: list[str]) -> None:
    def leave(number: int) -> None:
        client = dial(nodes[number % len(nodes)].address, connect_packet(names[number], expiry=3600))
        equal(client.connack(), 0, "CONNACK")
        client.subscribe(TOPIC, GAPS).disconnect()

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(leave, range(len(names))))


def check(binary: str, size: int, sessions: int, messages: int) -> str:
    """With several nodes, one is killed while the first half reads."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with Cluster(binary, "--workers", "4", "--memory", "512MiB", size=size) as cluster:
        first = cluster.nodes[0]
        names = [f"device-{number}" for number in range(sessions)]
        leave_sessions(cluster.nodes, names)
        connect(first, "sleeper", expiry=600).subscribe("meter", GAPS).disconnect()
        clean = connect(first).subscribe("meter", GAPS)
        publisher = connect(first)
        readings = numbered(2 * BYSTANDERS, 2000)
        publisher.publish("meter", *readings[:BYSTANDERS])
        before = max(session_bytes(node) for node in cluster.nodes)

        fleet = Fleet(cluster.nodes)
        fleet.add(names[::2])
        begun = time.monotonic()
        publisher.publish(TOPIC, *numbered(messages, SIZE))
        fleet.read_until(len(fleet.devices) * messages // 4)
        if size > 1:
            fleet.nodes.pop().kill()
        publisher.publish("meter", *readings[BYSTANDERS:])
        fleet.read_until(len(fleet.devices) * messages)
        cost = max(session_bytes(node) for node in fleet.nodes) - before
        fleet.add(names[1::2])
        fleet.read_until(sessions * messages)
        seconds = time.monotonic() - begun

        for bystander in (clean, resume(first, "sleeper")):
            equal(bystander.account_for(len(readings)), (list(range(len(readings))), {}), "a bystander")
        equal(sum(node.metric("broky_mqtt_lost_messages_total") for node in fleet.nodes), 0, "the losses")
        wait_for("the stores are empty", lambda: not any(node.metric("broky_mqtt_stored_bodies") for node in fleet.nodes))
        peak = max(node.memory_bytes("VmHWM") for node in fleet.nodes)
        return (f"{messages * SIZE / 1e6:.0f} MB reach {sessions} sessions in {seconds:.0f} s, over {fleet.dials} connections; with half "
                f"of them waiting, they cost a node {cost / 1e6:.1f} MB; at most {peak // MIB} MiB resident")


def session_bytes(node: Node) -> int:
    return int(node.report("/status")["storage"]["backlog_bytes"])


PARTS = {"broadcast": partial(check, size=3, sessions=400, messages=30)}
LONG_PARTS = {f"broadcast-{size}": partial(check, size=size, sessions=2000, messages=100) for size in (1, 3)}
