"""Hosts in network namespaces, on links with delays and rates, and the nodes of broky on them. It needs root.

    with Lab(binary, 4) as net:           # the hosts 0 to 3, at 10.77.0.1 to 10.77.0.4
        net.rtt([0, 1, 2], [3], 150)
        net.cluster([0, 1, 2])

delayline.c creates the namespaces and carries their packets. They have no names and no route out, and end with their processes.
"""

from __future__ import annotations

import ctypes
import os
import re
import ssl
import subprocess
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any

from checks.nodes import Node, Processes
from checks.script import need_tool

CLIENT_PORT = 7400
PEER_PORT = 7401
ADMIN_PORT = 7402
QUEUE_MS = 100  # of a link with a rate
LIBC = ctypes.CDLL(None, use_errno=True)


def ip(host: int) -> str:
    return f"10.77.0.{host + 1}"


def peers(hosts: Iterable[int]) -> str:
    return ",".join(f"{ip(host)}:{PEER_PORT}" for host in hosts)


class Lab(Processes):
    """A network of `size` hosts. Links below 100 Mbit/s need small packets, and so no offload."""

    def __init__(self, binary: str, size: int, *, has_offload: bool = True) -> None:
        super().__init__()
        self.binary = binary
        self.size = size
        self.has_offload = has_offload
        self.namespaces: list[str] = []  # the path of each host's namespace
        self.nodes: dict[int, LabNode] = {}  # by host
        self.isolated: set[str] = set()  # the nodes that may send their clients away
        self.tls: ssl.SSLContext | None = None  # of a client, when the nodes use TLS
        self.mutex = threading.Lock()  # of a command to the delay line
        self.delay_line: subprocess.Popen[bytes]

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        aside = self.were_aside()
        wrong = set(self.were_cut_off()) - self.isolated
        super().__exit__(failure)
        assert failure or not aside, f"only the network was bad, but {aside} stepped aside"
        assert failure or not wrong, f"{wrong} had a majority, but sent their clients away"

    def start(self, seconds: float = 60) -> None:
        program = self.folder / "delayline"
        source = Path(__file__).with_name("delayline.c")
        subprocess.run([need_tool("cc", "gcc"), "-O2", "-Wall", "-Wextra", "-Werror", "-o", program, source], check=True)
        # A late packet would look like a slow link, so the delay line gets the cores first.
        command = ["nice", "-n", "-10", str(program), str(self.size), "offload" if self.has_offload else "packets"]
        self.delay_line = self.spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.namespaces = [self.read_answer() for _ in range(self.size)]
        for host in range(self.size):
            steps = f"link set lo up\naddress add {ip(host)}/24 dev wan\nlink set wan txqueuelen 10000 up\n"
            subprocess.run(self.on_host(host, need_tool("ip", "iproute2"), "-batch", "-"), input=steps, text=True, check=True)

    def ask(self, command: str) -> str:
        assert self.delay_line.stdin
        with self.mutex:
            os.write(self.delay_line.stdin.fileno(), f"{command}\n".encode())
            return self.read_answer()

    def tell(self, command: str) -> None:
        answer = self.ask(command)
        assert answer == "ok", f"the delay line rejects '{command}': {answer}"

    def read_answer(self) -> str:
        assert self.delay_line.stdout
        line: bytes = self.delay_line.stdout.readline()
        assert line, f"the delay line has ended: {self.folder / 'commands.log'} has the reason"
        return line.decode().strip()

    def rtt(self, these: Iterable[int], those: Sequence[int], ms: float) -> None:
        """Sets the round trip between two sets of hosts, and ends a cut between them."""
        for source, target in both_ways(these, those):
            self.tell(f"delay {source} {target} {ms / 2}")

    def cut(self, these: Iterable[int], those: Sequence[int]) -> None:
        ways = both_ways(these, those)
        for source, target in ways:
            self.tell(f"cut {source} {target}")
        for host, node in self.nodes.items():
            if 2 * sum((host, other) in ways for other in self.nodes) >= len(self.nodes):
                self.isolated.add(node.name)

    def limit(self, hosts: Iterable[int], mbit: float) -> None:
        """Gives the links of these hosts a rate. 0 is unlimited."""
        for host in hosts:
            self.tell(f"rate {host} {mbit} {QUEUE_MS}")

    def carried(self, sources: Iterable[int], targets: Sequence[int]) -> int:
        """The bytes that have gone from some hosts to others."""
        return sum(int(self.ask(f"carried {source} {target}")) for source in sources for target in targets)

    def use_reno(self) -> None:
        """Replaces the machine's congestion control on all hosts. Each namespace has its own setting."""
        for host in range(self.size):
            with self.inside(host):
                Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text("reno")

    def use_tls(self) -> None:
        """Gives certificates to the nodes that start later, and to the connections of `connect`."""
        folder = self.folder / "tls"
        names = [f"n{host}={ip(host)}" for host in range(self.size)]
        subprocess.run([self.binary, "cert", "--dir", folder, *names, "--client", "lab"], check=True, stdout=subprocess.DEVNULL)
        self.tls = ssl.create_default_context(cafile=folder / "ca.pem")
        self.tls.load_cert_chain(folder / "lab.pem", folder / "lab.key")

    def on_host(self, host: int, *command: object) -> list[str]:
        return ["nsenter", f"--net={self.namespaces[host]}", *map(str, command)]

    @contextmanager
    def inside(self, host: int) -> Iterator[None]:
        """Sockets that this thread opens in the block belong to the host."""
        with open("/proc/thread-self/ns/net") as home, open(self.namespaces[host]) as there:
            enter_namespace(there.fileno())
            try:
                yield
            finally:
                enter_namespace(home.fileno())

    def connect(self, host: int, address: str) -> HTTPConnection:
        connection = HTTPConnection(address, CLIENT_PORT, timeout=10)
        if self.tls:
            connection = HTTPSConnection(address, CLIENT_PORT, timeout=10, context=self.tls)
        # A silent reconnection would start on the machine's own network.
        connection.auto_open = False
        with self.inside(host):
            connection.connect()
        return connection

    def cluster(self, hosts: Sequence[int], *flags: object, zones: str = "") -> None:
        """Founds a cluster, and waits until all copies are in sync. `zones` has a letter for each host."""
        join = ["--join", peers(hosts), "--expect", len(hosts)] if len(hosts) > 1 else []
        for host in hosts:
            self.add_node(host, *join, *flags, *(["--zone", zones[host]] if zones else []))
        self.wait_until_ready()
        self.wait_for("all copies are in sync", self.is_whole)

    def add_node(self, host: int, *flags: object) -> None:
        """Starts a node, and does not wait."""
        tls = ["--tls", str(self.folder / "tls")] if self.tls else []
        self.nodes[host] = LabNode(self, host, *map(str, flags), *tls)
        self.nodes[host].start()

    def restart(self, host: int) -> None:
        """Kills a node and starts it again, with the current `binary`. Returns when the new process has registered."""
        self.nodes[host].kill()
        self.nodes[host].binary = self.binary
        self.nodes[host].start()
        self.wait_for(f"n{host} registers", lambda: any(node["is_me"] for node in self.nodes[host].view().get("nodes", [])))

    def addresses(self, hosts: Iterable[int]) -> str:
        """The value of `--server` for these nodes."""
        return ",".join(f"{ip(host)}:{CLIENT_PORT}" for host in hosts)

    def status(self, host: int) -> Any:
        return self.nodes[host].report("/status")

    def is_whole(self) -> bool:
        """Whether each node knows all nodes, and sees all copies in sync and no moves."""
        faults = ("leaderless", "under_replicated", "moving", "misplaced")
        views = (node.view() for node in self.nodes.values())
        return all(view and len(view["nodes"]) == len(self.nodes) and not any(view[it] for it in faults) for view in views)

    def total(self, hosts: Iterable[int], name: str) -> int:
        """The sum of all series of a metric at these nodes."""
        pages = "".join(self.nodes[host].page("/metrics") for host in hosts)
        values = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", pages, re.MULTILINE)
        assert values, f"there is no metric {name}"
        return int(sum(map(float, values)))


class LabNode(Node):
    """The node of a host. Its admin port listens on that host's loopback interface."""

    def __init__(self, lab: Lab, host: int, *flags: str) -> None:
        addresses = (f"{ip(host)}:{CLIENT_PORT}", f"{ip(host)}:{PEER_PORT}", f"127.0.0.1:{ADMIN_PORT}")
        super().__init__(lab, f"n{host}", lab.binary, "--workers", "4", *flags, addresses=addresses)
        self.lab = lab
        self.host = host
        self.wrapper = lab.on_host(host, "env", "BROKY_INSECURE=true")

    def get(self, path: str, seconds: float = 5) -> str | None:
        with self.lab.inside(self.host):
            return super().get(path, max(seconds, 10))


def both_ways(these: Iterable[int], those: Sequence[int]) -> list[tuple[int, int]]:
    return [way for one in these for other in those for way in ((one, other), (other, one))]


def enter_namespace(file: int) -> None:
    if LIBC.setns(file, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot enter a network namespace")
