"""Checks that each mode of `broky bench` does what it says, by the brokers' own counts, and that it names bad peers."""

from __future__ import annotations

import json
import re
import socket
import subprocess
import threading
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

from checks.bench.brokers import Broker, need_tool, need_valkey
from checks.bench.runs import Report
from checks.bench.single import clients
from checks.nodes import get, new_parser, port_of, run_part

CLIENTS = 16
RATE = 1000
CHANCE = 0.3  # send times are random: this share is four standard deviations of the 200 messages of a run
SINGLE = clients(CLIENTS)
REQUESTS = clients(CLIENTS, "request")
STEADY = f"--mode open-loop --pacing sleep --rate {RATE} --publishers {CLIENTS} --keys 100"
MODES = (SINGLE, STEADY, "--mode throughput --window 64KiB")
PEERS = ("--server", "--nats", "--jetstream", "--valkey", "--copier")


def bench(tools: Namespace, flags: str) -> subprocess.CompletedProcess[str]:
    command = [tools.broky, "bench", "--json", "--seconds", "0.2", "--warmup", "0", *flags.split()]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)


def measure(tools: Namespace, broker: Broker, flags: str) -> Report:
    begun = time.monotonic()
    done = bench(tools, " ".join([*broker.flags, flags]))
    assert done.returncode == 0, f"{flags}: {done.stderr}"
    report: Report = json.loads(done.stdout)
    assert report["sent"] > 0 and report["lost"] == 0, report
    if STEADY in flags:
        assert report["sent"] <= (1 + CHANCE) * RATE * (time.monotonic() - begun), report
        assert report["published_per_second"] >= (1 - CHANCE) * RATE or report["warning"], report
    return report


def messages(tools: Namespace, broker: Broker, flags: str) -> int:
    """Runs a mode, and returns the number of messages that the broker must have seen."""
    return int(measure(tools, broker, flags)["sent"]) * (2 if flags == REQUESTS else 1)


def expect(broker: Broker, what: str, count: Callable[[], float], wanted: float) -> None:
    """Brokers publish their counts with a delay."""
    with suppress(AssertionError):
        broker.wait_for(what, lambda: count() == wanted, 5)
    assert count() == wanted, f"{what}: the broker counts {count()}, and the benchmark {wanted}"


def broky_counts(tools: Namespace) -> str:
    with Broker("broky-1x4", tools) as broker:
        node = broker.nodes[0]
        total = 0
        for flags in (*MODES, REQUESTS):
            total += messages(tools, broker, flags)
            for name in ("broky_push_messages_total", "broky_delivery_messages_total"):
                expect(broker, f"{flags}: {name}", partial(node.metric, name), total)
            if flags == SINGLE:
                assert node.metric("broky_connections_accepted_total") > CLIENTS
                requests = 8 * node.metric("broky_push_seconds_count")  # the node times one request in eight
                assert abs(requests - total) <= 8 * CLIENTS, f"{total} messages in {requests} requests"
        warning = measure(tools, broker, "--mode open-loop --rate 1000000000")["warning"]
        assert "--rate was not reached, because" in warning, warning
    return f"{total} messages; {warning}"


def nats_counts(tools: Namespace) -> str:
    with Broker("nats-1x8", tools) as broker:
        def count(path: str, name: str) -> int:
            return int(json.loads(get(broker.admins[0], path) or "{}")[name])

        def publishers() -> int:
            closed = json.loads(get(broker.admins[0], "/connz?state=closed") or "{}")["connections"]
            return sum(each["in_msgs"] > 0 for each in closed)

        total = 0
        for flags in (*MODES, REQUESTS):
            total += messages(tools, broker, flags)
            for name in ("in_msgs", "out_msgs"):
                expect(broker, f"{flags}: {name}", partial(count, "/varz", name), total)
            if flags == SINGLE:
                expect(broker, "connections that publish", publishers, CLIENTS)
        assert "without JetStream" in bench(tools, f"--jetstream {broker.clients[0]}").stderr
    return f"{total} messages"


def jetstream_counts(tools: Namespace) -> str:
    with Broker("jetstream-3x8", tools) as broker:
        def count(name: str) -> int:
            return sum(json.loads(get(admin, "/jsz") or "{}")[name] for admin in broker.admins)

        for flags in (*MODES, f"{SINGLE} --members 2"):
            expect(broker, flags, partial(count, "messages"), 3 * messages(tools, broker, flags))
        expect(broker, "consumers that stay", partial(count, "consumers"), 0)
    return "three copies of each message"


def valkey_counts(tools: Namespace) -> str:
    with Broker("valkey", tools) as broker:
        sent = {command: sum(messages(tools, broker, flags + more) for flags in MODES)
                for command, more in (("publish", ""), ("xadd", " --stream"))}
        with socket.create_connection(("127.0.0.1", port_of(broker.clients[0])), timeout=5) as connection:
            connection.sendall(b"INFO commandstats keyspace\r\nQUIT\r\n")
            info = connection.makefile().read()
        assert {name: int(calls) for name, calls in re.findall(r"cmdstat_(publish|xadd):calls=(\d+)", info)} == sent, info
        assert "db0:" not in info, "a stream stays"
    return str(sent)


def copier_loses_nothing(tools: Namespace) -> str:
    with Broker("copier", tools) as broker:
        return f"{sum(messages(tools, broker, flags + ' --subscribers 3 --threads 2') for flags in MODES)} messages"


@contextmanager
def mock(talk: Callable[[socket.socket], object]) -> Iterator[str]:
    """The address of a server that talks to each client, and then only listens."""
    def serve(connection: socket.socket) -> None:
        with connection, suppress(OSError):
            talk(connection)
            while connection.recv(4096):
                pass

    def accept() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def publishers_are_independent(tools: Namespace) -> str:
    """The mock greets like NATS 2.14, and delivers only the first 100 messages of one key."""
    subscribers: list[socket.socket] = []
    counts: dict[socket.socket, int] = {}

    def talk(connection: socket.socket) -> None:
        connection.sendall(b"INFO {}\r\n")
        lines = connection.makefile("rb")
        for verb, *words in map(bytes.split, lines):
            if verb == b"PING":
                connection.sendall(b"PONG\r\nINFO {}\r\n")
            elif verb == b"SUB":
                subscribers.append(connection)
            elif verb == b"PUB":
                payload = lines.read(int(words[1]) + 2)
                counts[connection] = counts.get(connection, 0) + 1
                if words[0] == b"b.0003" and counts[connection] <= 100:
                    subscribers[0].sendall(b"MSG %s 0 %s\r\n%s" % (words[0], words[1], payload))

    with mock(talk) as address:
        done = bench(tools, f"--nats {address} {SINGLE} --stall 1.5")
    assert done.returncode != 0 and "delivered" in done.stderr, done.stderr
    assert sorted(counts.values()) == [1] * (CLIENTS - 1) + [101], counts.values()
    return "a publisher waits for its own message, and for no other"


def bad_peers_are_named(tools: Namespace) -> str:
    with mock(lambda _: None) as silent, mock(lambda client: client.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")) as other:
        causes = {silent: "no answer", other: "another protocol"}
        cases = [(flag, address) for flag in PEERS for address in causes]
        with ThreadPoolExecutor(len(cases)) as pool:
            ends = list(pool.map(partial(bench, tools), map(" ".join, cases)))
    wrong = [f"{flag}: {done.stderr}" for (flag, address), done in zip(cases, ends)
             if done.returncode == 0 or address not in done.stderr or not re.search(causes[address], done.stderr)]
    assert not wrong, wrong
    return f"{len(cases)} cases"


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--nats-server", metavar="PATH", default="nats-server")
    parser.add_argument("--valkey-server", metavar="PATH")
    tools = parser.parse_args()
    tools.broky = tools.bench = tools.binary
    tools.nats_server = need_tool(tools.nats_server, "nats-server")
    tools.valkey_server = need_valkey(tools.valkey_server)
    parts = (bad_peers_are_named, broky_counts, nats_counts, jetstream_counts, valkey_counts, copier_loses_nothing,
             publishers_are_independent)
    with ThreadPoolExecutor(2) as pool:
        passed = list(pool.map(lambda part: run_part(part.__name__, partial(part, tools)), parts))
    return 0 if all(passed) else 1
