"""Measures MQTT: rates against mosquitto and nats-server, the costs of connections and sessions, and the return after a death.

    scripts/bench/mqtt [--nats-server PROGRAM] [--only PART..]

Needs Debian's package mosquitto. Without --nats-server, three copies have no peer. Each figure comes from one short run against
fresh servers, and each node has one worker. Each publisher has its own topic, and messages have 128 bytes.
nats-server keeps MQTT messages in files, which it does not sync for each message. It has no setting to keep them in memory.
"""

from __future__ import annotations

import json
import resource
import socket
import subprocess
import sys
import time
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import NamedTuple

from checks.bench.brokers import Broker, is_at_rest, is_server_ready
from checks.bench.runs import say
from checks.bench.tables import show, table
from checks.mqtt.wire import CONNECT, DISCONNECT, SUBSCRIBE, dial, field, packet
from checks.nodes import Cluster, Server, need_tool, new_parser, port_of

# The same window as broky's, and no losses at a full queue.
MOSQUITTO_CONFIG = """
listener {port} 127.0.0.1
allow_anonymous true
max_inflight_messages 256
max_queued_messages 1000000
log_type error
"""
NATS_MQTT = 'mqtt {{ listen: "{address}", stream_replicas: 3 }}\n'
# Clients that wait for their CONNACK at the same time. Mosquitto's listener has a backlog of 100.
CONNECTING_MAX = 100
RETURNING_MAX = 500
PIPELINED = "--batch 8KiB"
SINGLE = "--mode one-in-flight"
# The packets are those of MQTT 3.1.1, because nats-server knows no other.
NEW_SESSION = b"\x20\x02\x00\x00"
SESSION_PRESENT = b"\x20\x02\x01\x00"
SUBSCRIPTION = packet(SUBSCRIBE, b"\x00\x01" + field("all") + b"\x01")
SUBSCRIBED = b"\x90\x03\x00\x01\x01"


class Rate(NamedTuple):
    per_second: float | None
    remarks: list[str]


def new_broker(kind: str, options: Namespace) -> Cluster:
    """Servers whose `clients` are addresses for MQTT."""
    if kind == "mosquitto":
        lone = Cluster("", size=0)
        lone.clients = [lone.free_address()]
        config = lone.folder / "mosquitto.conf"
        config.write_text(MOSQUITTO_CONFIG.format(port=port_of(lone.clients[0])))
        Server(lone, kind, [need_tool(kind), "-c", str(config)], lambda: is_server_ready(lone.clients[0], None))
        return lone
    if kind == "nats-server":
        broker = Broker("jetstream", options)
        broker.clients = [broker.free_address() for _ in broker.servers]
        for config, address in zip(sorted(broker.folder.glob("*/nats.conf")), broker.clients):
            config.write_text(config.read_text() + NATS_MQTT.format(address=address))
        # The first client creates the streams.
        broker.is_formed = lambda: all(map(accepts, broker.clients))
        return broker
    broker = Broker(kind, options)
    broker.add_flags("--connection-memory", "1GiB")
    broker.is_formed = lambda: is_at_rest(broker.nodes[0].report("/status")["cluster"], len(broker.nodes))
    return broker


def connect(client_id: str, *, is_clean: bool = False) -> bytes:
    return packet(CONNECT, field("MQTT") + bytes([4, is_clean << 1, 0xff, 0xff]) + field(client_id))


def read(client: socket.socket, count: int) -> bytes:
    """Returns fewer bytes only when the connection ends."""
    data = b""
    with suppress(ConnectionError):
        while len(data) < count and (more := client.recv(count - len(data))):
            data += more
    return data


def accepts(address: str) -> bool:
    try:
        with dial(address, connect(f"probe{time.monotonic_ns()}", is_clean=True)).socket as client:
            return read(client, len(NEW_SESSION)) == NEW_SESSION
    except OSError:
        return False


def measure_rate(kind: str, flags: str, options: Namespace) -> Rate:
    say(f"{kind}: {flags}")
    flags += f" --publishers {options.publishers} --keys {options.publishers} --key-per-publisher"
    flags += f" --seconds {options.seconds} --warmup 0.5 --json"
    with new_broker(kind, options) as broker:
        command = [options.binary, "bench", "--mqtt", ",".join(broker.clients), *flags.split()]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    if done.returncode:
        options.failed.append(kind)
        return Rate(None, [f"{kind} failed: {' '.join(done.stderr.split())}"])
    report = json.loads(done.stdout)
    return Rate(report["delivered_per_second"], [f"the generator limits {kind}"] if report["generator_is_limit"] else [])


def compare(kind: str, peer: str | None, loads: dict[str, str], options: Namespace) -> str:
    rows = []
    for name, flags in loads.items():
        own = measure_rate(kind, flags, options)
        other = measure_rate(peer, flags, options) if peer else Rate(None, [])
        ratio = f"{own.per_second / other.per_second:.2f}" if own.per_second and other.per_second else "-"
        rows.append((name, *(show("delivered", it.per_second) for it in (own, other)), ratio, "; ".join(own.remarks + other.remarks)))
    return table((f"deliveries from {options.publishers} publishers", kind, peer or "no peer", "ratio", "remarks"), rows)


def one_copy(options: Namespace) -> str:
    # With the default window, a million deliveries would remain after the measured time.
    shapes = {"1 subscriber, pipelined": PIPELINED, "1 subscriber, one in flight each": SINGLE,
              **{f"{n:,} subscribers": f"--subscribers {n} --batch 128 --window 16KiB" for n in options.subscribers}}
    loads = {f"QoS {qos}, {name}": f"--qos {qos} {flags}" for qos in (0, 1) for name, flags in shapes.items()}
    return compare("broky", "mosquitto", loads, options)


def three_copies(options: Namespace) -> str:
    shapes = {"pipelined": PIPELINED, "one in flight each": SINGLE}
    loads = {f"QoS 1, 1 persistent subscriber, {name}": f"--qos 1 --persistent {flags}" for name, flags in shapes.items()}
    return compare("broky-3", "nats-server" if options.nats_server else None, loads, options)


def open_all(stack: ExitStack, addresses: Sequence[str], hellos: Iterable[bytes], expected: bytes,
             waiting_max: int = CONNECTING_MAX) -> list[socket.socket]:
    """Connects a client for each hello, until the stack ends. A refused client retries."""
    due = deque(hellos)
    waiting: deque[tuple[bytes, socket.socket]] = deque()
    clients = []
    deadline = time.monotonic() + 120
    while due or waiting:
        while due and len(waiting) < waiting_max:
            hello = due.popleft()
            waiting.append((hello, stack.enter_context(dial(addresses[len(due) % len(addresses)], hello).socket)))
        hello, client = waiting.popleft()
        if (answer := read(client, len(expected))) == expected:
            clients.append(client)
            continue
        is_accepted = answer.startswith((NEW_SESSION, SESSION_PRESENT))
        assert not is_accepted and time.monotonic() < deadline, f"{hello!r} gets {answer!r} instead of {expected!r}"
        client.close()
        due.append(hello)
    return clients


def memory(options: Namespace) -> str:
    """The growth of a fresh server, divided by its connections. They have clean sessions without filters."""
    counts = (options.sessions // 10, options.sessions)
    rows = []
    for kind in ("broky", "mosquitto"):
        sizes = []
        with ExitStack() as stack, new_broker(kind, options) as broker:
            for numbers in (range(-1, 0), range(counts[0]), range(*counts)):
                open_all(stack, broker.clients, (connect(f"idle{n}", is_clean=True) for n in numbers), NEW_SESSION)
                time.sleep(1)
                sizes.append(broker.servers[0].memory_bytes() / 1024)
        each = [(size - sizes[0]) / count for size, count in zip(sizes[1:], counts)]
        rows.append((kind, *(f"{size:.2f} KiB" for size in (*each, (sizes[2] - sizes[1]) / (counts[1] - counts[0])))))
    return table(("resident memory per idle connection", *(f"at {count:,}" for count in counts), "between the two"), rows)


def subscription(*filters: str) -> tuple[bytes, bytes]:
    """A SUBSCRIBE with QoS 1, and the SUBACK that grants it."""
    return (packet(SUBSCRIBE, b"\x00\x01" + b"".join(field(each) + b"\x01" for each in filters)),
            packet(SUBSCRIBED[0], b"\x00\x01" + b"\x01" * len(filters)))


def arrival(options: Namespace) -> str:
    """Devices connect, and each subscribes to a topic of its own."""
    count = options.sessions // 2
    rows = []
    for name, is_clean in (("clean", True), ("persistent", False)):
        seconds = []
        for kind in ("broky", "mosquitto"):
            hellos = [connect(f"device{n}", is_clean=is_clean) + subscription(f"device/{n}/command")[0] for n in range(count)]
            with ExitStack() as stack, new_broker(kind, options) as broker:
                before = broker.servers[0].cpu_seconds()
                open_all(stack, broker.clients, hellos, NEW_SESSION + SUBSCRIBED)
                seconds.append(broker.servers[0].cpu_seconds() - before)
        rows.append((name, *(f"{each:.2f} s" for each in seconds), f"{seconds[0] / seconds[1]:.1f}" if seconds[1] else "-"))
    return table((f"CPU for {count:,} devices", "broky", "mosquitto", "ratio"), rows)


def capacity(options: Namespace) -> str:
    """Sessions with ten filters go offline, until the node refuses one."""
    sessions_max: int = 10 * options.sessions

    def fill(address: str, template: str) -> int:
        for number in range(sessions_max):
            request, granted = subscription(*(template.format(device=number, room=room) for room in range(10)))
            with dial(address, connect(f"device{number}") + request).socket as client:
                if read(client, len(NEW_SESSION + granted)) != NEW_SESSION + granted:
                    return number
                client.sendall(packet(DISCONNECT))
        return sessions_max

    rows = []
    for template in ("home/room/{room}/state", "device/{device}/{room}"):
        with new_broker("broky", options) as broker:
            rows.append((template, f"{fill(broker.clients[0], template):,}"))
    return table(("ten filters", f"offline sessions in {options.memory}"), rows)


def death(options: Namespace) -> str:
    """All clients use the node that dies. Each must find its session at another node, and then get a message."""
    hellos = [connect(f"device{n}") for n in range(options.sessions)]
    with ExitStack() as stack, new_broker("broky-3", options) as cluster:
        victim = cluster.nodes[0]
        with ExitStack() as old:
            open_all(old, [victim.address], (hello + SUBSCRIPTION for hello in hellos), NEW_SESSION + SUBSCRIBED, RETURNING_MAX)
            cluster.wait_until_may_stop(victim)
            begun = time.monotonic()
            victim.kill()
        cluster.clients.remove(victim.address)
        clients = open_all(stack, cluster.clients, hellos, SESSION_PRESENT, RETURNING_MAX)
        back = time.monotonic() - begun
        cluster.push(b"back", "all", "--chunk", "whole")
        # A PUBLISH with this topic has 9 bytes before its payload.
        assert all(read(client, 13).endswith(b"back") for client in clients), "a session has not got the message"
        served = time.monotonic() - begun
    return table(("after a node's death", "all are back", "all have a new message"),
                 [(f"{options.sessions:,} persistent sessions", f"{back:.2f} s", f"{served:.2f} s")])


def main() -> None:
    parts = {"one-copy": one_copy, "three-copies": three_copies, "memory": memory, "arrival": arrival, "capacity": capacity,
             "death": death}
    parser = new_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--nats-server", type=need_tool)
    parser.add_argument("--seconds", type=float, default=2, help="of each rate")
    parser.add_argument("--publishers", type=int, default=100)
    parser.add_argument("--subscribers", type=int, nargs="+", default=[1000], help="besides the single one")
    parser.add_argument("--sessions", type=int, default=10_000, help="for memory and death; half for arrival; ten times at most for capacity")
    parser.add_argument("--memory", default="256MiB", help="of each node")
    options = parser.parse_args()
    options.broky = options.binary
    options.failed = []
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for name in options.only:
        print(parts[name](options), end="\n\n", flush=True)
    sys.exit(1 if options.failed else 0)
