"""Checks a node against its OpenAPI document, and reads its streams with requests and httpx.

    scripts/check openapi [--binary target/release/broky] [--seed N] [--examples N] [PART...]
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from functools import cache, partial
from itertools import islice
from typing import Any

from checks.nodes import FOUR_WORKERS, Cluster, get
from checks.script import ROOT, choose, in_turn, new_parser, parts_of, unavailable

try:
    import httpx
    import jsonschema_rs
    import requests
    import schemathesis
    import schemathesis.cli
    from hypothesis.configuration import set_hypothesis_home_dir
except ImportError as missing:
    unavailable(f"the Python package {missing.name} is missing", "run .ci/run openapi")

FILE = ROOT / "node/src/gateway/http/openapi.json"
DOCUMENT = json.loads(FILE.read_text())
OPERATIONS = {it["operationId"]: (method, path, it) for path, item in DOCUMENT["paths"].items() for method, it in item.items()}
TOKEN = "the-token-of-the-openapi-check"
IDENTITY = {"Authorization": f"Bearer {TOKEN}"}
LINES = "application/x-ndjson"
EVENTS = "text/event-stream"
WAIT_MS_MAX = 20
# The reasons for which the node may answer 400 to a request that fits the document.
UNSTATED_RULES = [
    # OpenAPI cannot relate one parameter to another, or to the body.
    "producer and sequence belong together", "give either ", "a condition needs `retain`", "`announce_expiry` needs",
    "`evictable` needs", "only for the mode round_robin",
    "name one job, or a state", "give 1 to 10000 receipts, not 0", "no if_offset beside it", "go beyond the last sequence",
    "the message would expire after", "need the name of the job", "a schedule (has|keeps)", "with a schedule has no",
    "a new group needs at least one pattern", "which the group's pattern", "(name|sequence) needs the parameter member",
    # A range with a hole would give generators no plain type.
    "time_limit_ms",
    # A request with the numbers of a rejected one gets that rejection.
    "at the first attempt of this request",
    # Only a parser knows cron expressions and zones.
    "is no cron expression", "is no time zone", "matches no time",
    # The limit of a due time depends on the clock, and that of a backlog on the node's memory.
    "the limit is 366", "a third of its --memory",
    # A security scheme has no schema.
    "the token has a control character",
    # JSON Schema counts characters instead of bytes, and has no range for a number in a string.
    "of at most 64 bytes each", "has 1 to 256 bytes, not [1-9]", "has at most 256 bytes",
    "has more than 4096 bytes", "must be VBUCKET:OFFSET", "(if_offset|ts_producer)`? must be a whole number", "is no KSUID",
    # For JSON Schema, 1.0 is an integer.
    "invalid type: floating point",
    # The document states these relations between fields in words, so that generators make one plain type for a message.
    "give only one of `(partition|payload)`", "duplicate field `partition`", "`base64` lists",
    # Only the node can make receipts and event ids, because they have checksums.
    "no receipt of this group", "event id",
]


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--examples", type=int, default=25, help="random requests for each operation")
    parser.add_argument("parts", nargs="*", metavar="PART")
    options = parser.parse_args()
    parts = parts_of((served, complete, answers, events, readers), options.binary)
    parts["generated"] = partial(generated, options.binary, options.seed, options.examples)
    in_turn(choose(parts, options.parts))


class Api(Cluster):
    """One node with an access file. Its helpers validate each answer against the document."""

    def __init__(self, binary: str, *flags: str) -> None:
        super().__init__(binary, *(flags or FOUR_WORKERS), size=1)
        self.use_access(f'[users.check]\ntoken = "sha256:{hashlib.sha256(TOKEN.encode()).hexdigest()}"\nadmin = true\n')
        self.url = f"http://{self.clients[0]}"
        self.session = requests.Session()
        self.session.trust_env = False
        self.session.headers.update(IDENTITY)
        self.seen: set[tuple[str, int]] = set()

    def send(self, name: str, key: str = "orders.eu", group: str = "mail", **options: Any) -> Any:
        method, path, _ = OPERATIONS[name]
        return self.session.request(method, self.url + path.format(key=key, group=group), timeout=20, **options)

    def call(self, name: str, query: str = "", status: int = 200, **options: Any) -> Any:
        answer = self.send(name, params=query, **options)
        assert answer.status_code == status, f"{name}?{query}: {answer.status_code} {answer.text[:300]}"
        self.seen.add((name, status))
        described = resolve(OPERATIONS[name][2]["responses"][str(status)])
        for header, rule in described.get("headers", {}).items():
            assert header in answer.headers or not resolve(rule).get("required"), f"{name}: {status} lacks {header}"
        if "content" in described:
            kind = answer.headers["Content-Type"].partition(";")[0]
            schema = described["content"][kind]["schema"]
            for text in {LINES: answer.content.splitlines(), "application/json": [answer.content]}.get(kind, []):
                validator(json.dumps(schema)).validate(json.loads(text))
        return answer

    def prepare(self) -> None:
        """Creates the group, the value and the responder that the document's examples name."""
        self.call("take", "pattern=mail.*&wait_ms=0")
        job = {"key": "mail.a", "partition": "p", "priority": 1, "headers": {"a": "b"}, "headers_base64": {"c": "/w=="}}
        self.call("pushMany", json=[{**job, "delay_ms": 600_000}, *[job] * 50])
        self.call("push", "retain=true&ttl_ms=600000&announce_expiry=true&evictable=true", data=b"one chair")
        (self.folder / "token").write_text(TOKEN)
        self.spawn([self.binary, "reply", "orders.*", "--server", self.clients[0], "--token-file", self.folder / "token",
                    "--", "sh", "-c", "! grep -q fail"])
        self.wait_for("the responder replies", lambda: self.send("request").ok)

    @contextmanager
    def lines(self, kind: str, query: str, reader: str = "requests") -> Iterator[Iterable[str]]:
        """The lines of a subscription, as a library divides and decodes them."""
        url = f"{self.url}/v1/subscribe?{query}"
        headers = {**IDENTITY, "Accept": kind}
        if reader == "httpx":
            with httpx.stream("GET", url, headers=headers, timeout=10, trust_env=False) as answer:
                yield answer.raise_for_status().iter_lines()
            return
        with self.session.get(url, headers=headers, timeout=10, stream=True) as answer:
            assert answer.headers["Content-Type"] in OPERATIONS["subscribe"][2]["responses"]["200"]["content"], answer.headers
            # With the default of 512 bytes, requests needs many seconds for a long line. An odd size divides characters.
            lines = answer.iter_lines(16_381, decode_unicode=reader == "decode_unicode")
            yield lines if reader == "decode_unicode" else map(bytes.decode, lines)


def served(binary: str) -> str:
    schemathesis.openapi.from_path(FILE).validate()
    with Api(binary) as api:
        assert get(api.clients[0], "/v1/openapi.json?any=1") == FILE.read_text(), "the node serves another document: build it again"
    return "the document is valid, and the node serves it to a client without an identity"


def complete(binary: str) -> str:
    with Api(binary) as api:
        reason = api.session.get(f"{api.url}/v1/unknown").json()["reason"]
        routes = set(re.findall(r"/v1/[\w/.]+", reason.replace("/v1/groups/NAME/", "")))
        routes |= {f"/v1/groups/NAME/{verb}" for verb in names_in(re.findall(r"NAME/ with ([^;]+)", reason)[0])}
        paths = {path.format(key="KEY", group="NAME") for path in DOCUMENT["paths"]}
        assert routes <= paths, f"the document lacks {routes - paths}"
        api.call("take", "pattern=mail.*&wait_ms=0")
        options = api.session.get(f"http://{api.admins[0]}/groups").json()["groups"][0]["options"]
        for name, (_, _, operation) in OPERATIONS.items():
            if operation["tags"] == ["files"]:
                continue
            reason = api.call(name, "unknown=1&pattern=a", 400).json()["reason"]
            listed = reason.split("this path takes ")[1].replace("the options of a group", ", ".join([*options, "idle_ms", "time_limit_ms"]))
            named = names_in(listed) - {"no parameters"}
            schemes = [DOCUMENT["components"]["securitySchemes"][it] for each in operation.get("security", []) for it in each]
            described = {it["name"] for it in [*map(resolve, operation["parameters"]), *schemes] if it.get("in") == "query"}
            assert named == described, f"{name}: the node and the document differ in {named ^ described}"
    return f"the document has the node's {len(routes)} routes, and exactly their parameters"


def answers(binary: str) -> str:
    """Provokes the answers that random requests rarely get."""
    with Api(binary) as api:
        api.prepare()
        for name, query in {"extend": "", "ack": "", "nack": "error=e", "postpone": "delay_ms=9000", "deadLetter": "error=e"}.items():
            receipts = [job["receipt"] for job in api.call("take", "max=2").json()["jobs"]]
            api.call(name, f"receipt={receipts[0]}&{query}", json=receipts[1:])
        api.call("extend", status=409, json=receipts)
        assert len({job["state"] for job in api.call("listJobs").json()["jobs"]}) == 4
        api.call("listJobs", "from=" + api.call("listJobs", "max=1").json()["next"])
        api.call("retryJobs", "state=dead")
        api.call("deleteJobs", "state=delayed")
        api.call("listValues", "pattern=*")
        api.call("reportProgress", json=[])
        api.call("getValue", status=304, headers={"If-None-Match": api.call("getValue").headers["ETag"]})
        api.call("request")
        api.call("request", status=502, data=b"fail")
        api.call("request", status=504, key="unread")
        api.call("push", "retain=true&if_absent=true", 412, data=b"x")
        api.call("push", status=413, data=bytes(2 << 20))
        api.call("push", status=401, headers={"Authorization": None})
        api.call("push", status=403, headers={"Origin": "https://foreign.example"})
        api.call("pushMany", status=412, data='{"key":"a"}\n{"key":"orders.eu","retain":true,"if_absent":true}')
        api.call("pushMany", json=[{**dict.fromkeys(DOCUMENT["components"]["schemas"]["NewMessage"]["properties"]), "key": "a"}])
        api.call("take", "pattern=full&wait_ms=0&backlog_max=65536&when_full=reject", group="full")
        large = {"key": "full", "payload": "x" * 30_000}
        api.call("pushMany", json=[large])
        api.wait_for("the backlog is full", lambda: api.send("pushMany", json=[large]).status_code == 429)
        api.call("pushMany", status=422, json=[{"key": "a"}, large])
        api.call("pushMany", "producer=9&sequence=1", 429, json=[large])
        assert api.call("push", "producer=9&sequence=2&partition=full", 409, key="a").json()["cause"] == "EARLIER_REJECTED"
        queue_answers(api)
        member_answers(api)
        for name in ("getOpenApi", "getScript"):
            api.call(name, headers={"Authorization": None})
        unseen = {name for name in OPERATIONS if (name, 200) not in api.seen} - {"subscribe", "join"}
        assert not unseen, f"no successful call of {unseen}"
        return f"{len(api.seen)} kinds of answers fit the document, and have no other fields"


def queue_answers(api: Api) -> None:
    call = partial(api.call, group="queue")
    call("enqueue", status=404)
    call("createGroup", "queue=true&backlog_max=65536")
    for name, terms in enumerate(("every_ms=60000", "cron=0 2 * * *&zone=Europe/Berlin", "window_ms=60000")):
        call("enqueue", f"name={name}&{terms}")
        call("listJobs", f"name={name}")
    call("ack", json=[job["receipt"] for job in call("take").json()["jobs"]])
    assert call("listJobs", "name=2").json()["jobs"][0]["state"] == "done"
    call("enqueue", status=413, data=bytes(100_000))
    call("enqueue", data=bytes(40_000))
    call("enqueue", status=429, data=bytes(40_000))
    call("enqueueMany", json=[{"key": "queue", "name": "many"}] * 2)
    call("enqueueMany", status=422, json=[{"key": "queue"}, {"key": "queue", "payload": "x" * 40_000}])
    for _ in range(2):
        call("cancel", "name=0")
    call("countJobs")
    call("updateGroup", "rate=0")
    call("createGroup", "queue=true", group="unused")
    call("deleteGroup", group="unused")


def member_answers(api: Api) -> None:
    call = partial(api.call, group="members")
    assert call("join", "member=m", 409).json()["cause"] == "NO_SUCH_GROUP"
    call("createGroup", "queue=true")
    for name, query in [("join", ""), ("leave", ""), ("take", "member="), ("take", "sequence=1"), ("take", "member=m&sequence=0")]:
        call(name, query, 400)
    with api.send("join", group="members", params="member=m&name=ada", stream=True) as answer:
        lines = parse(LINES, map(bytes.decode, answer.iter_lines()), "MemberEvent")
        assert next(lines) == {"type": "joined", "ack_deadline_ms": 30_000, "time_limit_ms": 0}
        call("updateGroup", "time_limit_ms=600000")
        assert any(line.get("time_limit_ms") == 600_000 for line in islice(lines, 30))
        for _ in range(2):
            call("enqueue")
        first, again = (call("take", "member=m&name=ada&sequence=1&max=2").json() for _ in range(2))
        assert first == again and first["time_limit_ms"] == 600_000, (first, again)
        call("extend", "member=m&sequence=1")
        call("deadLetter", "member=m&error=e", json=[first["jobs"][0]["receipt"]])
        call("leave", "member=m")
    dead, returned = call("listJobs").json()["jobs"]
    assert dead["failed_by"] == "ada" and dead["failed_at_ms"], dead
    assert (returned["state"], returned["attempt"]) == ("waiting", 0), returned


def events(binary: str) -> str:
    """Provokes each type of event, except the heartbeat, which takes 15 s."""
    with Api(binary) as api, ExitStack() as stack:
        def subscribe(query: str) -> list[Iterator[Any]]:
            return [parse(kind, stack.enter_context(api.lines(kind, f"pattern=orders.*&ids=true&{query}"))) for kind in (LINES, EVENTS)]

        def expect(streams: list[Iterator[Any]], *types: str) -> None:
            for stream in streams:
                for wanted in types:
                    assert any(event["type"] == wanted for event in stream), f"no event {wanted}"

        first_id = next(subscribe("from=live")[0])["id"]
        api.call("push", "ttl_ms=1")
        time.sleep(0.05)
        expect(subscribe("from=earliest"), "expired")
        api.call("push", "retain=true", data=b"\xff")
        streams = subscribe("from=latest")
        expect(streams, "ready", "value", "latest")
        api.call("push", data=b"x" * 100_000)
        expect(streams, "message", "position")
        for _ in range(100):
            api.send("push", key="filler", params="partition=orders.eu", data=bytes(1_000_000))
        expect(subscribe(f"after={first_id}"), "gap")
        api.nodes[0].stop()
        expect(streams, "end")
    return "eight types of events fit the document, in both formats"


def readers(binary: str) -> str:
    characters = "".join(chr(it) for it in range(0x110000) if not 0xD800 <= it < 0xE000)
    texts = [characters[at:at + 1000] for at in range(0, len(characters), 1000)]
    texts += [*"\n\r\x85\u2028\u2029\ufeff Å", "\r\n\r\nevent: end\ndata: {}\n\n", "\\u2028\\\u2028"]
    sent = [(it.encode(), it.encode(), {it: it.encode()}) for it in texts]
    sent += [(it, it, {"binary": it}) for it in (bytes(range(256)), b"\x85", b"\xe2\x80", b"\xed\xa0\x80")]
    sent += [(b"large", it, {}) for it in (b"", bytes(range(256)) * 4000, "x\x85\u2028\u2029\U0001f4a1".encode() * 78_000)]
    with Api(binary, "--workers", "4", "--memory", "512MiB") as api:
        # One partition keeps the order.
        messages = [{"partition": "\x85\u2028\u2029", "key_base64": encode(key), "payload_base64": encode(payload),
                     "headers_base64": {name: encode(it) for name, it in headers.items()}} for key, payload, headers in sent]
        for at in range(0, len(messages), 20):
            api.call("pushMany", json=messages[at:at + 20])
        for kind in (LINES, EVENTS):
            for reader in ("requests", "decode_unicode", "httpx"):
                with api.lines(kind, "pattern=*&from=earliest", reader) as lines:
                    read = (content_of(it) for it in parse(kind, lines) if it["type"] == "message")
                    for number, message in enumerate(sent):
                        assert next(read, None) == message, f"{reader} reads message {number} of {kind} changed"
    return f"three readers got {len(sent)} messages with all code points unchanged, in both formats"


def generated(binary: str, seed: int, examples: int) -> str:
    """Runs schemathesis in this process, so that it finds the hooks."""
    statuses: Counter[int] = Counter()

    def after_call(_context: Any, _case: Any, response: Any) -> None:
        statuses[response.status_code] += 1

    for hook in (before_load_schema, before_call, after_call, filter_failure):
        schemathesis.hook(hook)
    schemathesis.serializer(LINES)(lambda _, value: value if isinstance(value, bytes) else json.dumps(value).encode())
    schemathesis.deserializer(LINES)(lambda _, response: json.loads(response.content))
    with Api(binary) as api:
        api.prepare()
        set_hypothesis_home_dir(api.folder)
        config = api.folder / "schemathesis.toml"
        config.write_text(f'max-stream-events = 1\n[cache]\ndirectory = "{api.folder}"\n')
        log = api.folder / "schemathesis.log"
        try:
            with log.open("w") as output, redirect_stdout(output):
                schemathesis.cli.schemathesis([
                    f"--config-file={config}", "run", str(FILE), f"--url={api.url}", f"--header=Authorization: Bearer {TOKEN}",
                    "--checks=all", f"--seed={seed}", f"--max-examples={examples}", "--generation-database=none", "--no-shrink"])
        except SystemExit as end:
            assert not end.code, log.read_text()
    assert statuses[200], statuses
    return f"schemathesis found nothing in {sum(statuses.values())} answers: {dict(sorted(statuses.items()))}"


def before_load_schema(_context: Any, document: Any) -> None:
    """This node requires an identity, so schemathesis can check that each route does."""
    document["security"].remove({})
    document["paths"]["/v1/subscribe"]["get"]["security"].remove({})


def before_call(_context: Any, case: Any, options: dict[str, Any]) -> None:
    """Shortens valid waits, and ends a stream after its first line."""
    options["hooks"] = {"response": cut_stream}
    for parameter in map(resolve, case.operation.definition.raw.get("parameters", [])):
        if parameter["name"] in ("wait_ms", "timeout_ms"):
            # This callback sees the final URL. After a change of the case, schemathesis would judge its validity again.
            options["auth"] = partial(shorten_wait, parameter["name"], parameter["schema"]["maximum"])


def shorten_wait(name: str, maximum: int, request: Any) -> Any:
    if not re.search(rf"[?&]{name}\b", request.url):
        request.prepare_url(request.url, {name: WAIT_MS_MAX})
    request.url = re.sub(rf"(?<=[?&]{name}=)\d+(?=&|$)",
                         lambda it: str(WAIT_MS_MAX) if WAIT_MS_MAX < int(it[0]) <= maximum else it[0], request.url)
    return request


def cut_stream(answer: Any, **_: Any) -> None:
    if re.match("/v1/(subscribe|groups/[^/]*/join)", answer.request.path_url) and answer.headers.get("Content-Type", "").startswith(LINES):
        answer._content = next(answer.iter_lines(), b"")
        answer.close()


def filter_failure(_context: Any, failure: Any, case: Any, response: Any) -> bool:
    """Whether a finding of schemathesis counts."""
    kind = type(failure).__name__
    status = response.status_code
    if kind in ("RejectedPositiveData", "AcceptedNegativeData") and status in (414, 431):
        # OpenAPI has no limit for a whole URL.
        return len(response.request.url) < 60_000
    if kind == "AcceptedNegativeData":
        # A switch without a value is true. OpenAPI's booleans cannot express that.
        switches = re.findall(r"/properties/(\w+) \(was boolean", str(failure))
        return not any(re.search(rf"[?&]{name}=(&|$)", response.request.url) for name in switches)
    if kind == "RejectedPositiveData":
        # A condition depends on the stored value.
        return not (status == 412 or status == 400 and any(re.search(it, response.text) for it in UNSTATED_RULES))
    if "ServerError" in kind:
        # A random setting can let a group expire. During its deletion, calls get a documented answer that asks for a retry.
        if status == 503 and "is being deleted" in response.text:
            return False
        # A random key has no responder, and a short wait ends before the reply.
        return not (case.path == "/v1/request/{key}" and status == 504)
    return True


def parse(kind: str, lines: Iterable[str], schema: str = "Event") -> Iterator[Any]:
    """Yields the events of a stream, and validates each."""
    fields: dict[str, Any] = {}
    for line in lines:
        if kind == EVENTS and line:
            name, _, value = line.partition(":")
            if name:
                fields[name] = int(value) if name == "retry" else value.removeprefix(" ")
        elif line or fields:
            if fields:
                validator('{"$ref": "#/components/schemas/ServerSentEvent"}').validate(fields)
            event = json.loads(line or fields["data"])
            validator(json.dumps({"$ref": f"#/components/schemas/{schema}"})).validate(event)
            fields = {}
            yield event


@cache
def validator(schema: str) -> Any:
    return jsonschema_rs.Draft202012Validator(closed({**json.loads(schema), "components": DOCUMENT["components"]}))


def closed(schema: Any) -> Any:
    """Forbids undescribed fields. The document allows them, so that generated clients work with later versions."""
    if isinstance(schema, list):
        return [closed(it) for it in schema]
    if not isinstance(schema, dict):
        return schema
    copy = {name: it if name == "allOf" else closed(it) for name, it in schema.items()}
    return {**copy, "unevaluatedProperties": False} if "$ref" in copy else copy


def resolve(item: Any) -> Any:
    if "$ref" not in item:
        return item
    section, name = item["$ref"].split("/")[2:]
    return DOCUMENT["components"][section][name]


def names_in(text: str) -> set[str]:
    return set(re.split(r",? and |,? or |, ", text))


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def content_of(message: Any) -> tuple[bytes, bytes, dict[str, bytes]]:
    key, payload = (message[it].encode() if it in message else base64.b64decode(message[f"{it}_base64"]) for it in ("key", "payload"))
    headers = {name: it.encode() for name, it in message.get("headers", {}).items()}
    return key, payload, headers | {name: base64.b64decode(it) for name, it in message.get("headers_base64", {}).items()}
