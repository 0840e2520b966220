"""Sends the requests that take the most memory for their size, on each route of a node without users and TLS.

Each route gets a request with the longest lists that the node accepts, and one that fills the size limit with empty elements.
"""

from __future__ import annotations

import base64
import itertools
import socket
import struct
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from checks.mqtt.wire import connect_packet, packet, publish_packet, sized, varint

MIB = 1 << 20
# Leaves room for the fields around a list.
REQUEST_BYTES = 4 * MIB - 1024
MESSAGE_BYTES = MIB - 1024
ELEMENTS_MAX = 200_000
PATTERNS_MAX = 4096
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_BYTES = 16 << 10
SILENCE_SECONDS = 60
BROKER = "/broky.v1.Broker/"
PUBSUB = "/broky.pubsub.v1.PubSub/"

# Sends one request on a new connection, and returns at the start of the answer.
Exchange = Callable[[socket.socket], None]


def flood(address: str, admin: str, seconds: float, at_once: int) -> dict[str, int]:
    """Gives each request its part of the time, and at least one round, on `at_once` connections.

    Returns the number of answers to each request. A refusal is an answer, and a closed connection is none.
    """
    requests = [(name, address, exchange) for name, exchange in client_requests()]
    requests += [(name, admin, exchange) for name, exchange in admin_requests()]
    answers = {}
    with ThreadPoolExecutor(at_once) as pool:
        for name, target, exchange in requests:
            end = time.monotonic() + seconds / len(requests)
            running = [pool.submit(repeat, target, exchange, end) for _ in range(at_once)]
            answers[name] = sum(each.result() for each in running)
    return answers


def repeat(address: str, exchange: Exchange, end: float) -> int:
    host, _, port = address.rpartition(":")
    answers = 0
    while True:
        with suppress(OSError), socket.create_connection((host.strip("[]"), int(port)), SILENCE_SECONDS) as connection:
            exchange(connection)
            answers += 1
        if time.monotonic() >= end:
            return answers


def client_requests() -> Iterator[tuple[str, Exchange]]:
    for name, method, request in broker_requests():
        yield f"grpc {method} {name}", partial(over_grpc, BROKER + method, request)
        yield f"plain {method} {name}", partial(over_plain, BROKER + method, request)
    for name, path, request in [
        ("PubSub.Push headers", PUBSUB + "Push", field(1, b"k") + headers(5, MESSAGE_BYTES // 7)),
        ("PubSub.Push most headers", PUBSUB + "Push", field(1, b"k") + headers(5, ELEMENTS_MAX)),
        ("PubSub.Push too many headers", PUBSUB + "Push", field(1, b"k") + headers(5, REQUEST_BYTES // 7)),
        ("PubSub.PushBatch headers", PUBSUB + "PushBatch", field(1, field(1, b"k") + headers(5, ELEMENTS_MAX // 1024)) * 1024),
        ("PubSub.PushBatch too many messages", PUBSUB + "PushBatch", filled(field(1, b""))),
        ("PubSub.Take patterns", PUBSUB + "Take", field(1, b"worst") + patterns(2)),
        ("PubSub.Settle too many receipts", PUBSUB + "Settle", field(1, b"worst") + filled(field(3, b""))),
        ("PubSub.Subscribe patterns", PUBSUB + "Subscribe", patterns(1)),
        ("PubSub.Subscribe too many patterns", PUBSUB + "Subscribe", filled(field(1, b"a"))),
        ("PubSub.Subscribe token", PUBSUB + "Subscribe", field(1, b"a") + field(3, token_of_all_vbuckets())),
        ("health", "/grpc.health.v1.Health/Check", field(1, b"x" * REQUEST_BYTES)),
        ("reflection", "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", field(4, b"x" * REQUEST_BYTES)),
    ]:
        yield f"grpc {name}", partial(over_grpc, path, request)
    for name, target, body in http_requests():
        yield f"http {name}", partial(over_http, target, body)
    for name, request in [
        ("properties", publish_packet("k", properties=filled(b"\x26\0\0\0\0", MESSAGE_BYTES))),
        ("filters", packet(0x82, b"\0\1\0" + b"".join(b"\0\3" + name + b"\1" for name in names(4 * PATTERNS_MAX)))),
        ("too many filters", packet(0x82, b"\0\1\0" + filled(b"\0\1a\1", MESSAGE_BYTES))),
    ]:
        yield f"mqtt {name}", partial(over_mqtt, request)


def broker_requests() -> list[tuple[str, str, bytes]]:
    # A member with the id 1 and the credit 1.
    join = field(1, b"worst") + field(2, b"worst") + b"\x29\1\0\0\0\0\0\0\0\x40\1"
    enqueue = field(1, b"worst-queue") + b"\x20\6\xb0\1\1"
    return [
        ("messages", "Push", field(1, b"") * 65_536 + b"\x28\1"),
        ("rejected messages", "PushStream", (field(1, b"\0") + field(1, b"")) * 32_768),
        ("too many messages", "Push", filled(field(1, b""))),
        ("headers", "Push", field(1, field(2, b"k") + filled(field(6, b""), MESSAGE_BYTES)) * 4),
        ("patterns", "Subscribe", field(1, patterns(1))),
        ("too many patterns", "Subscribe", field(1, filled(field(1, b"")))),
        ("cursors", "Subscribe", field(1, field(1, b"a") + field(8, b"") * ELEMENTS_MAX)),
        ("too many cursors", "Subscribe", field(1, field(1, b"a") + field(2, field(3, filled(field(2, b"")))))),
        ("held messages", "Consume", field(1, join + field(9, b"") * ELEMENTS_MAX)),
        ("too many patterns", "Consume", field(1, join + filled(field(2, b"")))),
        ("too many settlements", "Consume", field(2, filled(field(2, b"")))),
        ("too many receipts", "Consume", field(5, filled(field(7, b"")))),
        ("headers of jobs", "Consume", field(5, enqueue + field(18, field(1, headers(6, ELEMENTS_MAX // 2))) * 2)),
        ("too many headers of jobs", "Consume", field(5, enqueue + field(18, field(1, headers(6, 550))) * 1024)),
        ("list of jobs", "Consume", field(5, field(1, b"worst-queue") + b"\x20\3\x28" + varint(10_000))),
        ("patterns", "Copies", b"\x10\1" + patterns(3)),
        ("too many patterns", "Copies", b"\x10\1" + filled(field(3, b"a"))),
    ]


def http_requests() -> list[tuple[str, str, bytes]]:
    def line(count: int) -> bytes:
        return b'{"key":"k","headers":{' + b",".join(b'"' + name + b'":""' for name in names(count)) + b"}}\n"

    return [
        ("payload", "POST /v1/push/k", b"x" * REQUEST_BYTES),
        ("lines", "POST /v1/push", line(3) * 65_536),
        ("most headers", "POST /v1/push", line(ELEMENTS_MAX) * 2),
        ("too many headers", "POST /v1/push", line(REQUEST_BYTES // 9)),
        ("too many elements", "POST /v1/push", b"[" + filled(b"0,") + b"0]"),
        ("too many receipts", "POST /v1/groups/worst-queue/ack", b"[" + filled(b'"a",') + b'""]'),
        ("enqueue", "POST /v1/groups/worst-queue/enqueue?create", b"\0" * MESSAGE_BYTES),
        ("blank body of a take", "POST /v1/groups/worst-idle/take?queue&wait_ms=300", b" " * REQUEST_BYTES),
        ("list of jobs", "GET /v1/groups/worst-queue/jobs?max=10000", b""),
        ("values", "GET /v1/values?pattern=*", b""),
        ("parameters", "POST /v1/groups/worst-queue/ack?" + "a&" * 30_000, b"[]"),
        ("event id", f"GET /v1/subscribe?pattern=a&after={token_of_all_vbuckets().decode()}", b""),
    ]


def admin_requests() -> Iterator[tuple[str, Exchange]]:
    for name, target, body in [
        ("too many patterns", "POST /groups/worst/create", b'{"patterns":[' + filled(b'"a",', 2 * MIB - 100) + b'""]}'),
        ("list of jobs", "GET /groups/worst-queue/jobs?max=10000", b""),
    ]:
        yield f"admin {name}", partial(over_http, target, body)


def field(number: int, value: bytes) -> bytes:
    return varint(number << 3 | 2) + sized(value)


def filled(element: bytes, size: int = REQUEST_BYTES) -> bytes:
    return element * (size // len(element))


def names(count: int) -> Iterator[bytes]:
    """Different names of three characters, none of which is special in JSON, patterns or topics."""
    letters = bytes(letter for letter in range(33, 127) if letter not in b'"\\*?+#$!')
    return map(bytes, itertools.islice(itertools.product(letters, repeat=3), count))


def headers(number: int, count: int) -> bytes:
    start = field(number, field(1, b"abc"))[:-3]
    return b"".join(start + name for name in names(count))


def patterns(number: int) -> bytes:
    return b"".join(field(number, name + b"?" * 1000) for name in names(PATTERNS_MAX))


def token_of_all_vbuckets() -> bytes:
    """A position in 32,768 vbuckets for the pattern `a`. `node/src/gateway/position` has the format."""
    def column(length: int) -> str:
        # The length, the minimum 0, and the mark of equal values. The lowest bit comes first.
        return "1" * length.bit_length() + "0" + f"{length:b}"[:0:-1] + "0" + "111111"

    bits = "".join(map(column, (1 << 15, 1, 1 << 15, 1 << 15)))
    packed = int(bits[::-1], 2).to_bytes((len(bits) + 7) // 8, "little")
    content = b"\1" + bytes(16) + struct.pack("<I", zlib.crc32(struct.pack("<QQsQ", 1, 1, b"a", 0))) + packed
    return base64.urlsafe_b64encode(content + struct.pack("<I", zlib.crc32(content))).rstrip(b"=")


def receive(connection: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        if not (more := connection.recv(count - len(data))):
            raise ConnectionError("the node has closed the connection")
        data += more
    return data


def chunks(request: bytes) -> Iterator[bytes]:
    body = b"\0" + struct.pack(">I", len(request)) + request
    return (body[at:at + FRAME_BYTES] for at in range(0, len(body), FRAME_BYTES))


def over_grpc(path: str, request: bytes, connection: socket.socket) -> None:
    data, head, reset, settings, window_update = 0, 1, 3, 4, 8
    ends_stream = 1

    def send(kind: int, flags: int, stream: int, body: bytes) -> None:
        connection.sendall(struct.pack(">IBI", len(body) << 8 | kind, flags, stream) + body)

    fields = {":method": "POST", ":scheme": "http", ":path": path, "content-type": "application/grpc"}
    connection.sendall(PREFACE)
    send(settings, 0, 0, b"")
    send(head, 4, 1, "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items()).encode())
    # The windows of the connection and of the stream.
    windows = [65_535, 65_535]
    unsent = chunks(request)
    while True:
        while min(windows) >= FRAME_BYTES and (chunk := next(unsent, None)):
            send(data, 0, 1, chunk)
            windows = [window - len(chunk) for window in windows]
        word, flags, stream = struct.unpack(">IBI", receive(connection, 9))
        kind, body = word & 255, receive(connection, word >> 8)
        if kind in (data, reset) or kind == head and flags & ends_stream:
            return
        if kind == window_update:
            windows[stream] += int.from_bytes(body, "big")
        elif kind == settings and not flags:
            windows[1] += dict(struct.iter_unpack(">HI", body)).get(4, 65_535) - 65_535
            send(settings, 1, 0, b"")


def over_plain(path: str, request: bytes, connection: socket.socket) -> None:
    data, opening, end, reset, credit = 0, 1, 3, 4, 5

    def send(kind: int, body: bytes) -> None:
        connection.sendall(struct.pack(">II", kind << 24 | len(body), 1) + body)

    connection.sendall(PREFACE + bytes.fromhex("000006 04 00 00000000 f0b1 00100000"))
    window = int.from_bytes(receive(connection, 9)[5:], "big")
    send(opening, f"{path}\ncontent-type:application/grpc".encode())
    unsent = chunks(request)
    while True:
        while window > 0 and (chunk := next(unsent, None)):
            send(data, chunk)
            window -= len(chunk)
        word, _ = struct.unpack(">II", receive(connection, 8))
        kind, body = word >> 24, receive(connection, word & 0xFFFFFF)
        if kind in (data, end, reset):
            return
        if kind == credit:
            window += int.from_bytes(body, "big")


def over_http(target: str, body: bytes, connection: socket.socket) -> None:
    connection.sendall(f"{target} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n\r\n".encode())
    # The node may answer before it has read the body.
    with suppress(ConnectionError):
        connection.sendall(body)
    receive(connection, len("HTTP/1.1 200"))


def over_mqtt(request: bytes, connection: socket.socket) -> None:
    connection.sendall(connect_packet())
    receive(connection, receive(connection, 2)[1])
    with suppress(ConnectionError):
        connection.sendall(request)
    receive(connection, 2)
