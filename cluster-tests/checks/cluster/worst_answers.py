"""Small requests with large answers, from many clients at once. Some clients read their answers, and others never do."""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack, suppress
from functools import partial
from http.client import HTTPException, HTTPResponse

from checks.nodes import Cluster, connect_to, post, request

CLIENTS = 1_000
PAYLOAD_BYTES = 1_000_000
PATHS = ("/v1/values/large", "/v1/groups/large/jobs?name=large", "/v1/groups/large/jobs")


def read_at_once(cluster: Cluster, seconds: float) -> None:
    store(cluster, "/v1/push/large?retain=true")
    store(cluster, "/v1/groups/large/enqueue?create=true&name=large")
    for path in PATHS:
        with ExitStack() as open_clients:
            clients = ask_all(cluster, path, open_clients)
            time.sleep(seconds / 2)
            statuses = [status_of(client) for client in clients[::2]]
        assert set(statuses) <= {200, 429, 503, None}, f"{path} answers {set(statuses)}"
        cluster.wait_for(f"a lone client reads {path}", partial(is_readable, cluster, path))


def is_readable(cluster: Cluster, path: str) -> bool:
    with suppress(OSError, HTTPException):
        status, answer = request(cluster.clients[0], "GET", path, b"", 10)
        return status == 200 and len(answer) >= PAYLOAD_BYTES
    return False


def store(cluster: Cluster, path: str) -> None:
    cluster.wait_for(f"{path} succeeds", lambda: post(cluster.clients[0], path, bytes(PAYLOAD_BYTES))[0] == 200)


def ask_all(cluster: Cluster, path: str, open_clients: ExitStack) -> list[socket.socket]:
    """Connects all clients first, so that their requests arrive together."""
    clients = []
    for number in range(CLIENTS):
        # A node without room refuses connections.
        with suppress(OSError):
            clients.append(open_clients.enter_context(connect_to(cluster.clients[number % len(cluster.clients)], 30)))
    for client in clients:
        with suppress(OSError):
            client.sendall(f"GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n".encode())
    return clients


def status_of(client: socket.socket) -> int | None:
    """Reads an answer. `None` when the node has closed the connection."""
    with suppress(OSError, HTTPException), HTTPResponse(client) as response:
        response.begin()
        response.read()
        return response.status
    return None
