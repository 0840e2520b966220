"""Relays in front of the client ports, which can reset the connections of chosen processes.

The nodes advertise the relays, so clients still send each call to its leader. All clients therefore use the same ports, and /proc
tells their connections apart.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path

from checks.nodes import Cluster, port_of

CHUNK_BYTES = 256 * 1024
SCAN_SECONDS = 0.1


class Relays:
    """Create them before the nodes start."""

    def __init__(self, cluster: Cluster) -> None:
        self.addresses = [cluster.free_address() for _ in cluster.nodes]
        self.clients: dict[asyncio.StreamWriter, object] = {}  # with their tasks, which the loop does not keep alive
        self.next_scan: asyncio.Event | None = None  # during a reset, new connections wait for it
        self.loop = asyncio.new_event_loop()
        for node, address in zip(cluster.nodes, self.addresses):
            node.flags += ["--advertise", address]
            self.loop.run_until_complete(asyncio.start_server(partial(self.relay, port_of(node.address)), "127.0.0.1", port_of(address)))
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def reset(self, pids: list[int], seconds: float) -> None:
        """Resets the connections of these processes, and their new ones for this time."""
        count = asyncio.run_coroutine_threadsafe(self.cut(pids, seconds), self.loop).result()
        assert count, f"the processes {pids} have no connection through a relay"

    async def cut(self, pids: list[int], seconds: float) -> int:
        """Reading /proc for each new connection would stall all clients. So one scan decides about many."""
        end = self.loop.time() + seconds
        count = 0
        while self.loop.time() < end:
            self.next_scan = asyncio.Event()
            await asyncio.sleep(SCAN_SECONDS)
            connections = connections_of(pids)
            for client in self.clients:
                if not client.is_closing() and ports_of(client) in connections:
                    abort(client)
                    count += 1
            self.next_scan.set()
        self.next_scan = None
        return count

    async def relay(self, port: int, from_client: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        self.clients[client] = asyncio.current_task()
        try:
            if self.next_scan:
                await self.next_scan.wait()
            if client.is_closing():
                return
            from_node, node = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(copy(from_client, node), copy(from_node, client))
        except OSError:
            abort(client)
        finally:
            del self.clients[client]


async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await source.read(CHUNK_BYTES):
            target.write(data)
            await target.drain()
    target.close()


def abort(client: asyncio.StreamWriter) -> None:
    with suppress(OSError):  # the socket is closed already
        client.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.transport.abort()


def ports_of(client: asyncio.StreamWriter) -> tuple[int, int]:
    return client.get_extra_info("peername")[1], client.get_extra_info("sockname")[1]


def connections_of(pids: list[int]) -> set[tuple[int, int]]:
    """The local and the remote port of each TCP connection of these processes."""
    files = set()
    for pid in pids:
        for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
            with suppress(OSError):  # the process has closed it
                files.add(os.readlink(descriptor))
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {(int(row[1][-4:], 16), int(row[2][-4:], 16)) for row in rows if f"socket:[{row[9]}]" in files}
