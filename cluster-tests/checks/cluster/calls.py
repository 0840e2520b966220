"""The table of all calls of the client port, each with its largest answer, and the data that these answers need.

`unlisted` compares the table with the .proto files and openapi.json. So a new call fails the check until it has a row here.
"""

from __future__ import annotations

import itertools
import json
import re
import struct
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from http.client import HTTPException
from typing import Any, NamedTuple

from checks.cluster import framings
from checks.cluster.framings import Exchange
from checks.cluster.worst_requests import BROKER, PATTERNS_MAX, PUBSUB, field, names
from checks.mqtt import wire
from checks.mqtt.wire import connect_packet, packet, publish_packet, subscribe_packet, varint
from checks.nodes import WITHOUT_PROXY, Cluster, request
from checks.script import ROOT

LARGE = 1_000_000
# The payloads are zeros, and JSON needs six bytes for each.
LARGE_JSON = 6 * LARGE
# So many headers with short names nearly fill a message.
HEADERS = 100_000
JOBS_MAX = 10_000
# The patterns of a group have at most this size.
WIDE_BYTES = 64 << 10
# Each client replaces this text in its request with its own number.
NUMBER = b"@@@@"
REFLECTION = "/grpc.reflection.{}.ServerReflection/ServerReflectionInfo"
# The packets that MQTT lets a client send. broky has no AUTH.
PACKETS = ("CONNECT", "PUBLISH", "PUBACK", "PUBREC", "PUBREL", "PUBCOMP", "SUBSCRIBE", "UNSUBSCRIBE", "PINGREQ", "DISCONNECT")
# These enums of broky.proto select what a method does, so each of their values is a call.
ACTIONS = {"JobsAction": "Consume", "GroupAction": "Consume", "CopiesPart": "Copies"}


class Call(NamedTuple):
    """A row of the table. Its answer must have `least_bytes`, and must contain `has`."""

    name: str  # the framing, the call, and after a comma the case
    exchange: Exchange
    least_bytes: int = 1
    has: bytes = b""
    prepare: Callable[[Cluster, int], None] | None = None  # runs before each use, and gets the number of clients
    # It runs during each use, and yields when it is ready, and after each MB that it has pushed.
    partner: Callable[[Cluster, threading.Event], Iterator[None]] | None = None


@cache
def first(stem: str, prefix: str = "") -> str:
    """A key in vbucket 0, whatever the number of vbuckets. So one node leads all subjects, and shard 0 has them."""
    candidates = (f"{stem}-{number}" for number in itertools.count())
    return next(name for name in candidates if zlib.crc32((prefix + name).encode()) < 1 << 17)


def first_group(stem: str) -> str:
    return first(stem, "!system/group/")


class Shape(NamedTuple):
    """A large message, which is the value of a key and the only job of a group."""

    name: str
    key: str
    group: str
    least_bytes: int


PAYLOAD = Shape("payload", first("payload"), first_group("payload"), LARGE)
# This message takes far more memory when it is decoded.
MANY_HEADERS = Shape("headers", first("headers"), first_group("headers"), 7 * HEADERS)
SHAPES = (PAYLOAD, MANY_HEADERS)
TINY = first_group("tiny")  # has a full page of empty jobs
LEASED = first_group("leased")  # its large jobs return after 20 ms, so that each worker gets one
WIDE = first_group("wide")  # has the largest definition
SPARE = first_group("spare")  # for calls that change jobs
FEED = first("feed")
SERVICE = first("service")


def succeed(cluster: Cluster, target: str, body: bytes = b"") -> bytes:
    """Repeats a POST until it succeeds, and returns its answer."""
    last = [(0, b"")]

    def is_done() -> bool:
        with suppress(OSError, HTTPException):
            last[0] = request(cluster.clients[0], "POST", target, body)
        return last[0][0] == 200

    cluster.wait_for(f"{target} succeeds", is_done, explain=lambda: f"{last[0]!r:.300}")
    return last[0][1]


def stock(cluster: Cluster) -> str:
    """Stores the data of all answers. Returns a stale receipt of `SPARE`."""
    for group in PAYLOAD.group, TINY:
        succeed(cluster, f"/v1/groups/{group}/create?queue")
    succeed(cluster, f"/v1/push/{PAYLOAD.key}?retain", bytes(LARGE))
    succeed(cluster, f"/v1/groups/{PAYLOAD.group}/enqueue?name=large", bytes(LARGE))
    cluster.create_group(MANY_HEADERS.group, MANY_HEADERS.key)
    headers = {name.decode(): "" for name in names(HEADERS)}
    succeed(cluster, "/v1/push", json.dumps({"key": MANY_HEADERS.key, "payload": "x", "retain": True, "headers": headers}).encode())
    succeed(cluster, "/v1/push", lines(TINY, JOBS_MAX))
    cluster.create_group(LEASED, LEASED, ack_deadline_ms="20")
    for _ in range(8):
        succeed(cluster, f"/v1/groups/{LEASED}/enqueue", bytes(LARGE))
    patterns = [name.ljust(WIDE_BYTES // PATTERNS_MAX, b"x") for name in names(PATTERNS_MAX)]
    creation = field(4, text(1, WIDE) + b"".join(field(2, it) for it in patterns) + number(5, enum("GroupAction")["CREATE"]))
    cluster.wait_for(f"{WIDE} is created", lambda: patterns[-1] in framings.ask(
        cluster.clients[0], framings.plain(BROKER + "Consume", creation, ends=False), WIDE_BYTES))
    cluster.create_group(SPARE, SPARE, ack_deadline_ms="86400000")
    succeed(cluster, f"/v1/groups/{SPARE}/enqueue")
    receipt = json.loads(succeed(cluster, f"/v1/groups/{SPARE}/take"))["jobs"][0]["receipt"]
    succeed(cluster, f"/v1/groups/{SPARE}/postpone?receipt={receipt}&delay_ms=0")
    # An acknowledgement is stale only while its job runs again.
    succeed(cluster, f"/v1/groups/{SPARE}/take")
    return str(receipt)


def lines(key: str, count: int, payload: str = "") -> bytes:
    return (json.dumps({"key": key, "payload": payload} if payload else {"key": key}, separators=(",", ":")) + "\n").encode() * count


def flood(cluster: Cluster, end: threading.Event) -> Iterator[None]:
    """Pushes up to 10 MB a second for the subscribers of `FEED`."""
    batch = lines(FEED, 1_000, "x" * 1_000)
    while not end.wait(0.1):
        with suppress(OSError, HTTPException):
            if request(cluster.clients[-1], "POST", "/v1/push", batch, 10)[0] == 200:
                yield


def respond(cluster: Cluster, end: threading.Event) -> Iterator[None]:
    """Gives each request to `SERVICE` the largest reply."""
    address = cluster.clients[-1]
    url = f"http://{address}/v1/subscribe?pattern={SERVICE}&heartbeat_ms=1000"
    while not end.wait(0.01):
        with suppress(OSError, HTTPException), WITHOUT_PROXY.open(url, timeout=5) as requests:
            yield
            while not end.is_set() and (line := requests.readline()).endswith(b"\n"):
                if headers := json.loads(line).get("headers"):
                    target = f"/v1/push/{headers['broky-reply-to']}?header=broky-correlation-id={headers['broky-correlation-id']}"
                    request(address, "POST", target, bytes(LARGE), 10)
                    yield


def add_history(cluster: Cluster, _: int) -> None:
    """Earlier calls may have evicted the messages of `FEED`."""
    for _ in range(3):
        succeed(cluster, f"/v1/push/{FEED}", bytes(LARGE))


def add_doomed(cluster: Cluster, _: int) -> None:
    succeed(cluster, "/v1/groups/doomed/create?queue")


def add_trail(cluster: Cluster, _: int) -> None:
    """A group remembers its enqueued jobs only after a list for a backup."""
    framings.ask(cluster.clients[0], framings.grpc(BROKER + "Consume", jobs(SPARE, "LIST", number(5, 1) + number(17, 1)), ends=False))
    succeed(cluster, f"/v1/groups/{SPARE}/enqueue?name=trail&replace", bytes(LARGE))


def add_sessions(cluster: Cluster, count: int) -> None:
    """Leaves a session for each client, with large messages in its queue."""
    def leave(client: int) -> wire.Client:
        hello = connect_packet(f"away-{client:04}", expiry=60) + subscribe_packet(first("away"))
        return wire.dial(cluster.clients[client % len(cluster.clients)], hello)

    missing = list(range(count))

    def are_all_left() -> bool:
        """The sessions can have messages from an earlier row, and a node that is short of memory closes their connections."""
        for number, client in [(number, leave(number)) for number in missing[:100]]:
            with client.socket, suppress(AssertionError, OSError):
                wire.equal(client.connack(), wire.Reason.SUCCESS, "the CONNACK")
                client.expect(wire.SUBACK)
                missing.remove(number)
        return not missing

    cluster.wait_for("the sessions exist", are_all_left, explain=lambda: f"({len(missing)} are missing)")
    for _ in range(2):
        succeed(cluster, f"/v1/push/{first('away')}", bytes(LARGE))


def table(receipt: str) -> list[Call]:
    return [*broker_calls(receipt.encode()), *pubsub_calls(receipt.encode()), *standard_calls(), *http_calls(receipt), *mqtt_calls()]


def number(field_number: int, value: int) -> bytes:
    return varint(field_number << 3) + varint(value)


def text(field_number: int, value: str) -> bytes:
    return field(field_number, value.encode())


@cache
def enum(name: str) -> dict[str, int]:
    """The values of an enum of broky.proto, without their common prefix."""
    body = (ROOT / "proto/broky/v1/broky.proto").read_text().split(f"enum {name} {{")[1].split("\n}")[0]
    return {value: int(code) for value, code in re.findall(r"^ *[A-Z]+_[A-Z]+_(\w+) = (\d+);", body, re.MULTILINE) if value != "UNSPECIFIED"}


def jobs(group: str, action: str, rest: bytes = b"") -> bytes:
    return field(5, text(1, group) + number(4, enum("JobsAction")[action]) + rest)


def broker_calls(receipt: bytes) -> Iterator[Call]:
    def rows(name: str, message: bytes, least_bytes: int = 1, **more: Any) -> Iterator[Call]:
        method = re.split("[ ,]", name)[0]
        for framing in framings.grpc, framings.plain:
            exchange = framing(BROKER + method, message, ends=method not in ("PushStream", "Subscribe", "Consume"))
            yield Call(f"{framing.__name__} Broker/{name}", exchange, least_bytes, **more)

    def change(action: str, group: str, least_bytes: int = 1, **more: Any) -> Iterator[Call]:
        return rows(f"Consume GroupAction.{action}", field(4, text(1, group) + number(5, enum("GroupAction")[action])), least_bytes, **more)

    def job_rows(action: str, case: str, group: str, rest: bytes, least_bytes: int = 1, **more: Any) -> Iterator[Call]:
        return rows(f"Consume JobsAction.{action}{case}", jobs(group, action, rest), least_bytes, **more)

    def copies(part: str, rest: bytes, least_bytes: int = 1, **more: Any) -> Iterator[Call]:
        return rows(f"Copies CopiesPart.{part}", number(2, enum("CopiesPart")[part]) + rest, least_bytes, **more)

    def join(group: str) -> bytes:
        return field(1, text(1, group) + b"\x29" + NUMBER + b"\1\0\0\0" + number(8, 100))

    page = number(5, JOBS_MAX)
    for shape, key, group, size in SHAPES:
        yield from rows(f"Value, {shape}", text(2, key), size)
        yield from rows(f"Subscribe, value with {shape}", field(1, text(1, key) + field(2, field(4, b""))), size)
        yield from job_rows("LIST", f", {shape}", group, page, size)
    yield from rows("Subscribe, history", field(1, text(1, FEED) + field(2, field(2, b""))), 3 * LARGE, prepare=add_history)
    yield from rows("Subscribe, flood", field(1, text(1, FEED)), 3 * LARGE, partner=flood)
    yield from job_rows("LIST", ", tiny jobs", TINY, page, 45 * JOBS_MAX)
    yield from job_rows("GET", "", PAYLOAD.group, text(19, "large"), LARGE)
    yield from job_rows("TAKE", "", LEASED, page + number(6, 20_000), LARGE)
    yield from job_rows("TRAIL", "", SPARE, page, LARGE, prepare=add_trail)
    yield from rows("Consume, member", join(LEASED), LARGE)
    yield from copies("VALUES", field(3, b"*"), LARGE)
    yield from copies("MESSAGES", text(3, FEED), LARGE, prepare=add_history)
    yield from copies("RECORDS", text(4, LEASED), LARGE)
    yield from copies("SUMMARY", b"", 1_000)
    yield from change("CREATE", WIDE, WIDE_BYTES)
    yield from change("UPDATE", WIDE, WIDE_BYTES)
    for seek in "SEEK_EARLIEST", "SEEK_LIVE", "SEEK_TIME":
        yield from change(seek, WIDE, WIDE_BYTES)
    yield from change("DELETE", "doomed", prepare=add_doomed)
    yield from rows("Consume, definition", join(WIDE), WIDE_BYTES)
    # Every other message is malformed, so each has an outcome of its own.
    mixed = (field(1, b"\0") + field(1, b"")) * 32_768 + number(5, 1)
    yield from rows("Push", mixed, LARGE)
    yield from rows("PushStream", mixed, LARGE)
    yield from job_rows("SETTLE", "", SPARE, field(7, field(1, receipt)) * JOBS_MAX, JOBS_MAX)
    yield from job_rows("ENQUEUE", "", SPARE, field(18, field(1, b"") + text(2, "same")) * 1_024, 10 * 1_024)
    yield from job_rows("CANCEL", "", SPARE, text(19, "same"))
    yield from job_rows("RETRY", "", TINY, number(8, 4))
    yield from job_rows("DELETE", "", TINY, number(8, 4))
    yield from job_rows("COUNT", "", TINY, b"")
    yield from rows("Topology", b"", 1_000)
    yield from rows("Heartbeats", b"")
    yield from rows("Upgraded", b"")
    yield from rows("Responders", text(1, "nobody"))


def pubsub_calls(receipt: bytes) -> Iterator[Call]:
    def row(name: str, message: bytes, least_bytes: int = 1, **more: Any) -> Call:
        return Call(f"grpc PubSub/{name}", framings.grpc(PUBSUB + name.split(",")[0], message), least_bytes, **more)

    for shape, key, group, size in SHAPES:
        yield row(f"Get, {shape}", text(1, key), size)
        yield row(f"Subscribe, value with {shape}", text(1, key) + number(2, 2), size)
    yield row("Subscribe, history", text(1, FEED) + number(2, 1), 3 * LARGE, prepare=add_history)
    yield row("Subscribe, flood", text(1, FEED), 3 * LARGE, partner=flood)
    yield row("Take", text(1, LEASED) + number(6, JOBS_MAX), LARGE)
    yield row("Settle", text(1, SPARE) + field(3, receipt) * JOBS_MAX + number(4, 2), len(receipt) * JOBS_MAX)
    yield row("Push", text(1, "k"))
    yield row("PushBatch", field(1, text(1, "k")) * 1_024)
    yield row("Enqueue", text(1, SPARE) + text(11, "yearly") + text(15, "0 0 1 1 *"))
    yield row("Cancel", text(1, SPARE) + text(2, "yearly"))
    yield row("Request", text(1, SERVICE), LARGE, partner=respond)


def standard_calls() -> Iterator[Call]:
    for method in "Check", "Watch":
        yield Call(f"grpc Health/{method}", framings.grpc(f"/grpc.health.v1.Health/{method}", b""))
    for version in "v1", "v1alpha":
        exchange = framings.grpc(REFLECTION.format(version), text(4, "broky.v1.Broker"), ends=False)
        yield Call(f"grpc ServerReflection/ServerReflectionInfo, {version}", exchange, 50_000)


def http_calls(receipt: str) -> Iterator[Call]:
    def rows(name: str, subject: str = "", query: str = "", least_bytes: int = 1, body: bytes = b"", accept: str = "*/*",
             may_fail: bool = False, **more: Any) -> Iterator[Call]:
        """The subject is the key or the group in the path."""
        method, path = name.split(",")[0].split()
        target = re.sub("{.*}", subject, path) + (query and f"?{query}")
        yield Call(f"http1 {name}", framings.http1(method, target, body, accept, may_fail), least_bytes, **more)
        # Only a body of lines exceeds the window.
        part = body if len(body) <= framings.REQUEST_BYTES_MAX else body[:body.rindex(b"\n", 0, framings.REQUEST_BYTES_MAX)]
        yield Call(f"http2 {name}", framings.http2(method, target, part, accept, may_fail), least_bytes, **more)

    groups = "/v1/groups/{group}"
    for shape, key, group, size in PAYLOAD._replace(least_bytes=LARGE_JSON), MANY_HEADERS:
        yield from rows(f"GET /v1/values/{{key}}, {shape}", key, "", LARGE if shape == "payload" else 1)
        yield from rows(f"GET /v1/values, {shape}", "", f"pattern={key}", size)
        yield from rows(f"GET /v1/subscribe, value with {shape}", "", f"pattern={key}&from=latest", size)
        yield from rows(f"GET {groups}/jobs, {shape}", group, f"max={JOBS_MAX}", size)
    yield from rows(f"GET {groups}/jobs, by name", PAYLOAD.group, "name=large", LARGE_JSON)
    yield from rows(f"GET {groups}/jobs, tiny jobs", TINY, f"max={JOBS_MAX}", 50 * JOBS_MAX)
    yield from rows("GET /v1/subscribe, history", "", f"pattern={FEED}&from=earliest", 3 * LARGE, prepare=add_history)
    yield from rows("GET /v1/subscribe, flood", "", f"pattern={FEED}", 3 * LARGE, partner=flood)
    yield from rows("GET /v1/subscribe, flood of events", "", f"pattern={FEED}", 3 * LARGE, accept="text/event-stream", has=b"\ndata:",
                    partner=flood)
    yield from rows(f"POST {groups}/take", LEASED, f"max={JOBS_MAX}", LARGE_JSON)
    yield from rows("POST /v1/request/{key}", SERVICE, "", LARGE, partner=respond)
    yield from rows("POST /v1/push", "", "", 3 * LARGE, lines("k", 65_536))
    yield from rows(f"POST {groups}/create", WIDE, "max_attempts=0&queue=false", WIDE_BYTES)
    yield from rows(f"POST {groups}/update", WIDE, "max_attempts=0", WIDE_BYTES)
    yield from rows(f"POST {groups}/join", WIDE, f"member={NUMBER.decode()}")
    # The answer is an error that repeats each stale receipt.
    for verb in "ack", "nack", "postpone", "dead-letter", "extend":
        yield from rows(f"POST {groups}/{verb}", SPARE, "", len(receipt) * JOBS_MAX, json.dumps([receipt] * JOBS_MAX).encode(),
                        may_fail=True)
    yield from rows(f"POST {groups}/leave", SPARE, f"member={NUMBER.decode()}")
    yield from rows(f"POST {groups}/enqueue", SPARE, "name=yearly&cron=0+0+1+1+*")
    # A job cannot be a value, so each is rejected with a reason.
    wide = json.dumps({"key": "k", "retain": True, "headers": dict.fromkeys("abcdefghijklmnop", "")}).encode() + b"\n"
    yield from rows(f"POST {groups}/enqueue-many", SPARE, "", 20_000, wide * 1_024, may_fail=True)
    yield from rows(f"POST {groups}/cancel", SPARE, "name=yearly")
    yield from rows(f"POST {groups}/jobs/retry", TINY, "state=dead")
    yield from rows(f"POST {groups}/jobs/delete", TINY, "state=dead")
    yield from rows(f"GET {groups}/counts", TINY)
    yield from rows(f"POST {groups}/delete", "doomed", prepare=add_doomed)
    yield from rows("POST /v1/push/{key}", "k")
    yield from rows("POST /v1/progress", body=b"[]")
    yield from rows("GET /v1/openapi.json", least_bytes=50_000)
    yield from rows("GET /v1/broky.js", least_bytes=50_000)


def mqtt_calls() -> Iterator[Call]:
    def rows(name: str, packets: bytes, least_bytes: int = 1, hello: bytes = connect_packet(), **more: Any) -> Iterator[Call]:
        for framing in framings.mqtt, framings.websocket:
            yield Call(f"{framing.__name__} {name}", framing(hello + packets), least_bytes, **more)

    for shape, key, group, size in SHAPES:
        yield from rows(f"SUBSCRIBE, value with {shape}", subscribe_packet(key), size)
    yield from rows("SUBSCRIBE, flood", subscribe_packet(FEED, qos=0), 3 * LARGE, partner=flood)
    yield from rows("SUBSCRIBE, flood without acknowledgements", subscribe_packet(FEED), wire.WINDOW * 1_000, partner=flood)
    yield from rows("SUBSCRIBE, shared flood", subscribe_packet(f"$share/workers/{FEED}"), 10_000, partner=flood)
    yield from rows("CONNECT", b"", 2 * LARGE, connect_packet(b"away-" + NUMBER, expiry=60), prepare=add_sessions)
    filters = [name.decode() for name in names(PATTERNS_MAX)]
    yield from rows("SUBSCRIBE, most filters", subscribe_packet(*filters), PATTERNS_MAX)
    yield from rows("UNSUBSCRIBE", wire.unsubscribe_packet(*filters), PATTERNS_MAX)
    yield from rows("PUBLISH", b"".join(publish_packet("k", packet_id=it + 1) for it in range(wire.WINDOW)), 4 * wire.WINDOW)
    # A ping follows the packets that have no answer.
    ping = packet(wire.PINGREQ)
    for name in "PUBACK", "PUBREC", "PUBREL", "PUBCOMP":
        yield from rows(name, packet(getattr(wire, name), struct.pack(">H", 1)) + ping, has=packet(wire.PINGRESP))
    yield from rows("PINGREQ", ping, has=packet(wire.PINGRESP))
    yield from rows("DISCONNECT", ping + packet(wire.DISCONNECT, b"\4"), hello=connect_packet(will="k"))


def unlisted(calls: Iterable[Call], reflected: Iterable[str]) -> list[str]:
    """The calls without a row. `reflected` has the methods that a node reports, because the standard services have no file here."""
    methods = set(reflected)
    for file in (ROOT / "proto/broky").rglob("*.proto"):
        if file.parts[-3] not in ("data", "peer"):  # those are on the peer port
            for service, body in re.findall(r"^service (\w+) \{(.*?)^\}", file.read_text(), re.MULTILINE | re.DOTALL):
                methods |= {f"{service}/{method}" for method in re.findall(r"^\s*rpc (\w+)", body, re.MULTILINE)}
    methods |= {f"Broker/{method} {name}.{value}" for name, method in ACTIONS.items() for value in enum(name)}
    paths = json.loads((ROOT / "node/src/gateway/http/openapi.json").read_text())["paths"]
    routes = [f"{method.upper()} {path}" for path, operations in paths.items() for method in operations if method != "parameters"]
    wanted = {f"grpc {method}" for method in methods} | {f"plain {method}" for method in methods if method.startswith("Broker/")}
    wanted |= {f"{framing} {route}" for framing in ("http1", "http2") for route in routes}
    wanted |= {f"{framing} {name}" for framing in ("mqtt", "websocket") for name in PACKETS}
    listed = {call.name.split(",")[0] for call in calls}
    return sorted(wanted - listed - {" ".join(name.split()[:2]) for name in listed})
