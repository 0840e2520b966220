"""The bytes of a call in each framing of the client port, and the size of its answer. Prepared bytes make 1,000 clients cheap."""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from checks.cluster.worst_requests import FRAME_BYTES, PREFACE
from checks.mqtt.wire import CONNACK, DISCONNECT, span
from checks.nodes import MIB, connect_to

# The clients' window exceeds each answer, so that only their sockets stop a node.
WINDOW = struct.pack(">I", 16 << 20)
# The first window of a node's stream. Prepared bytes cannot wait for more.
REQUEST_BYTES_MAX = 512 << 10
DATA, HEADERS, RESET, SETTINGS, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
STATUS_200 = b"\x88"
# `Heartbeats` needs the second header. Without that call, it has no effect.
GRPC_HEADERS = {"content-type": "application/grpc", "broky-heartbeats": "1"}
PLAIN_DATA, PLAIN_OPEN, PLAIN_END, PLAIN_RESET, PLAIN_FAIL = 0, 1, 3, 4, 9


class Answer(NamedTuple):
    """The received part of an answer. A refusal has no body, and is over."""

    body: bytes
    is_over: bool


class Exchange(NamedTuple):
    """A client sends the greeting, waits for any reply to it, and sends the request. `parse` gets all received bytes."""

    greeting: bytes
    request: bytes
    parse: Callable[[bytes], Answer]


def ask(address: str, exchange: Exchange, least_bytes: int = 1, seconds: float = 10) -> bytes:
    """Makes one call. Returns all received bytes when the body has `least_bytes`, the answer is over, or the time has passed."""
    end = time.monotonic() + seconds
    received = b""
    with suppress(OSError), connect_to(address, seconds) as client:
        if exchange.greeting:
            client.sendall(exchange.greeting)
            received = client.recv(MIB)
        client.sendall(exchange.request)
        while time.monotonic() < end and (more := client.recv(MIB)):
            received += more
            body, is_over = exchange.parse(received)
            if is_over or len(body) >= least_bytes:
                break
    return received


def http1(method: str, target: str, body: bytes, accept: str, may_fail: bool) -> Exchange:
    """With `may_fail`, the body of an error counts as an answer."""
    head = f"{method} {target} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\naccept: {accept}\r\n\r\n"
    return Exchange(b"", head.encode() + body, partial(parse_http1, start=b"HTTP/1.1" if may_fail else b"HTTP/1.1 200"))


def parse_http1(received: bytes, start: bytes) -> Answer:
    """The body includes the sizes of its chunks."""
    head, end, body = received.partition(b"\r\n\r\n")
    return Answer(body, False) if head.startswith(start) else Answer(b"", bool(end))


def http2(method: str, target: str, body: bytes, accept: str, may_fail: bool) -> Exchange:
    exchange = stream({":method": method, ":path": target, "accept": accept}, body, True)
    return exchange._replace(parse=partial(parse_http2, start=b"")) if may_fail else exchange


def grpc(path: str, request: bytes, *, ends: bool = True) -> Exchange:
    """Without `ends`, the client keeps its side of the call open."""
    return stream({":method": "POST", ":path": path, **GRPC_HEADERS}, prefixed(request), ends)


def prefixed(message: bytes) -> bytes:
    return b"\0" + struct.pack(">I", len(message)) + message


def stream(headers: dict[str, str], body: bytes, ends: bool) -> Exchange:
    def frame(kind: int, flags: int, number: int, payload: bytes = b"") -> bytes:
        return struct.pack(">IBI", len(payload) << 8 | kind, flags, number) + payload

    assert len(body) <= REQUEST_BYTES_MAX, f"a request of {len(body)} bytes exceeds the window"
    fields = {":scheme": "http", ":authority": "localhost", **headers}
    assert max(map(len, fields.values())) < 127, f"a length in {fields} needs a second byte"
    block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items()).encode()
    frames = [frame(SETTINGS, ACK, 0), frame(HEADERS, END_HEADERS, 1, block)]
    frames += [frame(DATA, 0, 1, body[at:at + FRAME_BYTES]) for at in range(0, len(body), FRAME_BYTES)]
    frames += [frame(DATA, END_STREAM, 1)] * ends
    greeting = PREFACE + frame(SETTINGS, 0, 0, b"\0\4" + WINDOW) + frame(WINDOW_UPDATE, 0, 0, WINDOW)
    return Exchange(greeting, b"".join(frames), parse_http2)


def parse_http2(received: bytes, start: bytes = STATUS_200) -> Answer:
    parts: list[bytes] = []
    at = 0
    while at + 9 < len(received):
        word, flags = struct.unpack_from(">IB", received, at)
        kind = word & 255
        payload = received[at + 9:at + 9 + (word >> 8)]
        at += 9 + (word >> 8)
        if kind == DATA:
            parts.append(payload)
        if kind in (RESET, GOAWAY) or kind == HEADERS and (flags & END_STREAM or not payload.startswith(start)):
            return Answer(b"".join(parts), True)
    return Answer(b"".join(parts), False)


def plain(path: str, request: bytes, *, ends: bool = True) -> Exchange:
    def frame(kind: int, payload: bytes = b"") -> bytes:
        return struct.pack(">II", kind << 24 | len(payload), 1) + payload

    head = "\n".join([path, *map(":".join, GRPC_HEADERS.items())])
    frames = frame(PLAIN_OPEN, head.encode()) + frame(PLAIN_DATA, prefixed(request))
    return Exchange(PREFACE + bytes.fromhex("000006 04 00 00000000 f0b1") + WINDOW, frames + frame(PLAIN_END) * ends, parse_plain)


def parse_plain(received: bytes) -> Answer:
    if not b"broky".startswith(received[:5]):
        return Answer(b"", True)
    parts: list[bytes] = []
    at = 9
    while at + 8 <= len(received):
        kind = received[at]
        end = at + 8 + int.from_bytes(received[at + 1:at + 4], "big")
        if kind in (PLAIN_END, PLAIN_RESET, PLAIN_FAIL):
            return Answer(b"".join(parts), True)
        if kind == PLAIN_DATA:
            parts.append(received[at + 8:end])
        at = end
    return Answer(b"".join(parts), False)


def mqtt(packets: bytes) -> Exchange:
    return Exchange(b"", packets, parse_mqtt)


def parse_mqtt(received: bytes) -> Answer:
    """The body is everything behind the CONNACK."""
    connack = span(received, 1)
    if not connack:
        return Answer(b"", False)
    body = received[connack.stop:]
    is_refused = received[0] != CONNACK or received[connack][1] != 0 or body[:1] == bytes([DISCONNECT])
    return Answer(b"", True) if is_refused else Answer(body, False)


def websocket(packets: bytes) -> Exchange:
    upgrade = ("GET /mqtt HTTP/1.1\r\nhost: localhost\r\nconnection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n"
               "sec-websocket-protocol: mqtt\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n")
    # A mask of zeros leaves the bytes as they are.
    return Exchange(upgrade.encode(), b"\x82\xff" + struct.pack(">QI", len(packets), 0) + packets, parse_websocket)


def parse_websocket(received: bytes) -> Answer:
    head, end, frames = received.partition(b"\r\n\r\n")
    if not head.startswith(b"HTTP/1.1 101"):
        return Answer(b"", bool(end))
    parts = []
    at = 0
    while at + 2 <= len(frames):
        length_bytes = {126: 2, 127: 8}.get(frames[at + 1], 0)
        start = at + 2 + length_bytes
        at = start + (int.from_bytes(frames[at + 2:start], "big") if length_bytes else frames[at + 1])
        parts.append(frames[start:at])
    return parse_mqtt(b"".join(parts))


def values_of(message: bytes, *path: int) -> Iterator[bytes]:
    """The fields of a protobuf message that have a length, by the numbers on the way to them."""
    at = 0

    def varint() -> int:
        nonlocal at
        at += 1
        byte = message[at - 1]
        return byte if byte < 128 else byte & 127 | varint() << 7

    while at < len(message):
        number, kind = divmod(varint(), 8)
        length = varint() if kind in (0, 2) else {1: 8, 5: 4}[kind]
        if kind == 2 and number == path[0]:
            value = message[at:at + length]
            yield from values_of(value, *path[1:]) if path[1:] else [value]
        at += length if kind else 0
