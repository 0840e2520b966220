"""Many clients make one call of `calls.py` at once. Half of them read their answers slowly, and the others never do."""

from __future__ import annotations

import math
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPException

from checks.cluster import calls, framings
from checks.cluster.calls import NUMBER, Call
from checks.cluster.framings import Exchange, ask, values_of
from checks.cluster.memory import push
from checks.cluster.worst_requests import BROKER
from checks.nodes import MIB, Cluster, Node, connect_to, request
from checks.script import beside

CLIENTS = 1_000
LIGHT_WAIT_MAX_SECONDS = 5
# A slow client reads so much in each step.
STEP_BYTES = 4 << 10
STEP_SECONDS = 0.05
# The longest wait for the start of all answers. A node may let a call wait.
START_SECONDS = 3
# A smaller answer fits into the client's socket, so a node does not hold it.
SMALL_BYTES = 50_000
# A crowd stays until its call's partner has pushed more than a socket holds, or has been refused for this long.
PARTNER_MEGABYTES = 5
PARTNER_SECONDS = 10
# The short form. Its rows differ in the part of the node that holds the answer.
SHORT = (
    "http1 GET /v1/values/{key}, payload",
    "http1 GET /v1/groups/{group}/jobs, by name",
    "http1 GET /v1/groups/{group}/jobs, payload",
    "grpc Broker/Subscribe, value with payload",
    "grpc Broker/Consume JobsAction.LIST, tiny jobs",
    "plain Broker/Copies CopiesPart.VALUES",
    "plain Broker/Value, headers",
    "grpc PubSub/Settle",
    "grpc PubSub/Take",
    "grpc PubSub/Subscribe, flood",
    "websocket SUBSCRIBE, value with payload",
)


class LightClient:
    """Pushes one byte after another, each on a new connection, and repeats each push until it succeeds."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.pushes = 0
        self.succeeded = time.monotonic()
        self.longest_gap = 0.0
        self.refusal = ""

    def keep_pushing(self, end: threading.Event) -> None:
        while not end.wait(0.05):
            try:
                status, answer = request(self.node.address, "POST", "/v1/push/light", b"x")
            except (OSError, HTTPException) as error:
                status, answer = 0, str(error).encode()
            self.longest_gap = self.longest_wait()
            if status == 200:
                self.succeeded = time.monotonic()
                self.pushes += 1
            else:
                self.refusal = f"{status} {answer.decode().strip():.200}"

    def longest_wait(self) -> float:
        """In seconds. It includes the present wait."""
        return max(self.longest_gap, time.monotonic() - self.succeeded)

    def check(self) -> None:
        wait = self.longest_wait()
        assert wait <= LIGHT_WAIT_MAX_SECONDS, f"a light client of {self.node.name} has waited {wait:.1f} s ({self.refusal or 'no refusal'})"


@contextmanager
def light_client(node: Node) -> Iterator[LightClient]:
    client = LightClient(node)
    with beside(client.keep_pushing):
        yield client


class Reader:
    """One client of a crowd. It never blocks."""

    def __init__(self, connection: socket.socket, exchange: Exchange, is_slow: bool) -> None:
        self.connection = connection
        self.exchange = exchange
        self.is_slow = is_slow
        self.unsent = memoryview(exchange.request)
        self.received = b""  # only up to the start of the answer
        self.is_served = False
        self.is_over = False

    def is_waiting(self) -> bool:
        return not self.is_served and not self.is_over

    def send(self) -> None:
        # A node may answer, and close, before it has read the request.
        if self.unsent and (self.received or not self.exchange.greeting):
            with suppress(OSError):
                self.unsent = self.unsent[self.connection.send(self.unsent):]

    def read(self) -> None:
        if self.is_over or self.is_served and not self.is_slow:
            return
        try:
            more = self.connection.recv(STEP_BYTES)
        except BlockingIOError:
            return
        except OSError:
            more = b""
        self.is_over = not more
        if more and not self.is_served:
            self.received += more
            body, self.is_over = self.exchange.parse(self.received)
            self.is_served = bool(body)


def numbered(exchange: Exchange, number: int) -> Exchange:
    return exchange._replace(request=exchange.request.replace(NUMBER, b"%04d" % number))


def connect_all(nodes: Sequence[Node], exchange: Exchange, count: int, stack: ExitStack) -> list[Reader]:
    """Connects all clients first, so that their requests arrive together."""
    readers = []
    has_number = NUMBER in exchange.request
    for number in range(count):
        # A node without room refuses connections.
        with suppress(OSError):
            connection = stack.enter_context(connect_to(nodes[number % len(nodes)].address, 10))
            # A reset leaves no port in TIME_WAIT.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.sendall(exchange.greeting)
            connection.setblocking(False)
            readers.append(Reader(connection, numbered(exchange, number) if has_number else exchange, number // len(nodes) % 2 == 1))
    end = time.monotonic() + START_SECONDS
    while exchange.greeting and (silent := [it for it in readers if not it.received and not it.is_over]) and time.monotonic() < end:
        time.sleep(STEP_SECONDS / 5)
        for reader in silent:
            reader.read()
    return readers


def make_at_once(cluster: Cluster, call: Call, nodes: Sequence[Node], count: int, seconds: float) -> str:
    """The clients call these nodes. Afterwards, a lone client must get the largest answer from the same request."""
    partner_megabytes = 0

    def run_partner(end: threading.Event) -> None:
        nonlocal partner_megabytes
        for _ in call.partner(cluster, end) if call.partner else ():
            partner_megabytes += 1

    def read_until(condition: Callable[[], bool], seconds_max: float) -> None:
        end = time.monotonic() + seconds_max
        while not condition() and time.monotonic() < end:
            for reader in readers:
                reader.send()
                reader.read()
            time.sleep(STEP_SECONDS)
            check()

    def check() -> None:
        for node in cluster.nodes:
            node.check()
        for light in lights:
            light.check()

    if call.prepare:
        call.prepare(cluster, count)
    with ExitStack() as stack:
        lights = [stack.enter_context(light_client(node)) for node in cluster.nodes]
        stack.enter_context(beside(run_partner))
        cluster.wait_for("the call's partner is ready", lambda: not call.partner or partner_megabytes)
        with ExitStack() as connections:
            readers = connect_all(nodes, call.exchange, count, connections)
            read_until(lambda: not any(reader.is_waiting() for reader in readers), START_SECONDS)
            goal = partner_megabytes + PARTNER_MEGABYTES
            read_until(lambda: False, seconds / 2 if call.least_bytes >= SMALL_BYTES else 0)
            read_until(lambda: not call.partner or partner_megabytes >= goal, PARTNER_SECONDS)
            # The crowd stays until the light clients have pushed beside it, because its end would free a node that is stuck.
            # The first of these pushes may have begun earlier.
            goals = {light: light.pushes + 2 for light in lights}
            read_until(lambda: all(light.pushes >= pushes for light, pushes in goals.items()), math.inf)
        size = make_alone(cluster, call, nodes[0])
        check()
        wait = max(light.longest_wait() for light in lights)
    return f"{size} bytes, {sum(reader.is_served for reader in readers)} of {count} served, a light client waits {wait:.1f} s"


def make_alone(cluster: Cluster, call: Call, node: Node) -> int:
    """Returns the size of the answer, as far as the client has read it."""
    received = b""

    def is_answered() -> bool:
        nonlocal received
        if call.prepare:
            call.prepare(cluster, 1)
        received = ask(node.address, numbered(call.exchange, 0), call.least_bytes)
        body = call.exchange.parse(received).body
        return len(body) >= call.least_bytes and call.has in body

    cluster.wait_for(f"a lone client gets {call.least_bytes} bytes", is_answered, 30,
                     lambda: f"(the last answer has {len(received)} bytes, and ends with {received[-300:]!r})")
    return len(call.exchange.parse(received).body)


def first_response(cluster: Cluster, path: str, message: bytes) -> bytes:
    """Only for responses that arrive in one piece."""
    exchange = framings.grpc(path, message)
    body = b""

    def is_answered() -> bool:
        nonlocal body
        body = exchange.parse(ask(cluster.clients[0], exchange)).body
        return len(body) >= 5 + int.from_bytes(body[1:5], "big")

    cluster.wait_for(f"{path} answers", is_answered)
    return body[5:5 + int.from_bytes(body[1:5], "big")]


def leader(cluster: Cluster) -> Node:
    """The node that leads the values and groups of the table."""
    topology = first_response(cluster, BROKER + "Topology", b"")
    index = next(values_of(topology, 5))[0] - 1
    return cluster.node(list(values_of(topology, 4, 1))[index].decode())


def reflected(cluster: Cluster) -> Iterator[str]:
    """The methods of the standard services, as the node's reflection describes them."""
    reflect = partial(first_response, cluster, calls.REFLECTION.format("v1"))
    for name in values_of(reflect(calls.text(7, "*")), 6, 1, 1):
        if name.startswith(b"grpc."):
            for service in values_of(reflect(calls.text(4, name.decode())), 4, 1, 6):
                yield from (f"{next(values_of(service, 1)).decode()}/{method.decode()}" for method in values_of(service, 2, 1))


class Table:
    """The calls for one cluster, whose history is full. Making it stores their data, and fails when a call has no row."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.calls = {call.name: call for call in calls.table(calls.stock(cluster))}
        missing = calls.unlisted(self.calls.values(), reflected(cluster))
        assert not missing, f"give these calls a row in checks/cluster/calls.py: {', '.join(missing)}"
        self.full_bytes = self.used_bytes()

    def used_bytes(self) -> list[int]:
        return [int(node.metric("broky_memory_used_bytes")) for node in self.cluster.nodes]

    def refill(self) -> None:
        """The history gives way to a crowd. The next crowd would then find a node with much room."""
        lack = max(full - used for full, used in zip(self.full_bytes, self.used_bytes()))
        if lack > 8 * MIB:
            push(self.cluster, "history", 16 << 10, lack * max(len(self.cluster.nodes), 3) // 3)


def read_at_once(cluster: Cluster, seconds: float) -> None:
    table = Table(cluster)
    for name in SHORT:
        try:
            table.refill()
            make_at_once(cluster, table.calls[name], cluster.nodes, CLIENTS, seconds)
        except AssertionError as error:
            raise AssertionError(f"{name}: {error}") from error
