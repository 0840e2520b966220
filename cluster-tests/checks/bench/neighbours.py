"""The heavy clients of scripts/bench/scenes.

Each class has a method for each scene that its broker can play. The method stores the data of the scene, and returns the
neighbour's `Work`. Each round of that work checks its own result, so an idle neighbour cannot improve a figure.

broky's neighbours are its own commands, or bare frames for many connections. The others send prepared bytes, and count a word
in the answers, because Python would be slower than the broker if it parsed them.
"""

from __future__ import annotations

import itertools
import json
import re
import shutil
import struct
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from datetime import datetime, timezone
from functools import partial
from subprocess import DEVNULL, PIPE
from typing import Any

from checks.bench.brokers import CLUSTER, SHAPE_MEMORY, Broker, is_at_rest
from checks.bench.replicated import Link, jetstream_answer, valkey_answer
from checks.nodes import get, wait_for

PAYLOAD = b"x" * 128
LARGE_PAYLOAD = b"x" * 1_000_000
ALARMS = 10  # among the values
BATCH_BYTES = 128 << 10  # a peer's neighbour sends about this much, and then waits for the answers
SUBSCRIPTIONS_PER_LINK = 250  # a connection to broky carries at most 256 calls
LEAD_SECONDS = 3  # from the first stored job or value until it is due or expires
TIMEOUT_SECONDS = 120
PROBE_STREAM = "BROKY_BENCH"
# See docs/internals/plain-framing.md. The offer has a window of 1 MiB.
PLAIN_OFFER = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000006 04 00 00000000 f0b1 00100000")
DATA, OPEN, HEAD, END, RESET = range(5)


@dataclass(frozen=True)
class Work:
    """The work beside the probe."""

    round: Callable[[], object] | None = None
    repeats: bool = True
    check: Callable[[], object] = lambda: None  # runs after the probe
    event: float | None = None  # the Unix time at which the broker begins the work by itself


class Neighbour:
    """The sizes of the scenes, and the scenes that need no protocol."""

    def __init__(self, broker: Broker, links: ExitStack, divisor: int) -> None:
        self.broker = broker
        self.links = links
        self.messages = 1_000_000 // divisor  # of a history, a replay or a backlog
        self.batch = 200_000 // divisor
        self.large_messages = 100 // divisor
        self.clients = 1000 // divisor
        self.jobs = 100_000 // divisor  # that come due; as many values expire
        self.values = 200_000 // divisor

    def none(self) -> Work:
        return Work()

    def keys(self, count: int) -> Iterator[bytes]:
        return (b"v.%d.%s" % (n, b"level" if n % (count // ALARMS) else b"alarm") for n in range(count))

    def open(self) -> Link:
        """A connection for the rest of the scene."""
        return self.links.enter_context(closing(Link(self.broker.clients[0], TIMEOUT_SECONDS)))

    @contextmanager
    def crowd(self, count: int, hello: bytes) -> Iterator[list[Link]]:
        """Connections that have sent their first bytes. None has waited for an answer."""
        with ExitStack() as stack:
            links = []
            for _ in range(count):
                links.append(stack.enter_context(closing(Link(self.broker.clients[0], TIMEOUT_SECONDS))))
                links[-1].socket.sendall(hello)
            yield links


class Subscriber(Neighbour, ABC):
    @abstractmethod
    def subscribe(self, connections: int, each: int) -> None:
        """Opens connections with so many subscriptions each, waits for all confirmations, and closes the connections."""

    def connections(self) -> Work:
        return Work(partial(self.subscribe, self.clients, 1))

    def subscriptions(self) -> Work:
        each = min(self.clients, SUBSCRIPTIONS_PER_LINK)
        return Work(partial(self.subscribe, self.clients // each, each))


def fill(broker: Broker) -> None:
    """Fills the memory of broky's nodes with small messages under 1,000 keys, as in a node that has run for a while."""
    while not all(node.metric("broky_log_evicted_messages_total") for node in broker.nodes):
        broker.bench(*broker.flags, "--warmup", "0", "--messages", "500000", "--size", "128", "--keys", "1000", "--stall", "30")


class Broky(Subscriber):
    def history(self) -> Work:
        self.store_history()
        return Work(partial(self.read, 1, "rare", "--from", "earliest", "--until-end"))

    def resume(self) -> Work:
        saved = self.broker.folder / "position"
        self.broker.push(b"first\n", "rare")
        self.read(1, "rare", "--from", "earliest", "--until-end", "--position", str(saved))
        self.store_history()
        return Work(lambda: self.read(1, "rare", "--until-end", "--position", shutil.copy(saved, f"{saved}.copy")))

    def replay(self) -> Work:
        self.store_history()
        return Work(partial(self.read, self.messages, "common", "--from", "earliest", "--until-end"))

    def store(self) -> Work:
        return Work(self.writer(self.values))

    def load(self) -> Work:
        self.writer(self.values)()
        return Work(partial(self.read, self.values, "v.*", "--from", "latest", "--until-end"))

    def alarms(self) -> Work:
        self.writer(self.values)()
        return Work(partial(self.read, ALARMS, "*.alarm", "--from", "latest", "--until-end"))

    def backlog(self) -> Work:
        self.broker.output("groups", "create", "jobs", "--queue", "--backlog-max", "340MiB", "--admin", self.broker.admins[0])
        return Work(self.feeder(b"1\n" * self.messages, "enqueue", "jobs", "--delay", "1h"), repeats=False,
                    check=lambda: expect("scheduled jobs", self.broker.group("jobs")["scheduled_messages"], self.messages))

    def queue(self) -> Work:
        self.broker.output("groups", "create", "jobs", "job", "--queue", "--backlog-max", "340MiB", "--admin", self.broker.admins[0])
        return Work(self.feeder((PAYLOAD + b"\n") * self.messages, "push", "job"), repeats=False,
                    check=lambda: expect("lost jobs", self.broker.group("jobs")["lost_messages"], 0))

    def backup(self) -> Work:
        def save() -> None:
            file = self.broker.folder / "backup"
            self.broker.output("backup", file)
            assert file.stat().st_size > self.values * len(PAYLOAD), "the backup lacks values"

        self.writer(self.values)()
        return Work(save)

    def due(self) -> Work:
        due = time.time() + LEAD_SECONDS
        self.feeder(b"1\n" * self.jobs, "enqueue", "jobs", "--create", "--due", datetime.fromtimestamp(due, timezone.utc).isoformat())()
        return Work(partial(self.read, self.jobs, "--group", "jobs", "--count", str(self.jobs)), repeats=False, event=due)

    def expiry(self) -> Work:
        write = self.writer(self.jobs, "--ttl", f"{LEAD_SECONDS}s")
        return expiring(write, partial(self.broker.nodes[0].metric, "broky_retained_bytes"))

    def scrape(self) -> Work:
        self.writer(self.values)()
        return Work(partial(self.broker.nodes[0].page, "/metrics"))

    def page(self) -> Work:
        self.writer(self.values)()
        return Work(partial(self.broker.nodes[0].page, "/overview"))

    def flood(self) -> Work:
        """The node must copy the quiet keys out of the flood's way."""
        return Work(self.feeder((b"x" * 1000 + b"\n") * (self.messages // 40), "push", "common"))

    def batches(self) -> Work:
        return Work(self.feeder((PAYLOAD + b"\n") * self.batch, "push", "common"))

    def large(self) -> Work:
        return Work(self.feeder((LARGE_PAYLOAD + b"\n") * self.large_messages, "push", "common"))

    def join(self) -> Work:
        def add() -> None:
            first = self.broker.nodes[0]
            node = self.broker.add_node("--memory", SHAPE_MEMORY, "--workers", first.flags[first.flags.index("--workers") + 1])
            wait_for("the join ends", lambda: node.is_ready() and is_at_rest(node.report("/status")["cluster"], CLUSTER + 1),
                     TIMEOUT_SECONDS, 0.5)

        self.feeder(self.keyed(self.batch), "push", "--keyed")()
        return Work(add, repeats=False)

    def probe_leader(self) -> int | None:
        """The index of the node that leads the probe's first key. None until the probe sends."""
        node = self.broker.nodes[0]
        return index_of(node.report("/explain?key=b.0000")["leader"]) if node.metric("broky_push_messages_total") else None

    def store_history(self) -> None:
        self.feeder((PAYLOAD + b"\n") * self.messages, "push", "common")()
        self.broker.push(b"last\n", "rare")

    def keyed(self, count: int) -> bytes:
        return b"".join(b"%s\t%s\n" % (key, PAYLOAD) for key in self.keys(count))

    def writer(self, count: int, *flags: str) -> Callable[[], None]:
        return self.feeder(self.keyed(count), "push", "--keyed", "--retain", *flags)

    def feeder(self, data: bytes, *command: str) -> Callable[[], None]:
        """A round that gives the data to a command. The exit code tells whether all of it is committed."""
        def feed() -> None:
            process = self.broker.run(*command, "--quiet", stdin=PIPE, stdout=DEVNULL)
            assert process.stdin
            with process.stdin:
                process.stdin.write(data)  # `communicate` would write 4 KiB at a time
            expect(f"the exit code of {command}", process.wait(TIMEOUT_SECONDS), 0)

        return feed

    def read(self, count: int, *arguments: str) -> None:
        reader = self.broker.run("sub", *arguments, "--quiet", "--format", "%k\\n", stdout=PIPE, stderr=PIPE)
        output, said = reader.communicate(timeout=180)
        # On a full node, a resume also reports the evicted messages of other keys, and then ends with 1.
        assert reader.returncode == 0 or b"the output is incomplete" in said, f"sub {arguments}: {said.decode()}"
        expect(f"the messages of sub {arguments}", output.count(b"\n"), count)

    def subscribe(self, connections: int, each: int) -> None:
        with self.crowd(connections, PLAIN_OFFER) as links:
            for number, link in enumerate(links):
                assert link.file.read(9).startswith(b"broky"), "the node declines the plain framing"
                link.socket.sendall(b"".join(subscribe_frames(n + 1, b"own.%d.%d" % (number, n)) for n in range(each)))
            for link in links:
                confirmed: set[int] = set()
                while len(confirmed) < each:
                    head, stream = struct.unpack(">II", link.file.read(8))
                    payload = link.file.read(head & 0xFFFFFF)
                    assert head >> 24 not in (END, RESET), f"a subscription has ended: {payload!r}"
                    if head >> 24 == DATA:
                        confirmed.add(stream)


class Nats(Subscriber):
    HELLO = b'CONNECT {"verbose":false}\r\n'

    def scrape(self) -> Work:
        return Work(lambda: expect("/varz answers", bool(get(self.broker.admins[0], "/varz")), True))

    def batches(self) -> Work:
        return Work(self.pusher([b"common"] * self.batch, PAYLOAD))

    def large(self) -> Work:
        return Work(self.pusher([b"common"] * self.large_messages, LARGE_PAYLOAD))

    def pusher(self, keys: Sequence[bytes], payload: bytes) -> Callable[[], None]:
        data = b"".join(b"PUB %s %d\r\n%s\r\n" % (key, len(payload), payload) for key in keys)
        return sender(self.open(), [self.HELLO + data + b"PING\r\n"], b"PONG")

    def subscribe(self, connections: int, each: int) -> None:
        with self.crowd(connections, self.HELLO) as links:
            for number, link in enumerate(links):
                link.send(*(f"SUB own.{number}.{n} {n}" for n in range(each)), "PING")
            for link in links:
                receive(link, b"PONG", 1)


class JetStream(Nats):
    """The neighbour has a stream of its own. Its values are a stream that keeps one message per subject, as a key-value store is."""

    def history(self) -> Work:
        self.store_history()
        return Work(partial(self.read, 2, "rare"))

    def resume(self) -> Work:
        self.store_history()
        return Work(partial(self.read, 1, "rare", deliver_policy="by_start_sequence", opt_start_seq=2))

    def replay(self) -> Work:
        self.store_history()
        return Work(partial(self.read, self.messages, "common"))

    def store(self) -> Work:
        return Work(self.writer(self.values))

    def load(self) -> Work:
        self.writer(self.values)()
        return Work(partial(self.read, self.values, "v.>"))

    def alarms(self) -> Work:
        self.writer(self.values)()
        return Work(partial(self.read, ALARMS, "v.*.alarm"))

    def backlog(self) -> Work:
        push = self.pusher([b"common"] * self.messages, b"1", retention="workqueue")
        self.call("CONSUMER.DURABLE.CREATE.N.jobs", stream_name="N", config={"durable_name": "jobs", "ack_policy": "explicit"})
        return Work(push, repeats=False, check=lambda: expect("jobs", self.stored(), self.messages))

    def expiry(self) -> Work:
        return expiring(self.writer(self.jobs, max_age=LEAD_SECONDS * 10**9), self.stored)

    def join(self) -> Work:
        """A new server gets no data by itself. So the stream gets a further replica, on a server that runs."""
        def is_copied() -> bool:
            return sum(map(self.stored_at, self.broker.admins)) == 2 * self.batch

        def add() -> None:
            self.call("STREAM.UPDATE.N", **self.call("STREAM.INFO.N")["config"] | {"num_replicas": 2})
            wait_for("the replica has all messages", is_copied, TIMEOUT_SECONDS, 0.5)

        self.pusher([b"common"] * self.batch, PAYLOAD)()
        return Work(add, repeats=False)

    def probe_leader(self) -> int | None:
        """The index of the server that leads the probe's stream. None until the probe sends."""
        if not self.stored_at(self.broker.admins[0], PROBE_STREAM):
            return None
        return index_of(self.call(f"STREAM.INFO.{PROBE_STREAM}")["cluster"]["leader"])

    def store_history(self) -> None:
        self.pusher([b"rare", *[b"common"] * self.messages, b"rare"], PAYLOAD)()

    def writer(self, count: int, **settings: object) -> Callable[[], None]:
        return self.pusher(list(self.keys(count)), PAYLOAD, max_msgs_per_subject=1, **settings)

    def pusher(self, keys: Sequence[bytes], payload: bytes, **settings: object) -> Callable[[], None]:
        """Creates the stream. Only the last message of each batch asks for an answer."""
        self.call("STREAM.CREATE.N", name="N", subjects=["common", "rare", "v.>"], storage="memory", max_bytes=1 << 30, **settings)
        link = self.greet(self.open())
        size = max(1, BATCH_BYTES // (len(payload) + len(PAYLOAD)))
        tail = b" %d\r\n%s\r\n" % (len(payload), payload)
        batches = [b"PUB %s %s%s" % ((tail + b"PUB ").join(keys[first:first + size]), link.inbox.encode(), tail)
                   for first in range(0, len(keys), size)]
        rounds = itertools.count(1)

        def push() -> None:
            for batch in batches:
                link.socket.sendall(batch)
                answer = jetstream_answer(link)
            expect(f"the sequence in {answer}", answer.get("seq"), next(rounds) * len(keys))

        return push

    def read(self, count: int, pattern: str, **start: object) -> None:
        settings = {"durable_name": "reader", "filter_subject": pattern, "ack_policy": "none", "mem_storage": True, **start}
        consumer = self.call("CONSUMER.DURABLE.CREATE.N.reader", stream_name="N", config=settings)
        expect(f"the messages of {pattern}", consumer["num_pending"], count)
        with self.crowd(1, b"") as [link]:
            self.greet(link)
            for first in range(0, count, 10_000):
                batch = str(min(10_000, count - first))
                link.send(f"PUB $JS.API.CONSUMER.MSG.NEXT.N.reader {link.inbox} {len(batch)}", batch)
                receive(link, b"x\r\n", int(batch))
        self.call("CONSUMER.DELETE.N.reader")

    def stored(self) -> int:
        return self.stored_at(self.broker.admins[0])

    def stored_at(self, admin: str, name: str = "N") -> int:
        accounts = json.loads(get(admin, "/jsz?streams=true", TIMEOUT_SECONDS) or "").get("account_details", [])
        streams = [stream for account in accounts for stream in account.get("stream_detail", [])]
        return sum(stream["state"]["messages"] for stream in streams if stream["name"] == name)

    def call(self, verb: str, **request: object) -> Any:
        body = json.dumps(request) if request else ""
        with self.crowd(1, b"") as [link]:
            self.greet(link).send(f"PUB $JS.API.{verb} {link.inbox} {len(body)}", body)
            answer = jetstream_answer(link)
        assert "error" not in answer, f"{verb}: {answer}"
        return answer

    def greet(self, link: Link) -> Link:
        link.socket.sendall(self.HELLO + f"SUB {link.inbox} 1\r\n".encode())
        return link


class Valkey(Subscriber):
    """Values are keys, the history is a stream, and the backlog is a sorted set. Long reads go in pages, as Valkey advises."""

    PAGE = 1000

    def replay(self) -> Work:
        def read() -> None:
            for first in range(1, self.messages, self.PAGE):
                link.send(f"XRANGE log {first} + COUNT {self.PAGE}")
                receive(link, b"x\r\n", self.PAGE)

        link = self.open()
        sender(link, [resp(b"XADD", b"log", b"%d" % (n + 1), b"p", PAYLOAD) for n in range(self.messages)], b"-0\r\n")()
        return Work(read)

    def store(self) -> Work:
        return Work(self.writer(self.values))

    def load(self) -> Work:
        def read() -> None:
            for page in pages:
                link.socket.sendall(page)
                receive(link, b"x\r\n", self.PAGE)

        self.writer(self.values)()
        link = self.open()
        keys = list(self.keys(self.values))
        pages = [resp(b"MGET", *keys[first:first + self.PAGE]) for first in range(0, len(keys), self.PAGE)]
        return Work(read)

    def alarms(self) -> Work:
        def scan() -> None:
            cursor = ""
            found = set()
            while cursor != "0":
                link.send(f"SCAN {cursor or 0} MATCH *.alarm COUNT {self.PAGE}")
                cursor, keys = valkey_answer(link)
                found.update(keys)
            expect("alarms", len(found), ALARMS)

        self.writer(self.values)()
        link = self.open()
        return Work(scan)

    def backlog(self) -> Work:
        commands = [b"ZADD jobs %d %d\r\n" % (n, n) for n in range(self.messages)]
        return Work(sender(self.open(), commands, b":1\r\n"), repeats=False)

    def backup(self) -> Work:
        def save() -> None:
            start()
            wait_for("the backup ends", lambda: "rdb_bgsave_in_progress:0" in self.info("persistence"))
            assert "rdb_last_bgsave_status:ok" in self.info("persistence"), "the backup has failed"

        self.writer(self.values)()
        start = sender(self.open(), [resp(b"BGSAVE")], b"started\r\n")
        return Work(save)

    def expiry(self) -> Work:
        write = self.writer(self.jobs, b"EX", b"%d" % LEAD_SECONDS)
        return expiring(write, lambda: sum(map(int, re.findall(r":keys=(\d+)", self.info("keyspace")))))

    def scrape(self) -> Work:
        self.writer(self.values)()
        return Work(partial(self.info, "all"))

    def batches(self) -> Work:
        return Work(sender(self.open(), [resp(b"PUBLISH", b"common", PAYLOAD)] * self.batch, b":0\r\n"))

    def large(self) -> Work:
        return Work(sender(self.open(), [resp(b"PUBLISH", b"common", LARGE_PAYLOAD)] * self.large_messages, b":0\r\n"))

    def writer(self, count: int, *options: bytes) -> Callable[[], None]:
        return sender(self.open(), [resp(b"SET", key, PAYLOAD, *options) for key in self.keys(count)], b"+OK\r\n")

    def info(self, section: str) -> str:
        with self.crowd(1, resp(b"INFO", section.encode())) as [link]:
            return str(valkey_answer(link))

    def subscribe(self, connections: int, each: int) -> None:
        with self.crowd(connections, b"") as links:
            for number, link in enumerate(links):
                link.send(*(f"SUBSCRIBE own.{number}.{n}" for n in range(each)))
            for link in links:
                receive(link, b"\nsubscribe\r", each)


def expiring(write: Callable[[], None], size: Callable[[], float]) -> Work:
    """Writes values with a time to live. The broker must free most of them while the probe runs."""
    def check() -> None:
        assert size() < before / 2, f"the expired values are not freed: the size went from {before} to {size()}"

    event = time.time() + LEAD_SECONDS
    write()
    before = size()
    return Work(check=check, event=event)


def sender(link: Link, commands: Sequence[bytes], word: bytes) -> Callable[[], None]:
    """A round that sends the commands in batches. The answer to each must have this word."""
    def send() -> None:
        for data, count in batches:
            link.socket.sendall(data)
            receive(link, word, count)

    size = max(1, BATCH_BYTES // max(len(commands[0]), len(PAYLOAD)))
    parts = (commands[first:first + size] for first in range(0, len(commands), size))
    batches = [(b"".join(part), len(part)) for part in parts]
    return send


def receive(link: Link, word: bytes, count: int) -> None:
    """Reads until the word has arrived so many times."""
    rest = b""
    while count > 0:
        data = link.socket.recv(BATCH_BYTES)
        assert data and b"-ERR" not in data, f"{count} answers with {word!r} are missing: {data[-200:]!r}"
        data = rest + data
        count -= data.count(word)
        rest = data[1 - len(word):]


def resp(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%s\r\n" % (len(word), word) for word in words])


def subscribe_frames(stream: int, pattern: bytes) -> bytes:
    """A call with `SubscribeRequest { open: { patterns: [pattern] } }`, for a pattern of less than 126 bytes."""
    request = bytes([0x0A, len(pattern) + 2, 0x0A, len(pattern)]) + pattern
    frames = {OPEN: b"/broky.v1.Broker/Subscribe\ncontent-type:application/grpc", DATA: struct.pack(">xI", len(request)) + request}
    return b"".join(struct.pack(">II", kind << 24 | len(payload), stream) + payload for kind, payload in frames.items())


def index_of(server: str) -> int:
    return int(server.removeprefix("n")) - 1


def expect(what: str, found: object, wanted: object) -> None:
    assert found == wanted, f"{what}: {found} instead of {wanted}"
