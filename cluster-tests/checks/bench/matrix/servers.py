"""Starts the brokers of one shape, and prepares them for each row.

broky and NATS core have as many servers as the shape has nodes. JetStream and Valkey have one for each copy, and mosquitto is alone.
With TLS, only broky has users.
"""

from __future__ import annotations

import getpass
import itertools
import json
import os
import ssl
import subprocess
from argparse import Namespace
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

from checks.bench.brokers import Broker, is_at_rest, need_valkey
from checks.bench.matrix.works import LARGE, Shape, Work
from checks.bench.mqtt import new_broker
from checks.nodes import MIB, Cluster, Server, connect_to, is_listening, new_user, port_of, wait_for_value
from checks.script import need_tool

MEMORY_MIB = 256
STREAM_BYTES = 16 * MIB  # so that the peers soon reuse their memory too
RIGHTS = 'push = ["*", "!system/inbox/*"]\nsubscribe = ["*"]\ngroups = ["*"]'


class Side(NamedTuple):
    """One broker in one row."""

    kind: str
    work: Work
    shape: Shape
    cluster: Cluster
    server: str  # the address for the client
    name: str  # of the queue or the stream, and the start of each key
    keys: list[str]
    pattern: str
    variables: dict[str, str]  # the whole environment of the client


class Servers(ExitStack):
    """A peer starts when a row first needs it."""

    def __init__(self, shape: Shape, options: Namespace) -> None:
        super().__init__()
        self.shape = shape
        self.options = options
        self.rows = itertools.count()
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith("BROKY_")}
        self.tls: Path | None = None

    def prepare(self, kind: str, peers: list[str], work: Work) -> list[Side]:
        """broky's side, and those of its peers. Each row has new keys, and a new queue."""
        name = f"{work.name}-{next(self.rows)}"
        separator, wildcard = ("/", "+") if kind == "mqtt" else (".", "*")
        if work.name in ("job", "service") and kind != "mqtt":
            self.broky.create_group(name, name)
            home = wait_for_value("the coordinator", lambda: self.broky.group(name).get("node"))
        else:
            home = self.leader(name)
        node = next(node for node in self.broky.nodes if (node.name != home) == self.shape.is_elsewhere)
        candidates = (f"{name}{separator}{number}" for number in itertools.count())
        fitting = (key for key in candidates if not self.shape.is_elsewhere or self.leader(key) != node.name)
        keys, pattern = ([name], name) if work.keys == 1 else (list(itertools.islice(fitting, work.keys)), name + separator + wildcard)
        own = Side(kind, work, self.shape, self.broky, node.address, name, keys, pattern, self.variables)
        return [own, *(self.prepare_peer(own._replace(kind=peer)) for peer in peers)]

    def leader(self, key: str) -> str:
        return str(self.broky.nodes[0].report(f"/explain?key={key}")["leader"])

    def prepare_peer(self, side: Side) -> Side:
        cluster: Cluster = getattr(self, "valkey" if side.kind == "pubsub" else side.kind)
        side = side._replace(cluster=cluster, server=cluster.clients[0])
        if side.kind == "valkey":
            group = f"XGROUP CREATE {side.name} workers $ MKSTREAM\n" if side.work.name == "job" else ""
            subprocess.run(valkey_cli(side.server, self.variables), input=f"FLUSHALL\n{group}".encode(), capture_output=True, check=True)
        if side.kind == "jetstream":
            leader = self.create_stream(side)
            return side._replace(server=cluster.clients[(leader + self.shape.is_elsewhere) % len(cluster.clients)])
        return side

    def create_stream(self, side: Side) -> int:
        """Replaces all streams. Returns the index of the server that leads the new one."""
        for name in self.ask_jetstream("STREAM.NAMES")["streams"] or ():
            self.ask_jetstream(f"STREAM.DELETE.{name}")
        # A bucket of values is a stream with one message for each subject.
        limits: dict[str, dict[str, object]] = {"job": {"retention": "workqueue"}, "set": {"max_msgs_per_subject": 1}}
        config = {"name": side.name, "subjects": [side.pattern], "storage": "memory", "num_replicas": self.shape.copies,
                  **limits.get(side.work.name, {"max_bytes": STREAM_BYTES})}
        stream = self.ask_jetstream(f"STREAM.CREATE.{side.name}", json.dumps(config))
        return int(stream["cluster"]["leader"].removeprefix("n")) - 1 if self.shape.copies > 1 else 0

    def ask_jetstream(self, call: str, body: str = "") -> Any:
        """Repeats the call while the servers elect their leaders."""

        def ask() -> Any:
            with suppress(TimeoutError), ExitStack() as stack:
                link = stack.enter_context(connect_to(self.jetstream.clients[0], 5))
                link.makefile("rb").readline()
                if self.tls:
                    context = ssl.create_default_context(cafile=self.tls / "ca.pem")
                    link = stack.enter_context(context.wrap_socket(link, server_hostname="127.0.0.1"))
                link.sendall(f"CONNECT {{}}\r\nSUB answer 1\r\nPUB $JS.API.{call} answer {len(body)}\r\n{body}\r\n".encode())
                answer = json.loads(next(line for line in link.makefile("rb") if line.startswith(b"{")))
                return None if "error" in answer and answer["error"]["code"] != 404 else answer
            return None

        return wait_for_value(f"JetStream accepts {call}", ask)

    @cached_property
    def broky(self) -> Cluster:
        cluster = Cluster(self.options.binary, "--memory", f"{MEMORY_MIB}MiB", size=self.shape.nodes)
        if self.shape.is_secure:
            self.tls = cluster.use_tls()
            token, user = new_user(cluster.binary, "bench", RIGHTS)
            cluster.use_access(user)
            self.variables.update(BROKY_TLS_CA=str(self.tls / "ca.pem"), BROKY_TOKEN=token)
        self.enter_context(cluster)
        cluster.wait_for("all copies are in sync", lambda: is_at_rest(cluster.nodes[0].report("/status")["cluster"], self.shape.nodes))
        if not self.options.quick:
            # A node that has run for a while has a full memory, and pays for no fresh pages.
            messages = MEMORY_MIB * MIB // LARGE * self.shape.nodes // self.shape.copies
            cluster.bench("--size", str(LARGE), "--keys", "1000", "--warmup", "0", "--messages", str(messages), env=self.variables)
        return cluster

    @cached_property
    def jetstream(self) -> Cluster:
        return self.start_nats(self.shape.copies)

    @cached_property
    def nats(self) -> Cluster:
        """NATS core has its own servers, because a stream would store its messages."""
        return self.start_nats(self.shape.nodes)

    def start_nats(self, size: int) -> Cluster:
        kind = {1: "jetstream-1", 3: "jetstream"}.get(size, f"nats-{size}x{len(os.sched_getaffinity(0))}")
        broker = Broker(kind, Namespace(nats_server=need_tool(self.options.nats_server, "nats-server")))
        if self.tls:
            tls = f'tls {{ cert_file: "{self.tls}/n1.pem", key_file: "{self.tls}/n1.key", ca_file: "{self.tls}/ca.pem", timeout: 10 }}'
            for config in broker.folder.glob("*/nats.conf"):
                config.write_text(config.read_text().replace("cluster {", f"cluster {{ {tls},") + tls + "\n")
        return self.enter_context(broker)

    @cached_property
    def valkey(self) -> Cluster:
        """A primary with its replicas."""
        cluster = Cluster("", size=0)
        cluster.clients = [cluster.free_address() for _ in range(self.shape.copies)]
        for number, address in enumerate(cluster.clients):
            flags = ["--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", "0"]
            flags += ["--dir", str(cluster.folder), "--dbfilename", f"{number}.rdb"]
            if self.tls:
                flags += ["--port", "0", "--tls-replication", "yes", "--tls-auth-clients", "no", "--tls-ca-cert-file", f"{self.tls}/ca.pem"]
                flags += ["--tls-cert-file", f"{self.tls}/n1.pem", "--tls-key-file", f"{self.tls}/n1.key"]
            flags += ["--tls-port" if self.tls else "--port", str(port_of(address))]
            flags += ["--replicaof", "127.0.0.1", str(port_of(cluster.clients[0]))] if number else []
            Server(cluster, f"valkey-{number}", [need_valkey(None), *flags], partial(is_listening, address))
        self.enter_context(cluster)
        info = [*valkey_cli(cluster.clients[0], self.variables), "INFO", "replication"]
        cluster.wait_for("Valkey's replicas are in sync", lambda: subprocess.check_output(info).count(b"=online") == self.shape.copies - 1)
        return cluster

    @cached_property
    def mosquitto(self) -> Cluster:
        cluster = new_broker("mosquitto", self.options)
        with (cluster.folder / "mosquitto.conf").open("a") as config:
            config.write("set_tcp_nodelay true\n")
            if self.tls:
                # Under root, mosquitto would otherwise become a user that cannot read the key.
                config.write(f"user {getpass.getuser()}\ncertfile {self.tls}/n1.pem\nkeyfile {self.tls}/n1.key\n")
        return self.enter_context(cluster)


def valkey_cli(address: str, variables: dict[str, str]) -> list[str]:
    tls = ["--tls", "--cacert", variables["BROKY_TLS_CA"]] if "BROKY_TLS_CA" in variables else []
    return [need_tool("valkey-cli", "valkey-tools"), "-h", "127.0.0.1", "-p", str(port_of(address)), *tls]
