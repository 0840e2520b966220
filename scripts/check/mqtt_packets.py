"""The few packets of MQTT 3.1.1 with which checks and benchmarks open sessions, without a client library."""

from __future__ import annotations

import socket
from contextlib import suppress

from nodes import port_of

# The answers of a broker.
NEW_SESSION = b"\x20\x02\x00\x00"
SESSION_PRESENT = b"\x20\x02\x01\x00"
SUBSCRIBED = b"\x90\x03\x00\x01\x01"


def text(value: str) -> bytes:
    return len(value.encode()).to_bytes(2, "big") + value.encode()


def packet(first: int, body: bytes) -> bytes:
    assert len(body) < 128, "the length needs a second byte"
    return bytes([first, len(body)]) + body


def connect(client_id: str, *, is_clean: bool = False) -> bytes:
    return packet(0x10, text("MQTT") + bytes([4, is_clean << 1, 0xff, 0xff]) + text(client_id))


def subscribe(topic: str) -> bytes:
    """A subscription with QoS 1."""
    return packet(0x82, b"\x00\x01" + text(topic) + b"\x01")


def dial(address: str, hello: bytes) -> socket.socket:
    client = socket.socket()
    client.settimeout(30)
    client.connect(("127.0.0.1", port_of(address)))
    client.sendall(hello)
    return client


def read(client: socket.socket, count: int) -> bytes:
    """Returns fewer bytes only when the connection ends."""
    data = b""
    with suppress(ConnectionError):
        while len(data) < count and (more := client.recv(count - len(data))):
            data += more
    return data


def leave_session(address: str, client_id: str, topic: str) -> None:
    """Creates a persistent session with one filter, and disconnects."""
    expected = NEW_SESSION + SUBSCRIBED
    with dial(address, connect(client_id) + subscribe(topic)) as client:
        answer = read(client, len(expected))
    assert answer == expected, f"MQTT at {address} answers {answer!r}"
