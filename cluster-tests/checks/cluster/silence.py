"""Clients that connect to a node of this machine and then send nothing, or only the first message of a TLS handshake."""

from __future__ import annotations

import contextlib
import resource
import select
import socket
import ssl
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing import Self

# Open files that this process and its nodes need for other purposes. A node reserves a quarter of its files, at most 4,096.
OTHER_FILES = 4_600


def client_hello() -> bytes:
    """The first message of a client that wants TLS."""
    context = ssl.create_default_context()
    context.set_alpn_protocols(["h2"])
    outgoing = ssl.MemoryBIO()
    client = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost")
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


def allow_files(count: int) -> None:
    """Lets this process, and the nodes that it starts later, have this many connections."""
    count += OTHER_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < count:
        assert hard >= count, f"the limit of open files is {hard}; this needs {count}"
        resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))


class SilentClients:
    """This many connections without a byte, and as many whose client leaves the node's answer to its hello unread.

    Leaving the context closes them all.
    """

    def __init__(self, address: str, count: int) -> None:
        host, port = address.split(":")
        hello = client_hello()
        self.opened = time.monotonic()
        self.connections: list[socket.socket] = []
        for number in range(2 * count):
            connection = socket.create_connection((host, int(port)), timeout=10)
            self.connections.append(connection)
            if number % 2:
                # A full node may have closed the connection already.
                with contextlib.suppress(ConnectionError):
                    connection.sendall(hello)
        for connection in self.connections[1::2]:
            with contextlib.suppress(ConnectionError):
                connection.recv(1, socket.MSG_PEEK)  # Waits for the answer.

    def wait_for_end(self, seconds: float) -> None:
        """Waits until the node has closed all connections. Fails when one is open this long after the start."""
        waiting = {connection.fileno(): connection for connection in self.connections}
        poller = select.poll()
        for descriptor in waiting:
            poller.register(descriptor, select.POLLIN)
        while waiting:
            left = max(0, self.opened + seconds - time.monotonic())
            ready = poller.poll(left * 1000)
            assert ready, f"{len(waiting)} silent connections are open after {seconds} s"
            for descriptor, _ in ready:
                try:
                    is_open = bool(waiting[descriptor].recv(65536))
                except ConnectionResetError:
                    is_open = False
                if not is_open:
                    poller.unregister(descriptor)
                    del waiting[descriptor]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for connection in self.connections:
            connection.close()
