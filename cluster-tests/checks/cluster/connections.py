"""Opens more connections than fit into --connection-memory, for each kind of client.

Fails when the node grows by more than docs/sizing.md allows, when a refusal lacks its cause, or when a client that was
connected before stops working.
"""

from __future__ import annotations

import resource
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial

from checks.nodes import Cluster, new_parser, port_of, run_part

LIMIT_MIB = 24
BEYOND_MIB = 32  # for refusals, and for the free lists of the allocator
MEMORY_MIB = 32
CONNECTIONS = 4000
PUSH = "POST /v1/push/%s HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n%s"


def frame(kind: int, flags: int, stream: int, data: bytes) -> bytes:
    return len(data).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + data


def http2(number: int, streams: int = 1) -> bytes:
    def head(stream: int) -> bytes:
        path = b"/v1/subscribe?pattern=order.%d.%d.*" % (number, stream)
        return frame(1, 5, stream, b"\x82\x86\x01\x01x\x04" + bytes([len(path)]) + path)

    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"") + b"".join(map(head, range(1, 2 * streams, 2)))


def events(pattern: str) -> bytes:
    return f"GET /v1/subscribe?pattern={pattern} HTTP/1.1\r\nhost: x\r\naccept: text/event-stream\r\n\r\n".encode()


def push(key: str, size: int) -> bytes:
    return (PUSH % (key, size, "x" * size)).encode()


KINDS: dict[str, Callable[[int], bytes]] = {
    "event streams": lambda n: events(f"order.{n}.*"),
    "event streams with TLS": lambda n: events(f"order.{n}.*"),
    "event streams that stall": lambda _: events("flood"),
    "idle after a push": lambda _: push("k", 1),
    "idle after a large request": lambda _: push("denied", 200_000),
    "HTTP/2": http2,
    "HTTP/2 with 20 streams": partial(http2, streams=20),
}


def is_served(client: socket.socket, request: bytes) -> bool:
    client.sendall(request)
    answer = b""
    while not any(word in answer for word in (b'"ready"', b'"outcome"', b'"message"', b"--connection-memory")):
        answer += (data := client.recv(1 << 16))
        assert data, f"closed after {answer!r}"
    return b"--connection-memory" not in answer


def check(binary: str, kind: str) -> str:
    cluster = Cluster(binary, "--workers", "4", "--memory", f"{MEMORY_MIB}MiB", "--connection-memory", f"{LIMIT_MIB}MiB", size=1)
    cluster.use_access('[anonymous]\npush = ["k", "flood", "news"]\nsubscribe = ["*"]')
    tls = ssl.create_default_context(cafile=cluster.use_tls() / "ca.pem") if "TLS" in kind else None
    with cluster, ExitStack() as sockets:
        node, = cluster.nodes

        def connect() -> socket.socket:
            plain = socket.create_connection(("127.0.0.1", port_of(node.address)), 30)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)
            return sockets.enter_context(tls.wrap_socket(plain, server_hostname="localhost") if tls else plain)

        reader, producer = connect(), connect()
        assert is_served(reader, events("news")) and is_served(producer, push("k", 100_000))
        before = node.memory_bytes()
        served = 0
        while is_served(connect(), KINDS[kind](served)):
            served += 1
            assert served < CONNECTIONS, "the node refuses no connection"
        assert "--connection-memory" in node.report("/status")["outlook"]["action"], "the status lacks the refusal"
        each = (node.memory_bytes() - before) / served
        charged = node.metric("broky_connections_memory_bytes") / served
        for number in range(served, CONNECTIONS):
            with suppress(OSError):
                connect().sendall(KINDS[kind](number))
        for _ in range(4):
            assert is_served(producer, push("flood", 100_000))
        assert is_served(producer, push("news", 1)) and is_served(reader, b"")
        if "stall" in kind:
            cluster.wait_for("the node closes stalled streams", lambda: node.metric("broky_delivery_subscriptions") < served / 2)
        grown = (node.memory_bytes("VmHWM") - before) >> 20
        text = f"{served} of {CONNECTIONS} fit, with {each / 1024:.1f} KiB each, charged {charged / 1024:.1f}; the node grew by {grown} MiB"
        assert grown <= LIMIT_MIB + BEYOND_MIB, text
        return text


def main() -> None:
    arguments = new_parser(__doc__).parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (2 * CONNECTIONS, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    passed = [run_part(kind, partial(check, arguments.binary, kind)) for kind in KINDS]
    sys.exit(0 if all(passed) else 1)
