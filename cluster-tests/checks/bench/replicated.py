"""The systems of scripts/bench/failover: three copies of the data in each, and just enough of its protocol to write and read."""

from __future__ import annotations

import base64
import json
import random
import re
import socket
import subprocess
from abc import ABC, abstractmethod
from argparse import Namespace
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from typing import Any

from checks.bench.brokers import CLUSTER, Broker, is_at_rest, is_server_ready
from checks.nodes import Cluster, Server, port_of

WRITERS = 4
PAYLOAD_BYTES = 128
READ_SECONDS = 10  # the time-out of all calls but a writer's
KEY = "bench"  # also the name of the stream, and of the primary
NO_MESSAGE_FOUND = 10037  # an error code of JetStream


class Link:
    """A connection for a protocol of lines."""

    def __init__(self, address: str, seconds: float) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port_of(address)), seconds)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.socket.makefile("rb")
        self.inbox = f"_INBOX.{random.getrandbits(64)}"  # for NATS; a late answer cannot reach the next connection

    def send(self, *lines: str) -> None:
        self.socket.sendall("".join(f"{line}\r\n" for line in lines).encode())

    def receive(self, size: int | None = None) -> str:
        """The next line, or so many bytes before the end of a line."""
        data = self.file.readline() if size is None else self.file.read(size + 2)
        if not data.endswith(b"\r\n") or len(data) < (size or 0) + 2:
            raise ConnectionError("the server has closed the connection")
        return data[:-2].decode()

    def close(self) -> None:
        self.file.close()
        self.socket.close()


class System(ABC):
    """The servers of one run, and their protocol. A failed connection raises `OSError` or `HTTPException`."""

    cluster: Cluster
    settings: str

    @abstractmethod
    def is_formed(self) -> bool:
        """Whether all three copies are in sync."""

    @abstractmethod
    def leader(self) -> Server: ...

    @abstractmethod
    def connect(self, turn: int, seconds: float) -> Any:
        """A connection with this time-out. Each turn begins at the next server."""

    @abstractmethod
    def write(self, link: Any, writer: int, number: int) -> bool:
        """Whether the write is confirmed. A retry has the same writer and number."""

    @abstractmethod
    def read(self, link: Any) -> list[str]:
        """All stored payloads."""


class Broky(System):
    def __init__(self, options: Namespace) -> None:
        self.cluster = Cluster(options.broky)
        self.settings = f"{version_of(options.broky)}; all defaults; one key; HTTP, with a producer and a sequence in each push"

    def is_formed(self) -> bool:
        return is_at_rest(self.cluster.nodes[0].report("/status")["cluster"], CLUSTER)

    def leader(self) -> Server:
        name = self.cluster.nodes[0].report(f"/explain?key={KEY}")["leader"]
        return next(node for node in self.cluster.nodes if node.name == name)

    def connect(self, turn: int, seconds: float) -> HTTPConnection:
        return HTTPConnection(self.cluster.clients[turn % CLUSTER], timeout=seconds)

    def write(self, link: HTTPConnection, writer: int, number: int) -> bool:
        link.request("POST", f"/v1/push/{KEY}?producer={writer + 1}&sequence={number}", payload_of(writer, number).encode())
        answer = json.load(link.getresponse())
        is_committed: bool = answer.get("outcome") == "committed"
        assert is_committed or answer["retry"], f"a push has failed for good: {answer}"
        return is_committed

    def read(self, link: HTTPConnection) -> list[str]:
        # A subscription has no end, so the push of a further writer marks it.
        self.cluster.wait_for("the last push commits", lambda: self.write(link, WRITERS, 1))
        link.request("GET", f"/v1/subscribe?pattern={KEY}&from=earliest")
        payloads: list[str] = []
        with link.getresponse() as events:
            for event in map(json.loads, events):
                if event.get("payload") == payload_of(WRITERS, 1):
                    return payloads
                if event.get("type") == "message":
                    payloads.append(event["payload"])
        raise ConnectionError("the subscription has ended early")


class JetStream(System):
    def __init__(self, options: Namespace) -> None:
        self.cluster = Broker("jetstream", options)
        self.settings = (f"{version_of(options.nats_server)}; one stream in memory with three replicas; Nats-Msg-Id in each write;"
                         " the election time-out is not configurable")

    def is_formed(self) -> bool:
        with closing(self.connect(0, 1)) as link:
            self.call(link, f"CREATE.{KEY}", {"name": KEY, "storage": "memory", "num_replicas": CLUSTER})
            replicas = self.call(link, f"INFO.{KEY}", {})[0]["cluster"].get("replicas", [])
        return [replica["current"] for replica in replicas] == [True, True]

    def leader(self) -> Server:
        with closing(self.connect(0, READ_SECONDS)) as link:
            name = self.call(link, f"INFO.{KEY}", {})[0]["cluster"]["leader"]
        return self.cluster.servers[int(name.removeprefix("n")) - 1]

    def connect(self, turn: int, seconds: float) -> Link:
        link = Link(self.cluster.clients[turn % CLUSTER], seconds)
        link.send('CONNECT {"verbose":false,"headers":true,"no_responders":true}', f"SUB {link.inbox} 1")
        return link

    def write(self, link: Link, writer: int, number: int) -> bool:
        head = f"NATS/1.0\r\nNats-Msg-Id: {writer}-{number}\r\n\r\n"
        link.send(f"HPUB {KEY} {link.inbox} {len(head)} {len(head) + PAYLOAD_BYTES}", head + payload_of(writer, number))
        return "error" not in jetstream_answer(link)

    def read(self, link: Link) -> list[str]:
        end = self.call(link, f"INFO.{KEY}", {})[0]["state"]["last_seq"] + 1
        payloads: list[str] = []
        for first in range(1, end, 100):
            answers = self.call(link, f"MSG.GET.{KEY}", *({"seq": seq} for seq in range(first, min(first + 100, end))))
            payloads += [base64.b64decode(answer["message"]["data"]).decode() for answer in answers if "message" in answer]
        return payloads

    def call(self, link: Link, verb: str, *requests: object) -> list[Any]:
        for body in map(json.dumps, requests):
            link.send(f"PUB $JS.API.STREAM.{verb} {link.inbox} {len(body)}", body)
        answers = [jetstream_answer(link) for _ in requests]
        for answer in answers:
            if "error" in answer and answer["error"].get("err_code") != NO_MESSAGE_FOUND:
                raise ConnectionError(f"{verb}: {answer['error']}")
        return answers


class Valkey(System):
    def __init__(self, options: Namespace, down_after_ms: int, failover_timeout_ms: int) -> None:
        self.cluster = Cluster("", size=0)
        self.stores = [self.cluster.free_address() for _ in range(CLUSTER)]
        self.sentinels = [self.cluster.free_address() for _ in range(CLUSTER)]
        primary, *replicas = (address.replace(":", " ") for address in self.stores)
        times = [f"down-after-milliseconds {KEY} {down_after_ms}", f"failover-timeout {KEY} {failover_timeout_ms}"]
        # The known replicas and the sync without delay only shorten the start.
        watch = [f"monitor {KEY} {primary} 2", *times, *(f"known-replica {KEY} {replica}" for replica in replicas)]
        for number, address in enumerate(self.stores):
            lines = ['save ""', "repl-diskless-sync-delay 0", f"replicaof {primary}" if number else ""]
            self.add_server(f"valkey-{number + 1}", address, lines, options.valkey_server)
        for number, address in enumerate(self.sentinels):
            lines = [f"sentinel {line}" for line in watch]
            self.add_server(f"sentinel-{number + 1}", address, lines, options.valkey_server, "--sentinel")
        self.settings = (f"{version_of(options.valkey_server)}; one primary, two replicas, no persistence; three Sentinels, quorum 2,"
                         f" {', '.join(times).replace(f' {KEY}', '')}; one stream per writer; XADD with an explicit id, without WAIT")

    def add_server(self, name: str, address: str, lines: list[str], program: str, *flags: str) -> None:
        config = self.cluster.folder / name / "valkey.conf"
        config.parent.mkdir()
        config.write_text("\n".join(["bind 127.0.0.1", f"port {port_of(address)}", f'dir "{config.parent}"', *lines, ""]))
        Server(self.cluster, name, [program, str(config), *flags], partial(is_server_ready, address, None))

    def is_formed(self) -> bool:
        views = [self.ask(sentinel, "INFO sentinel") for sentinel in self.sentinels]
        is_watched = all("status=ok" in view and "slaves=2,sentinels=3" in view for view in views)
        return is_watched and self.ask(self.primary(0), "INFO replication").count("state=online") == CLUSTER - 1

    def leader(self) -> Server:
        return self.cluster.servers[self.stores.index(self.primary(0))]

    def primary(self, turn: int) -> str:
        return ":".join(self.ask(self.sentinels[turn % CLUSTER], f"SENTINEL get-master-addr-by-name {KEY}"))

    def connect(self, turn: int, seconds: float) -> Link:
        return Link(self.primary(turn), seconds)

    def write(self, link: Link, writer: int, number: int) -> bool:
        link.send(f"XADD {KEY}-{writer} {number}-0 payload {payload_of(writer, number)}")
        try:
            valkey_answer(link)
        except ConnectionError as error:
            if "equal or smaller" not in str(error):  # otherwise, an earlier attempt has stored this id
                raise
        return True

    def read(self, link: Link) -> list[str]:
        link.send(*(f"XRANGE {KEY}-{writer} - +" for writer in range(WRITERS)))
        return [fields[1] for _ in range(WRITERS) for _, fields in valkey_answer(link)]

    def ask(self, address: str, command: str) -> Any:
        with closing(Link(address, READ_SECONDS)) as link:
            link.send(command)
            return valkey_answer(link)


def jetstream_answer(link: Link) -> Any:
    while not (line := link.receive()).startswith(("MSG ", "HMSG ")):
        if line == "PING":
            link.send("PONG")
    body = link.receive(int(line.split()[-1]))
    return json.loads(body) if line.startswith("MSG ") else {"error": {"description": "no responders"}}


def valkey_answer(link: Link) -> Any:
    line = link.receive()
    if line.startswith("*"):
        return [valkey_answer(link) for _ in range(int(line[1:]))]
    if line.startswith("$"):
        return link.receive(int(line[1:]))
    raise ConnectionError(line)  # such as READONLY, after which a client must ask a Sentinel again


def payload_of(writer: int, number: int) -> str:
    return f"{writer}-{number}-".ljust(PAYLOAD_BYTES, "x")


def version_of(program: str) -> str:
    said = subprocess.run([program, "--version"], capture_output=True, text=True, check=True, timeout=READ_SECONDS).stdout
    found = re.search(r"\d+\.\d+\.\d+(-\w+)?", said)
    return f"version {found[0] if found else 'unknown'}"
