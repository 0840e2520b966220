"""Brokers of our own for one measurement: broky and nats-server, alone or as clusters, on free loopback ports.

Each is a context manager: entered, all of its nodes take work; left, they are gone, and so is what they wrote. Only
processes started here are ended, by their process id. Standard library only.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request
from argparse import Namespace
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing import Self

START_SECONDS = 60
CLUSTER = 3
ONE_WORKER = ("--workers", "1")  # the default follows the cores, and a row must mean the same on every machine
SHAPE = re.compile(r"(broky|nats)-(\d+)x(\d+)")  # a kind of broker with so many nodes, and so many workers in each
SHAPE_MEMORY = "256MiB"  # enough for 16 workers, and the same for all shapes, because they are compared with each other
JETSTREAM_MEMORY = 4 << 30  # what the streams of a server may take; the bench's keeps 64 MiB

NATS_CONFIG = """
server_name: n{number}
listen: "127.0.0.1:{port}"
http: "127.0.0.1:{admin}"
jetstream {{ store_dir: "{directory}", max_mem: {memory}, max_file: 1073741824 }}
"""
NATS_CLUSTER = """cluster {{ name: bench, listen: "127.0.0.1:{peer}", routes: [{routes}] }}
"""


def free_ports(count: int) -> list[int]:
    """Ports that are free now. All are held until all are chosen, so none is given twice."""
    held = [socket.socket() for _ in range(count)]
    for each in held:
        each.bind(("127.0.0.1", 0))
    ports = [each.getsockname()[1] for each in held]
    for each in held:
        each.close()
    return ports


class Node:
    """One process of a broker; its output goes to a file that is shown when it does not start."""

    def __init__(self, command: list[str], port: int, admin: int | None = None, ready: str = "/readyz",
                 ready_codes: Collection[int] = (200,), env: Mapping[str, str] | None = None) -> None:
        self.address, self.admin, self.ready, self.ready_codes = f"127.0.0.1:{port}", admin, ready, ready_codes
        self.log = tempfile.TemporaryFile()  # noqa: SIM115 - it lives as long as the node
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=self.log, stderr=self.log,
                                        env={**os.environ, **(env or {})})
        self.peer: str | None = None  # the address for other nodes of broky

    def is_ready(self) -> bool:
        try:
            host, port = self.address.split(":")
            socket.create_connection((host, int(port)), timeout=1).close()
            if self.admin is None:
                return True
            connection = http.client.HTTPConnection("127.0.0.1", self.admin, timeout=1)
            connection.request("GET", self.ready)
            return connection.getresponse().status in self.ready_codes
        except (OSError, http.client.HTTPException):
            return False

    def get(self, path: str) -> str:
        """A page of the admin port."""
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                    f"http://127.0.0.1:{self.admin}{path}", timeout=10) as answer:
                return str(answer.read().decode())
        except (OSError, http.client.HTTPException) as error:
            raise RuntimeError(f"{path} of the node at {self.address}: {error}\n{self.said()}") from None

    def cluster(self) -> dict[str, Any]:
        """The cluster as this node of broky sees it."""
        return dict(json.loads(self.get("/status"))["cluster"])

    def metrics(self) -> dict[str, float]:
        """The metrics of this node of broky that have no labels."""
        return {name: float(value) for name, value in re.findall(r"^(\w+) (\S+)$", self.get("/metrics"), re.MULTILINE)}

    def said(self) -> str:
        self.log.seek(0)
        return self.log.read().decode(errors="replace")[-2000:]

    def cpu_seconds(self) -> float | None:
        """User and system time so far, all threads."""
        try:
            fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        except (OSError, IndexError, ValueError):
            return None

    def run_seconds(self) -> float:
        """Time on a core so far, all threads, to the nanosecond: ticks are too coarse for a node that does nothing."""
        total = 0
        for task in Path(f"/proc/{self.process.pid}/task").iterdir():
            try:
                total += int((task / "schedstat").read_text().split()[0])
            except (OSError, IndexError, ValueError):
                continue
        return total / 1e9

    def memory_mib(self, field: str) -> float | None:
        """A field of /proc/PID/status: VmRSS, VmHWM."""
        try:
            status = Path(f"/proc/{self.process.pid}/status").read_text()
            return int(status.split(field + ":")[1].split()[0]) / 1024
        except (OSError, IndexError, ValueError):
            return None

    def stop(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(5)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()


class Broker:
    """Nodes that work together. `flags`: what tells the generator to use them."""

    def __init__(self, kind: str, tools: Namespace) -> None:
        self.kind = kind
        self.nodes: list[Node] = []
        self.directory: str | None = None
        self.tls: list[str] = []
        self.is_formed: Callable[[], bool] = lambda: True  # asked once all nodes are ready
        try:
            shape = SHAPE.fullmatch(kind)
            if shape:
                self.flag = START_SHAPE[shape[1]](self, tools, int(shape[2]), int(shape[3]))
            else:
                self.flag = START[kind](self, tools)
        except Exception:
            self.stop()
            raise

    @property
    def flags(self) -> list[str]:
        nodes = self.nodes[:1] if self.flag == "--nats" else self.nodes  # `--nats` takes one address
        return [self.flag, ",".join(node.address for node in nodes), *self.tls]

    def __enter__(self) -> Self:
        try:
            self.wait_until_ready()
        except BaseException:
            self.stop()
            raise
        return self

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while not (all(node.is_ready() for node in self.nodes) and self.is_formed()):
            ended = any(node.process.poll() is not None for node in self.nodes)
            if ended or time.monotonic() > deadline:
                raise RuntimeError(f"{self.kind} did not start:\n" + "\n".join(node.said() for node in self.nodes))
            time.sleep(0.02)

    def __exit__(self, *_: object) -> None:
        self.stop()

    def cpu_seconds(self) -> float | None:
        """Of all nodes. `None`: not to be had."""
        times = [node.cpu_seconds() for node in self.nodes]
        known = [each for each in times if each is not None]
        return sum(known) if len(known) == len(times) else None

    def peak_mib(self) -> float | None:
        """Of the largest node."""
        peaks = [node.memory_mib("VmHWM") for node in self.nodes]
        known = [each for each in peaks if each is not None]
        return max(known) if len(known) == len(peaks) else None

    def stop(self) -> None:
        for node in self.nodes:
            node.stop()
        if self.directory:
            shutil.rmtree(self.directory, ignore_errors=True)


def start_nats(broker: Broker, tools: Namespace) -> str:
    port, = free_ports(1)
    broker.nodes.append(Node([tools.nats_server, "-a", "127.0.0.1", "-p", str(port)], port))
    return "--nats"


def start_nats_shape(broker: Broker, tools: Namespace, servers: int, threads: int) -> str:
    """Servers of NATS core, with a route between each two."""
    ports = free_ports(3 * servers)
    ports, peers, admins = ports[:servers], ports[servers:2 * servers], ports[2 * servers:]
    routes = ",".join(f"nats://127.0.0.1:{peer}" for peer in peers)
    for port, peer, admin in zip(ports, peers, admins):
        command = [tools.nats_server, "-a", "127.0.0.1", "-p", str(port), "-m", str(admin)]
        if servers > 1:
            command += ["--cluster_name", "bench", "--cluster", f"nats://127.0.0.1:{peer}", "--routes", routes]
        broker.nodes.append(Node(command, port, admin, ready="/healthz", env={"GOMAXPROCS": str(threads)}))
    broker.is_formed = lambda: all(json.loads(node.get("/varz"))["remotes"] == servers - 1 for node in broker.nodes)
    return "--nats"


def start_lone_jetstream(broker: Broker, tools: Namespace) -> str:
    return start_jetstream(broker, tools, 1)


def start_jetstream(broker: Broker, tools: Namespace, servers: int = CLUSTER) -> str:
    broker.directory = tempfile.mkdtemp(prefix="broky-compare-")
    ports = free_ports(3 * servers)
    ports, peers, admins = ports[:servers], ports[servers:2 * servers], ports[2 * servers:]
    routes = ", ".join(f'"nats://127.0.0.1:{peer}"' for peer in peers)
    for number, (port, peer, admin) in enumerate(zip(ports, peers, admins), 1):
        directory = Path(broker.directory) / f"n{number}"
        directory.mkdir()
        config = directory / "nats.conf"
        text = NATS_CONFIG.format(number=number, port=port, admin=admin, directory=directory, memory=JETSTREAM_MEMORY)
        config.write_text(text + (NATS_CLUSTER.format(peer=peer, routes=routes) if servers > 1 else ""))
        broker.nodes.append(Node([tools.nats_server, "-c", str(config)], port, admin, ready="/healthz"))
    return "--jetstream"


def start_broky(broker: Broker, tools: Namespace) -> str:
    port, peer, free = free_ports(3)
    admin: int | None = free
    command = [tools.broky, "serve", "--listen", f"127.0.0.1:{port}", "--memory", tools.memory]
    if "--workers" in tools.serve_help:
        command += ONE_WORKER
    # Builds that cannot form a cluster know only the client's listener, and some do not know when they are ready.
    if "--peer-listen" in tools.serve_help:
        command += ["--peer-listen", f"127.0.0.1:{peer}"]
    if "--admin-listen" in tools.serve_help:
        command += ["--admin-listen", f"127.0.0.1:{admin}"]
    else:
        admin = None
    broker.nodes.append(Node(command, port, admin, ready_codes=(200, 404)))
    return "--server"


def start_broky_cluster(broker: Broker, tools: Namespace) -> str:
    return start_broky_nodes(broker, tools, CLUSTER, "--memory", tools.memory, *ONE_WORKER)


def start_broky_shape(broker: Broker, tools: Namespace, nodes: int, workers: int) -> str:
    broker.is_formed = lambda: is_at_rest(broker.nodes[0].cluster(), nodes)
    return start_broky_nodes(broker, tools, nodes, "--memory", SHAPE_MEMORY, "--workers", str(workers))


def start_broky_nodes(broker: Broker, tools: Namespace, nodes: int, *flags: str) -> str:
    """Nodes that found a cluster with three copies, or a single node."""
    ports = free_ports(3 * nodes)
    ports, peers, admins = ports[:nodes], ports[nodes:2 * nodes], ports[2 * nodes:]
    join = ",".join(f"127.0.0.1:{peer}" for peer in peers)
    if nodes > 1:
        flags += ("--expect", str(nodes), "--join", join, "--replicas", "3", "--min-isr", "2")
    for its_ports in zip(ports, peers, admins):
        add_broky_node(broker, tools, its_ports, *flags)
    return "--server"


def add_broky_node(broker: Broker, tools: Namespace, ports: Collection[int], *flags: str) -> Node:
    """Starts the next node: n1, n2 and so on. `ports` are those for clients, peers and admins."""
    port, peer, admin = ports
    command = [tools.broky, "serve", "--name", f"n{len(broker.nodes) + 1}", *flags, "--listen", f"127.0.0.1:{port}"]
    command += ["--peer-listen", f"127.0.0.1:{peer}", "--admin-listen", f"127.0.0.1:{admin}"]
    node = Node(command, port, admin)
    node.peer = f"127.0.0.1:{peer}"
    broker.nodes.append(node)
    return node


def is_at_rest(cluster: Mapping[str, Any], nodes: int) -> bool:
    """Whether so many nodes lead vbuckets, and all copies are in sync on their planned nodes."""
    unfinished = any(cluster[count] for count in ("leaderless", "moving", "misplaced"))
    holders = [node for node in cluster["nodes"] if node["leads"] and node["in_sync"] == node["copies"]]
    return not unfinished and len(holders) == nodes


def make_certificates(broker: Broker, tools: Namespace) -> str:
    """Certificates for the node n1 and the generator. Returns their folder."""
    broker.directory = tempfile.mkdtemp(prefix="broky-compare-")
    subprocess.run([tools.broky, "cert", "--dir", broker.directory, "n1", "--client", "bench"], check=True,
                   stdout=subprocess.DEVNULL)
    files = {"ca": "ca.pem", "cert": "bench.pem", "key": "bench.key"}
    broker.tls = [f"--tls-{name}={broker.directory}/{file}" for name, file in files.items()]
    return broker.directory


def start_nats_tls(broker: Broker, tools: Namespace) -> str:
    folder, (port,) = make_certificates(broker, tools), free_ports(1)
    command = [tools.nats_server, "-a", "127.0.0.1", "-p", str(port), "--tls"]
    broker.nodes.append(Node([*command, "--tlscert", f"{folder}/n1.pem", "--tlskey", f"{folder}/n1.key"], port))
    return "--nats"


def start_broky_tls(broker: Broker, tools: Namespace) -> str:
    folder, (port, peer, admin) = make_certificates(broker, tools), free_ports(3)
    command = [tools.broky, "serve", "--name", "n1", "--tls", folder, "--memory", tools.memory, *ONE_WORKER]
    command += ["--listen", f"127.0.0.1:{port}", "--peer-listen", f"127.0.0.1:{peer}", "--admin-listen", f"127.0.0.1:{admin}"]
    broker.nodes.append(Node(command, port, admin))
    return "--server"


START: dict[str, Callable[[Broker, Namespace], str]] = {
    "nats": start_nats, "jetstream": start_jetstream, "jetstream-1": start_lone_jetstream,
    "broky": start_broky, "broky-3": start_broky_cluster, "nats-tls": start_nats_tls, "broky-tls": start_broky_tls,
}
START_SHAPE: dict[str, Callable[[Broker, Namespace, int, int], str]] = {"nats": start_nats_shape, "broky": start_broky_shape}
