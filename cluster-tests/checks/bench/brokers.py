"""Brokers for one measurement: broky, nats-server, Valkey and the copier. cluster-tests/checks/nodes.py runs their processes."""

from __future__ import annotations

import json
import re
import shutil
import socket
from argparse import Namespace
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from checks.nodes import Cluster, Node, Server, get, need_binary, need_tool, port_of, unavailable

__all__ = ["CLUSTER", "MIB", "SHAPE_MEMORY", "Broker", "Node", "Server", "is_at_rest", "need_binary", "need_tool", "need_valkey"]

MIB = 1 << 20
CLUSTER = 3
ONE_WORKER = ("--workers", "1")  # the default follows the cores, and a row must mean the same on every machine
SHAPE = re.compile(r"(broky|nats|jetstream)-(\d+)x(\d+)")  # a kind of broker with so many nodes, and so many workers in each
# The other kinds: the broker, and the number of its servers.
KINDS = {"nats": ("nats", 1), "nats-tls": ("nats", 1), "jetstream": ("jetstream", CLUSTER), "jetstream-1": ("jetstream", 1),
         "broky": ("broky", 1), "broky-tls": ("broky", 1), "broky-3": ("broky", CLUSTER),
         "valkey": ("valkey", 1), "copier": ("copier", 1)}
SHAPE_MEMORY = "256MiB"  # enough for 16 workers, and the same for all shapes, because they are compared with each other
JETSTREAM_MEMORY = 4 << 30  # what the streams of a server may take; the bench's keeps 64 MiB

NATS_CONFIG = """
server_name: n{number}
listen: "{address}"
http: "{admin}"
jetstream {{ store_dir: "{directory}", max_mem: {memory}, max_file: 1073741824 }}
"""
NATS_CLUSTER = """cluster {{ name: bench, listen: "{peer}", routes: [{routes}] }}
"""


class Broker(Cluster):
    """The servers of a kind of broker. Those of other brokers are in `servers`, but not in `nodes`."""

    def __init__(self, kind: str, tools: Namespace, shape_memory: str = SHAPE_MEMORY) -> None:
        shape = SHAPE.fullmatch(kind)
        name, size = (shape[1], int(shape[2])) if shape else KINDS[kind]
        super().__init__(getattr(tools, "broky", ""), size=size if name == "broky" else 0)
        self.kind = kind
        self.flag = "--server" if name == "broky" else f"--{name}"
        self.tls: list[str] = []
        self.is_formed: Callable[[], bool] = lambda: True  # asked once all servers are ready
        if name == "jetstream":
            self.add_jetstream(tools.nats_server, size, shape[3] if shape else None)
        elif name == "valkey":
            address = self.free_address()
            flags = ["--bind", "127.0.0.1", "--port", str(port_of(address)), "--save", "", "--dir", str(self.folder)]
            self.add_server([tools.valkey_server, *flags], address)
        elif name == "copier":
            address = self.free_address()
            self.add_server([tools.bench, "bench", "--serve-copier", address], address)
        elif name == "nats" and shape:
            self.add_routed_nats(tools.nats_server, size, shape[3])
        elif name == "nats":
            self.add_lone_nats(tools.nats_server)
        elif shape:
            self.configure_broky("--memory", shape_memory, "--workers", shape[3])
            self.is_formed = lambda: is_at_rest(self.nodes[0].report("/status")["cluster"], size)
        else:
            self.configure_broky("--memory", tools.memory, *ONE_WORKER)

    @property
    def flags(self) -> list[str]:
        """The flags with which the generator uses this broker."""
        addresses = self.clients[:1] if self.flag == "--nats" else self.clients  # `--nats` takes one address
        return [self.flag, ",".join(addresses), *self.tls]

    def is_ready(self) -> bool:
        return super().is_ready() and self.is_formed()

    def cpu_seconds(self) -> float:
        return sum(server.cpu_seconds() for server in self.servers)

    def peak_mib(self) -> float:
        """The peak of the largest server."""
        return max(server.memory_bytes("VmHWM") for server in self.servers) / MIB

    def configure_broky(self, *flags: str) -> None:
        self.add_flags(*flags)
        if len(self.nodes) > 1:
            self.add_flags("--replicas", "3", "--min-isr", "2")
        if self.kind.endswith("-tls"):
            self.make_certificates()

    def make_certificates(self, *names: str) -> Path:
        """Makes certificates for the nodes, for these other servers and for the generator. Returns their folder."""
        folder = self.use_tls(*names, "--client", "bench")
        files = {"ca": "ca.pem", "cert": "bench.pem", "key": "bench.key"}
        self.tls = [f"--tls-{name}={folder}/{file}" for name, file in files.items()]
        return folder

    def add_server(self, command: list[str], address: str, admin: str | None = None) -> None:
        self.clients.append(address)
        self.admins += [admin] if admin else []
        Server(self, f"{self.kind}-{len(self.clients)}", command, partial(is_server_ready, address, admin))

    def add_lone_nats(self, program: str) -> None:
        address = self.free_address()
        command = [program, "-a", "127.0.0.1", "-p", str(port_of(address))]
        if self.kind.endswith("-tls"):
            folder = self.make_certificates("n1")
            command += ["--tls", "--tlscert", f"{folder}/n1.pem", "--tlskey", f"{folder}/n1.key"]
        self.add_server(command, address)

    def add_routed_nats(self, program: str, size: int, threads: str) -> None:
        """Servers of NATS core, with a route between each two."""
        addresses, peers, admins = ([self.free_address() for _ in range(size)] for _ in range(3))
        routes = ",".join(f"nats://{peer}" for peer in peers)
        for address, peer, admin in zip(addresses, peers, admins):
            command = ["env", f"GOMAXPROCS={threads}", program, "-a", "127.0.0.1", "-p", str(port_of(address))]
            command += ["-m", str(port_of(admin))]
            if size > 1:
                command += ["--cluster_name", "bench", "--cluster", f"nats://{peer}", "--routes", routes]
            self.add_server(command, address, admin)
        self.is_formed = lambda: all(json.loads(get(admin, "/varz") or "{}").get("remotes") == size - 1 for admin in admins)

    def add_jetstream(self, program: str, size: int, threads: str | None) -> None:
        limit = ["env", f"GOMAXPROCS={threads}"] if threads else []
        addresses, peers, admins = ([self.free_address() for _ in range(size)] for _ in range(3))
        routes = ", ".join(f'"nats://{peer}"' for peer in peers)
        for number, (address, peer, admin) in enumerate(zip(addresses, peers, admins), 1):
            directory = self.folder / f"n{number}"
            directory.mkdir()
            config = directory / "nats.conf"
            text = NATS_CONFIG.format(number=number, address=address, admin=admin, directory=directory, memory=JETSTREAM_MEMORY)
            config.write_text(text + (NATS_CLUSTER.format(peer=peer, routes=routes) if size > 1 else ""))
            self.add_server([*limit, program, "-c", str(config)], address, admin)


def need_valkey(path: str | None) -> str:
    name = path or "valkey-server"
    return shutil.which(name) or unavailable(f"the program {name} is missing", "install conda-forge's package valkey-server")


def is_server_ready(address: str, admin: str | None) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port_of(address)), timeout=1).close()
    except OSError:
        return False
    return admin is None or get(admin, "/healthz") is not None


def is_at_rest(cluster: Mapping[str, Any], nodes: int) -> bool:
    """Whether so many nodes lead vbuckets, and all copies are in sync on their planned nodes."""
    unfinished = any(cluster[count] for count in ("leaderless", "moving", "misplaced"))
    holders = [node for node in cluster["nodes"] if node["leads"] and node["in_sync"] == node["copies"]]
    return not unfinished and len(holders) == nodes
