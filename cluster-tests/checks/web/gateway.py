"""Uses the HTTP gateway from a headless browser, through nginx with packaging/nginx/broky.conf.

    scripts/check http [--binary target/release/broky] [--screenshots DIR]

Two parts run side by side, each with five nodes, nginx and Chromium (Debian: nginx, chromium). Fails when

- a plain EventSource misses a message or gets a gap when its node is killed under load,
- a push that is repeated with its Idempotency-Key is stored twice,
- a page of a foreign origin can push or read, or a page of an allowed origin cannot,
- a key, header or payload forges an event, or becomes HTML in examples/prices.html,
- that example or the JavaScript of docs/http.md misses a value, or the example does not outlive its cluster,
- nginx rejects the largest body, or logs a token.
"""

from __future__ import annotations

import base64
import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any

from checks.nodes import FOUR_WORKERS, Cluster, Node, get, new_user, post, request, wait_for, wait_for_value
from checks.script import beside, code_blocks, need_tool, new_parser, parts_of, side_by_side
from checks.traffic import Counts, Producer, Reader, count_next, start_client
from checks.web.browser import Browser, need_chromium
from checks.web.nginx import Nginx

NODES = 5
KILLS = 3
PRODUCERS = 4  # of each kind: commands, and HTTP clients
BATCH = 5  # messages of an HTTP push
HTTP_KEYS = 100 * BATCH  # of each HTTP client
MARKUP = "<img src=x onerror=alert(1)>"
# Records all events of a plain EventSource, and does nothing to help it.
RECORD = """window.source?.close();
window.events = [];
window.source = new EventSource(%s);
for (const name of ["ready", "message", "latest", "gap", "expired", "end", "forged"])
    source.addEventListener(name, (event) => events.push([name, JSON.parse(event.data)]));"""


class Page:
    """The browser's only page."""

    def __init__(self, cluster: Cluster) -> None:
        self.browser = Browser(cluster)
        # Otherwise the browser reports each event of a stream.
        self.browser.call("Network.disable")
        self.events: list[tuple[str, Any]] = []

    def open(self, address: str, path: str = "/blank.html") -> None:
        url = f"http://{address}{path}"
        self.browser.call("Page.navigate", url=url)
        is_loaded = f"location.href === {json.dumps(url)} && document.readyState === 'complete'"
        wait_for(f"{url} is loaded", lambda: self.browser.evaluate(is_loaded))

    def record(self, url: str) -> None:
        self.events = []
        self.browser.evaluate(RECORD % json.dumps(url))

    def recorded(self, name: str) -> list[Any]:
        """The data of all events with this name so far."""
        self.events += self.browser.evaluate("events.splice(0)")
        return [data for its_name, data in self.events if its_name == name]

    def is_closed(self) -> bool:
        return bool(self.browser.evaluate("source.readyState === EventSource.CLOSED"))

    def fetch(self, url: str, **options: Any) -> str:
        """The body of the answer, or "blocked"."""
        fetch = f"fetch({json.dumps(url)}, {json.dumps(options)}).then((answer) => answer.text(), () => 'blocked')"
        return str(self.browser.call("Runtime.evaluate", expression=fetch, awaitPromise=True)["result"]["value"])

    def expect_prices(self, prices: dict[str, str]) -> None:
        rows = "[...document.querySelectorAll('#prices tr')].map((row) => [0, 1].map((n) => row.cells[n].textContent))"
        expected = sorted([name, price] for name, price in prices.items())
        wait_for(f"the example shows {prices}", lambda: self.browser.evaluate(rows) == expected)
        self.expect_state("live")

    def expect_state(self, state: str) -> None:
        wait_for(f"the example is {state}", lambda: self.browser.text("#state") == state)


def push(nginx: Nginx, messages: list[dict[str, Any]], idempotency_key: str | None = None) -> list[Any] | None:
    """The outcomes of one request. None when the client should repeat it."""
    body = "".join(f"{json.dumps(message)}\n" for message in messages).encode()
    headers = {"Idempotency-Key": idempotency_key} if idempotency_key else {}
    try:
        status, answer = request(nginx.address, "POST", "/v1/push", body, 30, **headers)
    except (OSError, HTTPException):
        return None
    assert status < 300 or status in (429, 502, 503, 504), f"a push got {status}: {answer!r}"
    return [json.loads(line) for line in answer.splitlines()] if status < 300 else None


def commit(nginx: Nginx, messages: list[dict[str, Any]]) -> None:
    assert push(nginx, messages), f"not committed: {str(messages)[:200]}"


def set_prices(nginx: Nginx, prices: dict[str, str]) -> dict[str, str]:
    commit(nginx, [{"key": f"prices.{name}", "payload": price, "retain": True} for name, price in prices.items()])
    return prices


class HttpProducer:
    """Pushes numbered messages through nginx, as `Producer` does with a command."""

    def __init__(self, nginx: Nginx, prefix: str) -> None:
        self.nginx, self.prefix = nginx, prefix
        self.counts: Counts = Counter()
        self.failures = 0

    def run(self, is_stopped: threading.Event) -> None:
        first = 0
        while not is_stopped.wait(0.02):
            numbers = range(first, first + BATCH)
            messages = [{"key": f"{self.prefix}.{n % HTTP_KEYS}", "payload": str(n // HTTP_KEYS)} for n in numbers]
            self.push_until_committed(messages)
            self.counts.update(message["key"] for message in messages)
            # A kill seldom falls between a commit and its answer. So also act as if each answer had been lost.
            outcomes = self.push_until_committed(messages)
            assert [outcome["duplicate"] for outcome in outcomes] == [True] * BATCH, f"a repeat got {outcomes}"
            first += BATCH

    def push_until_committed(self, messages: list[dict[str, Any]]) -> list[Any]:
        deadline = time.monotonic() + 60
        while (outcomes := push(self.nginx, messages, f"{messages[0]['key']}-{messages[0]['payload']}")) is None:
            assert time.monotonic() < deadline, f"{self.prefix}: no commit within 60 s"
            self.failures += 1
            time.sleep(0.05)
        return outcomes


def node_of(cluster: Cluster, subscriber: str) -> Node:
    """The node that serves this subscriber."""

    def only_node() -> str | None:
        listed = json.loads(get(cluster.admins[0], "/subscribers") or "{}").get("subscribers", [])
        names = [each["node"] for each in listed if each["name"] == subscriber]
        return names[0] if len(names) == 1 else None

    return cluster.node(wait_for_value(f"one node serves {subscriber}", only_node))


def wait_until_in_sync(cluster: Cluster, witness: Node) -> None:
    """Waits until this node holds its copies again."""

    def is_in_sync() -> bool:
        return len([node for node in witness.view().get("nodes", []) if 0 < node["in_sync"] == node["copies"]]) == NODES

    wait_for("all copies are in sync", lambda: cluster.is_ready() and is_in_sync())


def kill_serving_node(cluster: Cluster, page: Page) -> None:
    """Kills the node of the page's stream, and starts it again after the stream has continued at another node."""
    streams, messages = len(page.recorded("ready")), len(page.recorded("message"))
    wait_for("the page gets messages", lambda: len(page.recorded("message")) > messages + 500)
    node = node_of(cluster, "page")
    node.kill()
    wait_for("the stream continues", lambda: len(page.recorded("ready")) > streams or page.is_closed())
    assert not page.is_closed(), "EventSource gave up"
    node.start()
    wait_until_in_sync(cluster, node)


def count_in_order(messages: list[Any]) -> Counts:
    """Drops repeats by their offsets, and checks that each key's other messages are complete and in order."""
    offsets: dict[int, int] = {}
    counts: Counts = Counter()
    for message in messages:
        if int(message["offset"]) > offsets.get(message["vbucket"], -1):
            offsets[message["vbucket"]] = int(message["offset"])
            count_next("the page", counts, message["key"], message["payload"])
    return counts


def check_kills(cluster: Cluster, nginx: Nginx, page: Page, token: str) -> str:
    client = partial(start_client, cluster)
    page.open(nginx.address)
    page.record(f"/v1/subscribe?pattern=load.*&name=page&token={token}")
    wait_for("the stream is ready", lambda: page.recorded("ready"))
    commands = [Producer(client(f"push-{n}", "push", "--keyed"), f"load.command{n}") for n in range(PRODUCERS)]
    clients = [HttpProducer(nginx, f"load.http{n}") for n in range(PRODUCERS)]
    with ExitStack() as running:
        for each in clients:
            running.enter_context(beside(each.run))
        for command in commands:
            command.thread.start()
        for _ in range(KILLS):
            kill_serving_node(cluster, page)
    for command in commands:
        command.finish()
    acked: Counts = sum([*(each.counts() for each in commands), *(each.counts for each in clients)], Counter())

    Reader(client("stored", "sub", "load.*", "--from", "earliest", "--format", r"%k %p\n")).wait_for(acked)
    wait_for("the page gets all acked messages", lambda: count_in_order(page.recorded("message")) == acked, 20)
    assert not page.recorded("gap"), f"the page got gaps: {page.recorded('gap')[:3]}"
    page.browser.evaluate("source.close()")
    wait_for("each new stream had a new Last-Event-ID", lambda: len(set(nginx.resumed_ids())) >= KILLS, 10)
    total, failures = sum(acked.values()), sum(each.failures for each in clients)
    assert token not in nginx.logs(), "nginx logged the token"
    return (f"after {KILLS} kills, the page has all {total} messages of {len(acked)} keys, and "
            f"{len(page.recorded('message')) - total} repeats. The longest id had {max(map(len, nginx.resumed_ids()))} bytes. "
            f"{failures} pushes failed and were repeated")


def check_origins(cluster: Cluster, nginx: Nginx, page: Page) -> None:
    """Through nginx, and at a node."""
    commit(nginx, [{"key": "origin.secret", "payload": "a secret", "retain": True}])
    for n, server in enumerate((nginx.address, cluster.clients[0])):
        api = f"http://{server}/v1"
        page.open(nginx.foreign)
        # The browser sends this request without asking the node first.
        page.fetch(f"{api}/push/origin.foreign?retain=true", method="POST", body="x", mode="no-cors")
        assert page.fetch(f"{api}/push/origin.foreign?retain=true", method="POST", body="x") == "blocked"
        assert page.fetch(f"{api}/values?pattern=origin.*") == "blocked"
        page.record(f"{api}/subscribe?pattern=origin.*&from=latest")
        wait_for("the foreign page's stream is closed", page.is_closed)
        assert not page.recorded("ready") and not page.recorded("message")

        page.open(nginx.allowed)
        headers = {"Idempotency-Key": str(n), "Content-Type": "application/json"}
        assert "committed" in page.fetch(f"{api}/push/origin.allowed?retain=true", method="POST", body="1", headers=headers)
        values = json.loads(page.fetch(f"{api}/values?pattern=origin.*"))
        assert sorted(value["key"] for value in values) == ["origin.allowed", "origin.secret"], values
        page.record(f"{api}/subscribe?pattern=origin.*&from=latest")
        wait_for("the allowed page reads", lambda: len(page.recorded("message")) == 2)
    page.open(nginx.address)
    assert "committed" in page.fetch("/v1/push/origin.own", method="POST", body="x")


def check_forgery(nginx: Nginx, page: Page) -> None:
    page.open(nginx.address)
    page.record("/v1/subscribe?pattern=odd.*")
    wait_for("the stream is ready", lambda: page.recorded("ready"))
    ends = ("\n", "\r", "\r\n", "\0", "\u2028", '"}\n')
    texts = [end.join(["", "", "id: 1", "event: forged", "data: {}", "", ""]) for end in ends]
    messages: list[dict[str, Any]] = [{"key": f"odd.{text}", "payload": text, "headers": {"note": text}} for text in texts]
    messages.append({"key": "odd.bytes", "payload_base64": base64.b64encode(b"\xff" + texts[0].encode()).decode()})
    # One partition keeps them in order.
    commit(nginx, [{**message, "partition": "odd"} for message in messages])
    wait_for("the page gets the messages", lambda: len(page.recorded("message")) >= len(messages))
    for sent, got in zip(messages, page.recorded("message")):
        assert {field: got.get(field) for field in sent} == sent, f"{sent} arrived as {got}"
    assert [name for name, _ in page.events] == ["ready"] + ["message"] * len(messages), page.events


def check_largest_body(nginx: Nginx) -> None:
    line_bytes = len(json.dumps({"key": "large.0", "payload": ""})) + 1
    commit(nginx, [{"key": f"large.{n}", "payload": "x" * ((512 << 10) - line_bytes)} for n in range(8)])


def check_manual(nginx: Nginx, page: Page) -> None:
    """The manual's JavaScript prints each value and each later message, also when many keys share a vbucket."""
    script, = code_blocks("docs/http.md", "js")
    messages = [{"key": f"prices.{n * 7 % 50}", "partition": "one", "payload": "1", "retain": True} for n in range(50)]
    commit(nginx, messages)
    page.open(nginx.address)
    page.browser.evaluate(f"window.printed = []; console.log = (key) => printed.push(key); (async () => {{ {script} }})()")
    wait_for("the manual's script prints all values", lambda: page.browser.evaluate("printed.length") == 50, 20)
    commit(nginx, [{**message, "payload": ""} for message in messages])
    wait_for("the manual's script prints all changes", lambda: page.browser.evaluate("printed.length") == 100, 20)


def check_example(cluster: Cluster, nginx: Nginx, page: Page, screenshots: Path | None) -> None:
    prices = set_prices(nginx, {"gold": "2411.50", "silver": "29.14", "copper": "4.52", "tin": "15.10", MARKUP: MARKUP})
    page.open(nginx.address, "/prices.html")
    page.expect_prices(prices)
    prices |= set_prices(nginx, {"gold": "2413.25", "silver": "29.02", "platinum": "968.00", "tin": ""})
    del prices["tin"]
    page.expect_prices(prices)
    assert page.browser.evaluate("document.images.length") == 0, "a text became HTML"
    if screenshots:
        screenshots.mkdir(parents=True, exist_ok=True)
        for width, scheme in ((400, "dark"), (900, "light")):
            page.browser.screenshot(screenshots / f"prices-{width}-{scheme}.png", width, 500, scheme)

    # Without a node, EventSource must keep its id and retry. A new cluster then rejects the id.
    resumed = len(nginx.resumed_ids())
    cluster.kill_all()
    wait_for("the browser retries twice without a node", lambda: len(nginx.resumed_ids()) >= resumed + 2, 20)
    page.expect_state("reconnecting")
    for node in cluster.nodes:
        node.start()
    page.expect_state("starting again")
    wait_until_in_sync(cluster, cluster.nodes[0])
    page.expect_prices(set_prices(nginx, {"gold": "2400.00"}))


@contextmanager
def site(binary: str, users: str = "") -> Iterator[tuple[Cluster, Nginx, Page]]:
    """A cluster behind nginx, and a browser. No script of the browser may throw an exception."""
    cluster = Cluster(binary, *FOUR_WORKERS, size=NODES)
    cluster.use_access(f'[anonymous]\npush = ["*"]\nsubscribe = ["*"]\n{users}')
    nginx = Nginx(cluster)
    cluster.add_flags("--allow-origin", f"http://{nginx.allowed}")
    with cluster:
        nginx.start()
        page = Page(cluster)
        wait_until_in_sync(cluster, cluster.nodes[0])
        yield cluster, nginx, page
        thrown = [event for event in page.browser.events if event.get("method") == "Runtime.exceptionThrown"]
        assert not thrown, thrown


def check_abandoned_attempt(binary: str) -> str:
    """The first request stands for an attempt whose retry another node has stored."""
    with Cluster(binary, *FOUR_WORKERS, "--replicas", "1", "--min-isr", "1") as cluster, ThreadPoolExecutor(1) as pool:
        node, _, leader = cluster.nodes
        key = next(key for key in range(1000) if node.report(f"/explain?key={key}")["leader"] == leader.name)
        leader.kill()
        path = f"/v1/push/{key}?producer=7&sequence="
        pool.submit(post, node.address, f"{path}1", b"")
        # The node holds a push for 1.5 s while its vbucket has no leader.
        time.sleep(0.5)
        status, answer = post(node.address, f"{path}2", b"")
        assert status == 200 or answer["retry"], answer
    return "the failure of an abandoned attempt does not end its producer"


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--screenshots", type=Path)
    arguments = parser.parse_args()
    need_tool("nginx")
    need_chromium()

    def kills() -> str:
        token, user = new_user(arguments.binary, "page", 'subscribe = ["load.*"]')
        with site(arguments.binary, user) as (cluster, nginx, page):
            return check_kills(cluster, nginx, page, token)

    def pages() -> str:
        with site(arguments.binary) as (cluster, nginx, page):
            check_origins(cluster, nginx, page)
            check_forgery(nginx, page)
            check_largest_body(nginx)
            check_manual(nginx, page)
            check_example(cluster, nginx, page, arguments.screenshots)
        return "origins, forged events, the largest body, the manual's script and the example"

    side_by_side({**parts_of((kills, pages)), "abandoned": partial(check_abandoned_attempt, arguments.binary)})
