"""Invalid packets get the reason code of the specification, and end only their own connection."""

from __future__ import annotations

import socket
import time
from contextlib import suppress

import mqtt_wire as wire
from mqtt_limits import MIB, peak, watched_node
from mqtt_wire import (
    Reason,
    connect,
    connect_packet,
    dial,
    equal,
    field,
    packet,
    publish_packet,
    subscribe_packet,
    varint,
)
from nodes import Node, wait_for

# The bystanders fail when they get this message.
FORBIDDEN = publish_packet("bystanders", b"after a fault")
BAD_TEXTS = (b"\xff", b"a\0b", b"\xc0\x80", b"\xed\xa0\x80", b"\xe2\x82")
# The packets that end an accepted connection.
FAULTS = {
    Reason.MALFORMED: [
        b"\x30\xff\xff\xff\xff\x01",  # a length of five bytes
        b"\xc0\x80\x00",  # a length with a needless byte
        packet(wire.PINGREQ, b"x"),
        packet(wire.PUBLISH, b"\xff\xffa\0"),  # the topic exceeds the packet
        packet(wire.PUBLISH, field("a") + b"\x7f"),  # so do the properties
        packet(0),
        packet(wire.PINGREQ | 1),
        publish_packet("a", qos=3),
        publish_packet("a", properties=b"\x7f\0"),
        subscribe_packet("a/#/b"),
        *map(publish_packet, BAD_TEXTS),
        *map(subscribe_packet, BAD_TEXTS),
        *(publish_packet("a", properties=b"\x26" + field("name") + field(text)) for text in BAD_TEXTS),
    ],
    Reason.PROTOCOL_ERROR: [
        connect_packet(),
        packet(wire.CONNACK, bytes(3)),
        packet(wire.PINGRESP),
        publish_packet(""),
        publish_packet("a", packet_id=0),
        publish_packet("a", properties=b"\x01\0\x01\0"),  # a repeated property
        publish_packet("", properties=b"\x23\0\x01"),  # an unknown alias
        subscribe_packet(),
    ],
    Reason.BAD_TOPIC: [publish_packet("a/+"), publish_packet("a" * 4097)],
    Reason.BAD_ALIAS: [publish_packet("a", properties=b"\x23" + wire.short(alias)) for alias in (0, 17)],
    Reason.TOO_LARGE: [publish_packet("a", bytes(MIB)), b"\x30" + varint((1 << 28) - 1)],
}


def refusal(reason: Reason) -> bytes:
    return packet(wire.CONNACK, bytes([0, reason, 0]))


def check_faults(node: Node) -> None:
    for reason, packets in FAULTS.items():
        for data in packets:
            client = connect(node)
            client.send(data + FORBIDDEN)
            client.expect_end(reason, f"the answer to {data!r:.80}")
    first_packets = {
        **{connect_packet(text): refusal(Reason.MALFORMED) for text in BAD_TEXTS},
        connect_packet("x" * 257): refusal(Reason.BAD_CLIENT_ID),
        connect_packet(receive_max=0): refusal(Reason.PROTOCOL_ERROR),
        connect_packet(will=wire.GAPS): refusal(Reason.NOT_AUTHORIZED),
        b"\x10" + varint(MIB) + connect_packet()[2:]: refusal(Reason.TOO_LARGE),
        packet(wire.CONNECT, field("MQIsdp") + b"\x03\x02\0\0" + field("old")): packet(wire.CONNACK, b"\0\x01"),
        # MQTT 3.1.1 has no DISCONNECT from the server.
        packet(wire.CONNECT, field("MQTT") + b"\x04\x02\0\0" + field("")) + packet(0): packet(wire.CONNACK, b"\0\0"),
        subscribe_packet("a"): b"",
        FORBIDDEN: b"",
    }
    for data, answer in first_packets.items():
        equal(dial(node.address, data + FORBIDDEN).rest(), answer, f"the answer to the first packet {data!r:.80}")


def check_truncations(node: Node) -> int:
    """Cuts packets at each byte: by the end of the connection, and by a shorter length. Returns the number of cuts."""
    hello = connect_packet("cut", will="bystanders")
    packets = [hello, publish_packet("bystanders", properties=b"\x26" + field("a") + field("b")), subscribe_packet("a/+"),
               packet(wire.UNSUBSCRIBE, b"\0\x01\0" + field("a/+")), packet(wire.PUBREL, b"\0\x01")]
    for data in packets:
        for length in range(1, len(data)):
            client = wire.Client(node.address) if data is hello else connect(node)
            client.send(data[:length])
            client.socket.shutdown(socket.SHUT_WR)
            equal(client.rest(), b"", f"the answer to {data[:length]!r}")
        for length in range(2, len(data)):
            cut = packet(data[0], data[2:length])
            if data is hello:
                equal(dial(node.address, cut).rest(), refusal(Reason.MALFORMED) if b"MQTT\x05" in cut else b"", repr(cut))
                continue
            client = connect(node)
            client.send(cut)
            lacks_filters = data[0] in (wire.SUBSCRIBE, wire.UNSUBSCRIBE) and length == 5
            client.expect_end(Reason.PROTOCOL_ERROR if lacks_filters else Reason.MALFORMED, repr(cut))
    return sum(2 * len(data) - 3 for data in packets)


def check_order(node: Node, expiry: int) -> None:
    client = connect(node, expiry=expiry).subscribe("order")
    client.step(wire.PUBACK, 9)
    client.step(wire.PUBREC, 9)
    equal(client.reason(wire.PUBREL), Reason.UNKNOWN_PACKET_ID)
    # For a persistent session, the node itself repeats a PUBREL after a failover. So an unknown id is no error.
    client.step(wire.PUBREL, 9)
    equal(client.reason(wire.PUBCOMP), Reason.SUCCESS if expiry else Reason.UNKNOWN_PACKET_ID)
    client.publish("order", b"")
    client.step(wire.PUBCOMP, client.receive(acks=False).id)
    client.expect_end(Reason.PROTOCOL_ERROR)

    client = connect(node, expiry=expiry)
    *allowed, excess = [publish_packet("unreleased", qos=2, packet_id=n + 1) for n in range(wire.WINDOW + 1)]
    client.send(b"".join(allowed))
    equal({client.reason(wire.PUBREC) for _ in allowed}, {0})
    client.send(excess)
    client.expect_end(Reason.RECEIVE_MAX_EXCEEDED)


def check_same_id(node: Node) -> None:
    watcher = connect(node).subscribe("twin")
    client = connect(node, "twin", will="twin")
    begun = time.monotonic()
    for _ in range(8):
        successor = connect(node, "twin", will="twin")
        client.expect_end(Reason.TAKEN_OVER)
        client = successor
    assert time.monotonic() - begun > 2, "the node does not slow down two clients with one id"
    client.publish("twin", b"last")
    equal(watcher.payloads(9), [b"gone"] * 8 + [b"last"], "the wills")
    assert "twin" in node.log_text(), "the log does not name the client id"


def check_unfinished(node: Node) -> None:
    """Large packets that lack their last byte. Together they exceed the bound of the process."""
    data = publish_packet("large", bytes(MIB - 100))
    clients = [connect(node) for _ in range(200)]
    for part in (data[:-1], data[-1:]):
        for client in clients:
            with suppress(ConnectionError):
                client.send(part)
    answers = {client.read() for client in clients}
    equal(answers, {(wire.PUBACK, wire.short(1)), (wire.DISCONNECT, bytes([Reason.QUOTA_EXCEEDED]))})


def check_deaf(node: Node) -> None:
    """The node stops reading from a client that reads no answers."""
    client = connect(node)
    client.socket.settimeout(1)
    with suppress(TimeoutError):
        for _ in range(1024):
            client.send(packet(wire.PINGREQ) * (32 << 10))
        raise AssertionError("the node has read 64 MiB of pings")


def check(binary: str) -> str:
    with watched_node(binary) as node:
        silent = connect(node, keep_alive=1)
        silent.send(FORBIDDEN[:-1])
        check_faults(node)
        cuts = check_truncations(node)
        for expiry in (0, 600):
            check_order(node, expiry)
        check_same_id(node)
        check_unfinished(node)
        check_deaf(node)
        silent.expect_end(Reason.KEEP_ALIVE_TIMEOUT)
        wait_for("only the bystanders are connected", lambda: node.metric("broky_mqtt_connections_open") == 2)
        return f"{sum(map(len, FAULTS.values()))} invalid packets, {cuts} truncations, wrong orders, one id twice; {peak(node)}"


PARTS = {"input": check}
