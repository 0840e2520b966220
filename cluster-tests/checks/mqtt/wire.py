"""A client of MQTT 5 that sends only the packets that a check asks for. It never reconnects, and hides no reason code."""

from __future__ import annotations

import json
import socket
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import suppress
from enum import IntEnum
from itertools import islice
from typing import Any, NamedTuple

from checks.nodes import Node, port_of

SECONDS = 60  # the deadline of each answer
WINDOW = 256  # the node's Receive Maximum
GAPS = "$broky/gaps"
# The first bytes of packets.
CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = 0x10, 0x20, 0x30, 0x40, 0x50, 0x62, 0x70
UNSUBSCRIBE, UNSUBACK = 0xA2, 0xB0
SUBSCRIBE, SUBACK, PINGREQ, PINGRESP, DISCONNECT = 0x82, 0x90, 0xC0, 0xD0, 0xE0


class Reason(IntEnum):
    SUCCESS = 0
    BAD_PASSWORD = 0x86
    NOT_AUTHORIZED = 0x87
    UNAVAILABLE = 0x88
    BUSY = 0x89
    SHUTTING_DOWN = 0x8B
    TAKEN_OVER = 0x8E
    QUOTA_EXCEEDED = 0x97
    ADMINISTRATIVE_ACTION = 0x98
    MAXIMUM_CONNECT_TIME = 0xA0


class Message(NamedTuple):
    topic: str
    payload: bytes
    qos: int
    id: int
    is_retained: bool
    is_repeat: bool


def equal(got: object, expected: object, what: str = "got") -> None:
    assert got == expected, f"{what}: {got!r:.600}, instead of {expected!r:.600}"


def short(number: int) -> bytes:
    return number.to_bytes(2, "big")


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(value: str | bytes) -> bytes:
    data = value.encode() if isinstance(value, str) else value
    return short(len(data)) + data


def sized(data: bytes) -> bytes:
    return varint(len(data)) + data


def packet(first: int, body: bytes = b"") -> bytes:
    return bytes([first]) + sized(body)


def span(data: bytes | bytearray, at: int) -> slice | None:
    """The bytes that follow the variable length at this position. None while they are incomplete."""
    length = 0
    for count, byte in enumerate(data[at:at + 4]):
        length |= (byte & 127) << 7 * count
        if byte < 128:
            start = at + count + 1
            return slice(start, start + length) if start + length <= len(data) else None
    return None


def after_properties(body: bytes, at: int) -> bytes:
    properties = span(body, at)
    assert properties, f"the properties of {body!r:.200} are truncated"
    return body[properties.stop:]


def connect_packet(client_id: str | bytes = "", *, expiry: int = 0, name: str = "", password: str = "", will: str = "",
                   will_delay: int = 0, retains_will: bool = False, keep_alive: int = 0, receive_max: int = WINDOW,
                   packet_max: int = 1 << 28) -> bytes:
    """With an expiry, the client resumes its session. `will` is the topic of a will with QoS 1."""
    flags = (0 if expiry else 2) | (0x0C if will else 0) | retains_will << 5 | (0x40 if password else 0) | (0x80 if name else 0)
    properties = b"\x11" + expiry.to_bytes(4, "big") + b"\x21" + short(receive_max) + b"\x27" + packet_max.to_bytes(4, "big")
    body = field("MQTT") + bytes([5, flags]) + short(keep_alive) + sized(properties) + field(client_id)
    if will:
        body += sized(b"\x18" + will_delay.to_bytes(4, "big")) + field(will) + field("gone")
    return packet(CONNECT, body + b"".join(field(text) for text in (name, password) if text))


def publish_packet(topic: str | bytes, payload: bytes = b"", *, qos: int = 1, packet_id: int = 1, retain: bool = False,
                   properties: bytes = b"") -> bytes:
    return packet(PUBLISH | qos << 1 | retain, field(topic) + (short(packet_id) if qos else b"") + sized(properties) + payload)


def subscribe_packet(*filters: str | bytes, qos: int = 1) -> bytes:
    return packet(SUBSCRIBE, short(1) + b"\0" + b"".join(field(each) + bytes([qos]) for each in filters))


def unsubscribe_packet(*filters: str) -> bytes:
    return packet(UNSUBSCRIBE, short(1) + b"\0" + b"".join(map(field, filters)))


class Client:
    """One connection. It ends with the last reference to this object."""

    def __init__(self, address: str) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port_of(address)), SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.unread = bytearray()
        self.messages: deque[Message] = deque()  # received, but not taken
        self.is_present = False

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def read(self) -> tuple[int, bytes] | None:
        """The first byte and the body of the next packet. None when the connection has ended. Messages also join `messages`."""
        while not (found := span(self.unread, 1)):
            more = b""
            with suppress(ConnectionError):
                more = self.socket.recv(1 << 16)
            if not more:
                return None
            self.unread += more
        first = self.unread[0]
        body = bytes(self.unread[found])
        del self.unread[:found.stop]
        if first & 0xF0 != PUBLISH:
            return first, body
        qos = first >> 1 & 3
        topic_end = 2 + int.from_bytes(body[:2], "big")
        id_end = topic_end + 2 * bool(qos)
        self.messages.append(Message(body[2:topic_end].decode(), after_properties(body, id_end), qos,
                                     int.from_bytes(body[topic_end:id_end], "big"), bool(first & 1), bool(first & 8)))
        return PUBLISH, body

    def expect(self, first: int) -> bytes:
        """The body of the next packet, which must be of this type. Messages may precede it."""
        while (got := self.read()) and got[0] == PUBLISH != first:
            pass
        assert got and got[0] == first, f"expected the packet {first:#x}, got {packet(*got).hex(' ') if got else 'the end'}"
        return got[1]

    def connack(self) -> int:
        body = self.expect(CONNACK)
        self.is_present = bool(body[0])
        return body[1]

    def reason(self, first: int) -> int:
        """The reason code of a PUBACK, PUBREC, PUBREL or PUBCOMP."""
        return (self.expect(first) + b"\0")[2]

    def step(self, first: int, packet_id: int) -> None:
        self.send(packet(first, short(packet_id)))

    def try_subscribe(self, *filters: str, qos: int = 1) -> list[int]:
        self.send(subscribe_packet(*filters, qos=qos))
        return list(after_properties(self.expect(SUBACK), 2))

    def subscribe(self, *filters: str, qos: int = 1) -> Client:
        equal(self.try_subscribe(*filters, qos=qos), [qos] * len(filters), "SUBACK")
        return self

    def try_publish(self, topic: str, payload: bytes = b"") -> int:
        self.send(publish_packet(topic, payload))
        return self.reason(PUBACK)

    def publish(self, topic: str, *payloads: bytes) -> None:
        self.publish_all((topic, payload) for payload in payloads)

    def publish_all(self, messages: Iterable[tuple[str, bytes]], *, retain: bool = False) -> None:
        """Waits until all messages are committed."""
        rest = iter(messages)
        while batch := list(enumerate(islice(rest, WINDOW), 1)):
            self.send(b"".join(publish_packet(*message, packet_id=n, retain=retain) for n, message in batch))
            for n, _ in batch:
                equal(self.expect(PUBACK), short(n), "PUBACK")

    def receive(self, *, acks: bool = True) -> Message:
        """Acknowledges only messages with QoS 1."""
        if not self.messages:
            self.expect(PUBLISH)
        message = self.messages.popleft()
        if acks and message.qos == 1:
            self.step(PUBACK, message.id)
        return message

    def payloads(self, count: int) -> list[bytes]:
        return [self.receive().payload for _ in range(count)]

    def account_for(self, count: int) -> tuple[list[int], Counter[str]]:
        """Reads until `count` numbered messages have arrived in order, or are reported as lost. Returns both."""
        numbers: list[int] = []
        losses: Counter[str] = Counter()
        while len(numbers) + sum(losses.values()) < count:
            message = self.receive()
            if message.topic == GAPS:
                notice = json.loads(message.payload)
                losses[notice["reason"]] += notice["count"]
            else:
                numbers.append(int(message.payload))
        equal(len(numbers) + sum(losses.values()), count, f"{len(numbers)} messages and {losses}")
        equal(numbers, sorted(set(numbers)), "the order")
        equal(self.ping(), [], "further messages")
        return numbers, losses

    def ping(self) -> list[Message]:
        """Takes the messages that precede the answer, and does not acknowledge them."""
        self.send(packet(PINGREQ))
        self.expect(PINGRESP)
        return [self.messages.popleft() for _ in range(len(self.messages))]

    def rest(self) -> bytes:
        """All packets but messages, until the node closes the connection."""
        with self.socket:
            return b"".join(packet(*got) for got in iter(self.read, None) if got[0] != PUBLISH)

    def expect_end(self, reason: Reason, what: str = "the last packets") -> None:
        equal(self.rest(), packet(DISCONNECT, bytes([reason])), what)

    def disconnect(self) -> None:
        self.send(packet(DISCONNECT))
        equal(self.rest(), b"", "the answer to a DISCONNECT")


def dial(address: str, data: bytes) -> Client:
    client = Client(address)
    client.send(data)
    return client


def connect(node: Node, client_id: str = "", **options: Any) -> Client:
    """The options are those of `connect_packet`."""
    client = dial(node.address, connect_packet(client_id, **options))
    equal(client.connack(), Reason.SUCCESS, f"the CONNACK of {node.name} for {client_id!r}")
    return client


def try_connect(node: Node, client_id: str = "", **options: Any) -> int:
    """The reason code of the CONNACK."""
    return dial(node.address, connect_packet(client_id, **options)).connack()


def resume(node: Node, client_id: str, **options: Any) -> Client:
    client = connect(node, client_id, expiry=600, **options)
    assert client.is_present, f"the session {client_id} is lost"
    return client


def leave_session(address: str, client_id: str, topic: str) -> None:
    """Creates a persistent session with one filter, and disconnects."""
    client = dial(address, connect_packet(client_id, expiry=7 * 24 * 3600))
    equal(client.connack(), Reason.SUCCESS, f"the CONNACK of {address}")
    client.subscribe(topic).disconnect()


def numbered(count: int, size: int = 0) -> list[bytes]:
    return [str(n).encode().ljust(size) for n in range(count)]


def sessions(node: Node) -> dict[str, Any]:
    """The reports of the cluster's sessions, by client id."""
    return {each["client_id"]: each for each in node.report("/mqtt/sessions")["sessions"]}
